// Attaches links to entities, and sends messages on them.
'use strict';

const { types } = require('rhea');

const { pathOf } = require('./namespace');
const tokens = require('./tokens');
const wire = require('./wire');

const SESSION_FILTER = 'com.microsoft:session-filter';
const MANAGEMENT_SUFFIX = /\/\$management$/;
/** The Standard tier's limit. */
const MAX_MESSAGE_BYTES = 256 * 1024;

const UNAUTHORIZED = { condition: 'amqp:unauthorized-access', description: 'No valid token covers the entity.' };
const SESSION_LOCK_LOST = { condition: 'com.microsoft:session-lock-lost', description: 'The session lock has expired.' };

class Links {
  /** Each link's entity path. A consumer's also has its `queue`, `sessionId` and the number of messages `sent`. */
  states = new Map();
  #grants = new WeakMap();

  constructor(namespace) {
    this.namespace = namespace;
    namespace.on('deleted', (path) => {
      const error = { condition: 'amqp:link:detach-forced', description: 'The entity was deleted.' };
      for (const [link, state] of this.states) if (state.path === path) this.close(link, error);
    });
  }

  /** Returns a connection's grants, by audience. */
  grants(connection) {
    if (!this.#grants.has(connection)) this.#grants.set(connection, new Map());
    return this.#grants.get(connection);
  }

  isAuthorized(link, path) {
    return [...this.grants(link.connection).values()].some((grant) => tokens.covers(grant, path));
  }

  attach(link, address) {
    link.address = pathOf(address);
    link.set_source({ address: link.source?.address });
    link.set_target({ address: link.target?.address });
    Object.assign(link.local.attach, {
      snd_settle_mode: link.snd_settle_mode,
      rcv_settle_mode: link.rcv_settle_mode,
      max_message_size: MAX_MESSAGE_BYTES,
    });
    const refusal = link.address === '$cbs' ? undefined : this.attachToEntity(link);
    if (!refusal) return;
    // AMQP refuses a link by attaching it without a source and target, and then detaching it.
    link.local.attach.source = link.local.attach.target = null;
    link.close(refusal);
  }

  /** Returns the error with which to refuse the link, if any. */
  attachToEntity(link) {
    const path = link.address.replace(MANAGEMENT_SUFFIX, '');
    if (!this.isAuthorized(link, path)) return UNAUTHORIZED;
    if (!this.namespace.has(path)) {
      return { condition: 'amqp:not-found', description: `The messaging entity '${path}' could not be found.` };
    }
    const isManagement = path !== link.address;
    if (isManagement || link.is_receiver()) {
      this.states.set(link, { path, isManagement });
      return undefined;
    }
    const queue = this.namespace.queues.get(path);
    if (!queue) return { condition: 'amqp:not-allowed', description: 'A topic cannot be received from.' };
    const filter = link.source.filter ?? {};
    if (SESSION_FILTER in filter !== queue.settings.requiresSession) {
      return { condition: 'amqp:not-allowed', description: 'The receiver and the entity disagree about sessions.' };
    }
    let sessionId;
    if (queue.settings.requiresSession) {
      sessionId = types.unwrap(filter[SESSION_FILTER]) ?? queue.nextSession();
      const refusal = lockSession(link, queue, sessionId);
      if (refusal) return refusal;
    }
    this.states.set(link, { path, queue, sessionId, sent: 0 });
    return undefined;
  }

  /** Ends the links that match. A message's lock outlives its link, but a session's does not. */
  detach(matches) {
    for (const [link, { queue, sessionId }] of this.states) {
      if (!matches(link)) continue;
      this.states.delete(link);
      if (queue?.sessionLocks.get(sessionId)?.owner === link) queue.unlockSession(sessionId, { hasExpired: false });
    }
  }

  close(link, error) {
    this.detach((other) => other === link);
    if (link.is_open()) link.close(error);
  }

  /** Ends expired locks, and detaches the links of expired sessions and tokens. */
  expire() {
    for (const queue of this.namespace.queues.values()) {
      for (const link of queue.expireLocks()) this.close(link, SESSION_LOCK_LOST);
    }
    for (const [link, { path }] of this.states) {
      if (!this.isAuthorized(link, path)) this.close(link, UNAUTHORIZED);
    }
  }

  deliver() {
    for (const [link, state] of this.states) {
      if (!state.queue || !link.is_open() || credit(link, state) <= 0) continue;
      for (const entry of state.queue.available(state.sessionId)) {
        if (credit(link, state) <= 0 || !link.session.outgoing.available()) break;
        state.queue.lock(entry);
        const delivery = link.send(wire.encodeEntry(entry), wire.deliveryTag(entry.lock.token), 0);
        Object.assign(delivery, { queue: state.queue, token: entry.lock.token });
        state.sent++;
      }
    }
  }

  drain(link) {
    const state = this.states.get(link);
    if (state?.queue) state.sent += credit(link, state);
    link.set_drained(true);
  }
}

/** rhea lowers a link's credit only when it writes a transfer, so this subtracts those that wait. */
function credit(link, state) {
  return link.credit - (state.sent - link.delivery_count);
}

/** Returns the error with which to refuse the link, if any. Unlike Service Bus, this does not wait for a session. */
function lockSession(link, queue, id) {
  if (id === undefined) return { condition: 'com.microsoft:timeout', description: 'No session is available.' };
  if (queue.sessionLocks.has(id)) {
    return { condition: 'com.microsoft:session-cannot-be-locked', description: 'Another receiver holds the session.' };
  }
  const until = queue.newExpiry();
  queue.sessionLocks.set(id, { owner: link, until });
  link.set_source({ address: link.source.address, filter: { [SESSION_FILTER]: id } });
  link.local.attach.properties = { 'com.microsoft:locked-until-utc': wire.ticks(until) };
  return undefined;
}

module.exports = { Links };
