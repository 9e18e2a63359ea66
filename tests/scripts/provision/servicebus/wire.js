// Service Bus's encodings.
'use strict';

const rhea = require('rhea');

/** @import { Message, Typed } from 'rhea' */
/** @import { Entry } from './queue' */
/**
 * @typedef {object} StoredMessage
 * @property {string} sessionId
 * @property {Record<string, unknown>} annotations
 * @property {Buffer} sections Everything after the annotations, exactly as the producer encoded it.
 */

const { types } = rhea;
/** Loads a part of rhea that has no typings. */
const untyped = require('module').createRequire(__filename);
/** @type {{ disposition(fields: object): unknown }} */
const frames = untyped('rhea/lib/frames.js');
/** @type {{ Reader: new (bytes: Buffer) => { position: number, remaining(): number, read(): { descriptor: Typed } } }} */
const { Reader } = untyped('rhea/lib/types.js');
/** @type {Record<string, (fields?: object) => { described(): unknown }>} */
const outcomes = untyped('rhea/lib/message.js');

/** The descriptor of the last section that the broker writes. */
const MESSAGE_ANNOTATIONS = 0x72;
const TICKS_AT_1970 = 621355968000000000n;

/**
 * The bytes of each decoded message. rhea discards them, and its decoding loses AMQP types.
 * @type {WeakMap<object, Buffer>}
 */
const encodings = new WeakMap();
const { decode } = rhea.message;
rhea.message.decode = (bytes) => {
  const message = decode(bytes);
  encodings.set(message, bytes);
  return message;
};

/**
 * Returns the messages in a transfer. rhea leaves a batch undecoded.
 * @param {Message | Buffer} transfer
 * @returns {StoredMessage[]}
 */
function decodeTransfer(transfer) {
  const encoded = Buffer.isBuffer(transfer) ? decode(transfer).body.content : encodings.get(transfer);
  return [encoded].flat().map(store);
}

/**
 * @param {Buffer} bytes
 * @returns {StoredMessage}
 */
function store(bytes) {
  const reader = new Reader(bytes);
  let start = 0;
  while (reader.remaining() && reader.read().descriptor.value <= MESSAGE_ANNOTATIONS) start = reader.position;
  const { group_id: sessionId = '', message_annotations: annotations = {} } = decode(bytes);
  return { sessionId, annotations, sections: bytes.subarray(start) };
}

/**
 * Returns a copy with another application property.
 * @param {StoredMessage} message
 * @param {string} name
 * @param {unknown} value
 */
function withProperty(message, name, value) {
  const decoded = decode(message.sections);
  const properties = { ...decoded.application_properties, [name]: value };
  return { ...message, sections: store(rhea.message.encode({ ...decoded, application_properties: properties })).sections };
}

/** @param {Entry} entry */
function encodeEntry({ message, sequenceNumber, enqueuedAt, deliveryCount, lock }) {
  const annotations = {
    ...message.annotations,
    'x-opt-sequence-number': types.wrap_long(sequenceNumber),
    'x-opt-enqueued-time': types.wrap_timestamp(enqueuedAt),
    ...(lock && { 'x-opt-locked-until': types.wrap_timestamp(lock.until) }),
  };
  const envelope = rhea.message.encode({ durable: true, delivery_count: deliveryCount, message_annotations: annotations });
  // rhea always appends properties and a body.
  return Buffer.concat([envelope.subarray(0, -EMPTY_SECTIONS_BYTES), message.sections]);
}
const EMPTY_SECTIONS_BYTES = store(rhea.message.encode({})).sections.length;

/**
 * @param {string} name
 * @param {object} [fields]
 */
function outcome(name, fields) {
  return outcomes[name](fields).described();
}

/**
 * Returns the frame that settles a delivery to a consumer, or a producer's send.
 * @param {number} id
 * @param {unknown} state
 */
function settlement(id, state, { isSend = false } = {}) {
  return frames.disposition({ role: isSend, first: id, last: id, settled: true, state });
}

/**
 * Returns a lock token in .NET's byte order.
 * @param {Buffer} token
 */
function deliveryTag(token) {
  return Buffer.from([...[3, 2, 1, 0, 5, 4, 7, 6].map((index) => token[index]), ...token.subarray(8)]);
}

/**
 * Returns a time as .NET ticks.
 * @param {number} milliseconds
 */
function ticks(milliseconds) {
  const bytes = Buffer.alloc(8);
  bytes.writeBigInt64BE(BigInt(milliseconds) * 10000n + TICKS_AT_1970);
  return types.wrap_long(bytes);
}

module.exports = { decodeTransfer, deliveryTag, encodeEntry, outcome, settlement, ticks, withProperty };
