// Answers requests to `$cbs` and `ENTITY/$management`.
// https://learn.microsoft.com/azure/service-bus-messaging/service-bus-amqp-request-response
'use strict';

const { types } = require('rhea');

const tokens = require('./tokens');
const { encodeEntry } = require('./wire');

/** @import { Message } from 'rhea' */
/** @import { Disposition, Queue } from './queue' */
/** @import { Connection } from './rhea-internals' */
/** @typedef {{ status: number, condition?: string, body?: object }} Result */
/**
 * The fields of all operations. Each request has its own only.
 * @typedef {{
 *   'lock-tokens': Buffer[], 'disposition-status': Disposition, 'deadletter-reason'?: string, 'session-id': string,
 *   'from-sequence-number': number | Buffer, 'message-count': number,
 * }} Request
 */

const TIMESTAMP_TYPE = 0x83;
const LOCK_LOST = { status: 410, condition: 'com.microsoft:message-lock-lost' };

/** @type {Record<string, (queue: Queue, request: Request, connection: Connection) => Result>} */
const OPERATIONS = {
  'com.microsoft:renew-lock'(queue, request) {
    if (queue.settings.isStrict && request['lock-tokens'].length > 1) return { status: 400 };
    // Service Bus is known to refuse this for settlement, so the fake assumes the same for renewal.
    if (new Set(request['lock-tokens'].flatMap((token) => queue.lockedBy(token)?.partition ?? [])).size > 1) return { status: 400 };
    const locks = request['lock-tokens'].flatMap((token) => queue.lockedBy(token)?.lock ?? []);
    if (locks.length < request['lock-tokens'].length) return LOCK_LOST;
    const until = queue.newExpiry();
    for (const lock of locks) lock.until = until;
    return { status: 200, body: { expirations: types.wrap_array(locks.map(() => until), TIMESTAMP_TYPE, undefined) } };
  },

  'com.microsoft:update-disposition'(queue, request) {
    /** @param {Buffer} token */
    const settle = (token) => queue.settle(token, request['disposition-status'], request['deadletter-reason']);
    return request['lock-tokens'].map(settle).every(Boolean) ? { status: 200 } : LOCK_LOST;
  },

  'com.microsoft:renew-session-lock'(queue, request, connection) {
    const lock = queue.sessionLocks.get(request['session-id']);
    if (lock?.owner.connection !== connection) return { status: 410, condition: 'com.microsoft:session-lock-lost' };
    lock.until = queue.newExpiry();
    return { status: 200, body: { expiration: types.wrap_timestamp(lock.until) } };
  },

  'com.microsoft:peek-message'(queue, request) {
    // rhea returns a long as bytes if it is too large for a number.
    const from = request['from-sequence-number'];
    const first = Buffer.isBuffer(from) ? from.readBigInt64BE() : from;
    const messages = [];
    for (const entry of queue.entries) {
      if (messages.length >= request['message-count']) break;
      if (entry.sequenceNumber >= first) messages.push({ message: encodeEntry(entry) });
    }
    if (queue.settings.isStrict && messages.length === 0) return { status: 404, condition: 'com.microsoft:message-not-found' };
    return messages.length > 0 ? { status: 200, body: { messages } } : { status: 204 };
  },
};

/**
 * Stores the token's grant in `grants`, by audience.
 * @param {Map<string, import('./tokens').Grant>} grants
 * @param {Message} request
 */
function putToken(grants, request) {
  const grant = tokens.verify(String(request.body));
  if (grant) grants.set(request.application_properties?.name, grant);
  const result = grant ? { status: 202 } : { status: 401, condition: 'amqp:unauthorized-access' };
  return response(request, result, ['status-code', 'status-description', 'error-condition']);
}

/**
 * @param {Queue | undefined} queue
 * @param {Message} request
 * @param {Connection} connection
 */
function manage(queue, request, connection) {
  const operation = OPERATIONS[request.application_properties?.operation];
  /** @type {Result} */
  let result = { status: 501, condition: 'amqp:not-implemented' };
  if (!queue) result = { status: 404, condition: 'amqp:not-found' };
  else if (operation) result = operation(queue, request.body, connection);
  return response(request, result, ['statusCode', 'statusDescription', 'errorCondition']);
}

/**
 * @param {Message} request
 * @param {Result} result
 * @param {[string, string, string]} names
 * @returns {Message}
 */
function response(request, { status, condition, body }, [statusName, descriptionName, conditionName]) {
  const properties = { [statusName]: types.wrap_int(status), [descriptionName]: condition ?? 'OK' };
  if (condition) properties[conditionName] = types.wrap_symbol(condition);
  return { correlation_id: request.message_id, application_properties: properties, body };
}

module.exports = { manage, putToken };
