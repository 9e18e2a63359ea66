// Handles rhea's events.
'use strict';

const rhea = require('rhea');

const { Links, SERVER_BUSY, nodeOf } = require('./links');
const requests = require('./requests');
const wire = require('./wire');

/** @import { Message } from 'rhea' */
/** @import { Namespace } from './namespace' */
/** @import { Disposition } from './queue' */
/** @import { Context, Link } from './rhea-internals' */
/** @typedef {'accepted' | 'rejected' | 'modified' | 'released'} Outcome */

const TICK_MS = 20;
/** rhea keeps a session's deliveries in a ring, which one unsettled delivery blocks. Its default size is 2,048. */
const SESSION_BUFFER_SIZE = 1_000_000;
/**
 * Microsoft does not document whether `released` counts as a delivery, so the fake assumes the worse.
 * @type {[Outcome, Disposition][]}
 */
const DISPOSITIONS = [['accepted', 'completed'], ['rejected', 'suspended'], ['modified', 'abandoned'], ['released', 'abandoned']];
const LOCK_LOST = { condition: 'com.microsoft:message-lock-lost', description: 'The lock supplied is invalid.' };

/**
 * @param {Namespace} namespace
 * @param {{ host: string, port: number, transport?: 'tls' }[]} listeners
 */
function serve(namespace, listeners) {
  const links = new Links(namespace);
  const container = rhea.create_container({ autoaccept: false, autosettle: false, treat_modified_as_released: false });
  container.sasl_server_mechanisms.enable_anonymous();
  /** @type {(event: string, listener: (context: Context) => void) => unknown} */
  const on = (event, listener) => container.on(event, listener);

  /**
   * rhea reports a disposition on the next tick, so a detach that follows one must wait for it.
   * @param {(link: Link) => boolean} matches
   */
  const detach = (matches) => setImmediate(() => links.detach(matches));
  on('receiver_open', ({ receiver }) => links.attach(receiver));
  on('sender_open', ({ sender }) => links.attach(sender));
  on('receiver_close', ({ receiver }) => detach((link) => link === receiver));
  on('sender_close', ({ sender }) => detach((link) => link === sender));
  on('session_close', ({ session }) => detach((link) => link.session === session));
  for (const event of ['connection_close', 'disconnected']) {
    on(event, ({ connection }) => detach((link) => link.connection === connection));
  }
  on('sender_draining', ({ sender }) => links.drain(sender));
  on('sendable', ({ sender }) => links.deliverTo(sender));
  on('message', (context) => receive(links, context));
  for (const [outcome, disposition] of DISPOSITIONS) on(outcome, (context) => settle(links, outcome, disposition, context));
  container.on('error', (error) => console.error(error));

  const options = { session_buffer_size: SESSION_BUFFER_SIZE, tcp_no_delay: true };
  for (const listener of listeners) container.listen({ ...listener, ...options });
  setInterval(() => links.tick(), TICK_MS);
}

/**
 * @param {Links} links
 * @param {Context} context
 */
function receive(links, context) {
  const { connection, delivery, message, receiver } = context;
  const state = links.states.get(receiver);
  // A transfer can cross the detach of its link.
  if (!state && nodeOf(receiver) !== '$cbs') return;
  const isSend = state && !state.isManagement;
  if (isSend && links.namespace.queues.get(state.path)?.throttlesSend()) {
    // rhea would merge this with a neighbouring disposition that accepts.
    receiver.session.output(wire.settlement(delivery.id, wire.outcome('rejected', { error: SERVER_BUSY }), { isSend }));
    delivery.settled = true;
    return;
  }
  delivery.update(true, wire.outcome('accepted'));
  if (isSend) {
    const messages = wire.decodeTransfer(message);
    for (const queue of links.namespace.destinations(state.path)) messages.forEach((one) => queue.enqueue(one));
  } else if (!Buffer.isBuffer(message)) {
    const response = state
      ? requests.manage(links.namespace.queues.get(state.path), message, connection)
      : requests.putToken(links.grants(connection), message);
    const link = replyLink(context, message);
    if (link) link.send(response).settled = true;
  }
}

/**
 * The Python SDK sends no `reply-to`, and expects the response on the same session's link from the same node.
 * @param {Context} context
 * @param {Message} request
 */
function replyLink({ connection, receiver, session }, { reply_to: address }) {
  return connection.find_sender((link) =>
    address ? link.target?.address === address : link.session === session && nodeOf(link) === nodeOf(receiver),
  );
}

/**
 * @param {Links} links
 * @param {Outcome} outcome
 * @param {Disposition} disposition
 * @param {Context} context
 */
function settle(links, outcome, disposition, { sender, delivery }) {
  const lock = links.deliveries.get(delivery);
  const reason = delivery.remote_state?.error?.info?.DeadLetterReason;
  let error;
  if (lock?.queue.throttles()) error = SERVER_BUSY;
  else if (lock && !lock.queue.settle(lock.token, disposition, reason)) error = LOCK_LOST;
  if (!delivery.remote_settled && sender.session.is_open()) {
    // rhea would merge neighbouring dispositions even if their outcomes differ.
    const state = error ? wire.outcome('rejected', { error }) : wire.outcome(outcome);
    sender.session.output(wire.settlement(delivery.id, state));
  }
  delivery.settled = delivery.remote_settled = true;
}

module.exports = { serve };
