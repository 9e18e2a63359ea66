// Service Bus's encodings.
'use strict';

const rhea = require('rhea');

const { types } = rhea;

const BATCH_FORMAT = 0x80013700;
const TICKS_AT_1970 = 621355968000000000n;

function encodeEntry(entry) {
  const annotations = {
    ...entry.message.message_annotations,
    'x-opt-sequence-number': types.wrap_long(entry.sequenceNumber),
    'x-opt-enqueued-time': types.wrap_timestamp(entry.enqueuedAt),
  };
  if (entry.lock) annotations['x-opt-locked-until'] = types.wrap_timestamp(entry.lock.until);
  const header = { durable: true, delivery_count: entry.deliveryCount };
  return rhea.message.encode({ ...entry.message, ...header, message_annotations: annotations });
}

/** Returns the messages in a transfer. rhea leaves a batch undecoded. */
function decodeTransfer(message, format) {
  if (format !== BATCH_FORMAT) return [message];
  return [].concat(rhea.message.decode(message).body.content).map((bytes) => rhea.message.decode(bytes));
}

/** Returns a lock token in .NET's byte order. */
function deliveryTag(token) {
  return Buffer.from([...[3, 2, 1, 0, 5, 4, 7, 6].map((index) => token[index]), ...token.subarray(8)]);
}

/** Returns a time as .NET ticks. */
function ticks(milliseconds) {
  const bytes = Buffer.alloc(8);
  bytes.writeBigInt64BE(BigInt(milliseconds) * 10000n + TICKS_AT_1970);
  return types.wrap_long(bytes);
}

module.exports = { decodeTransfer, deliveryTag, encodeEntry, ticks };
