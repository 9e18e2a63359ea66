// Handles rhea's events.
'use strict';

const rhea = require('rhea');
const frames = require('rhea/lib/frames.js');

const { Links } = require('./links');
const requests = require('./requests');
const wire = require('./wire');

const TICK_MS = 20;
/** rhea keeps a session's deliveries in a ring, which one unsettled delivery blocks. Its default size is 2,048. */
const SESSION_BUFFER_SIZE = 1_000_000;
/** Microsoft does not document whether `released` counts as a delivery, so the fake assumes the worse. */
const DISPOSITIONS = { accepted: 'completed', rejected: 'suspended', modified: 'abandoned', released: 'abandoned' };
const LOCK_LOST = { condition: 'com.microsoft:message-lock-lost', description: 'The lock supplied is invalid.' };

function serve(namespace, listeners) {
  const links = new Links(namespace);
  const container = rhea.create_container({ autoaccept: false, autosettle: false, treat_modified_as_released: false });
  container.sasl_server_mechanisms.enable_anonymous();

  // rhea reports a disposition on the next tick, so a detach that follows one must wait for it.
  const detach = (matches) => setImmediate(() => links.detach(matches));
  container.on('receiver_open', ({ receiver }) => links.attach(receiver, receiver.target.address));
  container.on('sender_open', ({ sender }) => links.attach(sender, sender.source.address));
  container.on('receiver_close', ({ receiver }) => detach((link) => link === receiver));
  container.on('sender_close', ({ sender }) => detach((link) => link === sender));
  container.on('session_close', ({ session }) => detach((link) => link.session === session));
  for (const event of ['connection_close', 'disconnected']) {
    container.on(event, ({ connection }) => detach((link) => link.connection === connection));
  }
  container.on('sender_draining', ({ sender }) => links.drain(sender));
  container.on('sendable', () => links.deliver());
  container.on('message', (context) => receive(links, context));
  for (const outcome of Object.keys(DISPOSITIONS)) container.on(outcome, (context) => settle(outcome, context));
  container.on('error', (error) => console.error(error));

  for (const listener of listeners) container.listen({ ...listener, session_buffer_size: SESSION_BUFFER_SIZE });
  setInterval(() => {
    links.expire();
    links.deliver();
  }, TICK_MS);
}

function receive(links, context) {
  const { connection, delivery, format, message, receiver } = context;
  const state = links.states.get(receiver);
  // A transfer can cross the detach of its link.
  if (!state && receiver.address !== '$cbs') return;
  delivery.update(true, rhea.message.accepted().described());
  if (!state) {
    reply(context, requests.putToken(links.grants(connection), message));
  } else if (state.isManagement) {
    reply(context, requests.manage(links.namespace.queues.get(state.path), message, connection));
  } else {
    const messages = wire.decodeTransfer(message, format);
    for (const queue of links.namespace.destinations(state.path)) messages.forEach((one) => queue.enqueue(one));
  }
}

function reply({ connection, message, receiver, session }, response) {
  // The Python SDK sends no `reply-to`, and expects the response on the same session's link from the same node.
  const isReplyLink = message.reply_to
    ? (link) => link.target?.address === message.reply_to
    : (link) => link.session === session && link.address === receiver.address;
  const link = connection.find_sender(isReplyLink);
  if (link) link.send(response).settled = true;
}

function settle(outcome, { sender, delivery }) {
  const reason = delivery.remote_state?.error?.info?.DeadLetterReason;
  const isSettled = !delivery.queue || delivery.queue.settle(delivery.token, DISPOSITIONS[outcome], reason);
  if (!delivery.remote_settled && sender.session.is_open()) {
    const state = isSettled ? rhea.message[outcome]() : rhea.message.rejected({ error: LOCK_LOST });
    // rhea would merge neighbouring dispositions even if their outcomes differ.
    const range = { first: delivery.id, last: delivery.id };
    sender.session.output(frames.disposition({ role: false, ...range, settled: true, state: state.described() }));
  }
  delivery.settled = delivery.remote_settled = true;
}

module.exports = { serve };
