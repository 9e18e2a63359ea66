// The messages and locks of one queue or subscription.
// https://learn.microsoft.com/azure/service-bus-messaging/message-transfers-locks-settlement
// https://learn.microsoft.com/azure/service-bus-messaging/message-sessions
'use strict';

const crypto = require('crypto');

class Queue {
  /** Every entry, in sequence order. */
  entries = new Set();
  /** The entries of each session that has any. */
  sessions = new Map();
  /** The owner and expiry of each locked session. */
  sessionLocks = new Map();
  /** The locked entries, by lock token in hex. */
  locked = new Map();
  lastSequenceNumber = 0;

  constructor(settings, deadLetters) {
    this.settings = settings;
    this.deadLetters = deadLetters;
  }

  enqueue(message) {
    this.add({ message, sequenceNumber: ++this.lastSequenceNumber, enqueuedAt: Date.now(), deliveryCount: 0 });
  }

  add(entry) {
    this.entries.add(entry);
    if (!this.settings.requiresSession) return;
    const id = entry.message.group_id;
    this.sessions.set(id, (this.sessions.get(id) ?? new Set()).add(entry));
  }

  remove(entry) {
    this.entries.delete(entry);
    const session = this.sessions.get(entry.message.group_id);
    if (session?.delete(entry) && session.size === 0) this.sessions.delete(entry.message.group_id);
  }

  /** Yields the unlocked entries of the queue, or of one session. */
  *available(sessionId) {
    for (const entry of this.settings.requiresSession ? (this.sessions.get(sessionId) ?? []) : this.entries) {
      if (!entry.lock) yield entry;
    }
  }

  newExpiry() {
    return Date.now() + this.settings.lockMs;
  }

  lock(entry) {
    entry.lock = { token: crypto.randomBytes(16), until: this.newExpiry() };
    this.locked.set(entry.lock.token.toString('hex'), entry);
  }

  unlock(entry) {
    this.locked.delete(entry.lock.token.toString('hex'));
    entry.lock = null;
  }

  /** Returns the entry that a token still locks. A session's lock replaces those of its messages. */
  lockedBy(token) {
    const entry = this.locked.get(token.toString('hex'));
    return entry && (this.settings.requiresSession || entry.lock.until >= Date.now()) ? entry : undefined;
  }

  /** Applies a disposition: `completed`, `suspended` or `abandoned`. Returns false if the lock is lost. */
  settle(token, disposition, reason) {
    const entry = this.lockedBy(token);
    if (!entry) return false;
    this.unlock(entry);
    if (disposition === 'completed') this.remove(entry);
    else if (disposition === 'suspended') this.deadLetter(entry, reason);
    else this.countDelivery(entry);
    return true;
  }

  countDelivery(entry) {
    if (++entry.deliveryCount >= this.settings.maxDeliveries) this.deadLetter(entry, 'MaxDeliveryCountExceeded');
  }

  deadLetter(entry, reason) {
    this.remove(entry);
    // Subscriptions share a message, so this changes a copy.
    const properties = { ...entry.message.application_properties, DeadLetterReason: reason };
    this.deadLetters?.add({ ...entry, message: { ...entry.message, application_properties: properties } });
  }

  nextSession() {
    for (const id of this.sessions.keys()) {
      if (!this.sessionLocks.has(id)) return id;
    }
    return undefined;
  }

  /** An expired session counts a delivery of its locked messages, and a closed one does not. */
  unlockSession(id, { hasExpired }) {
    this.sessionLocks.delete(id);
    for (const entry of this.sessions.get(id) ?? []) {
      if (!entry.lock) continue;
      this.unlock(entry);
      if (hasExpired) this.countDelivery(entry);
    }
  }

  /** Ends the expired locks, and returns the owners of the sessions among them. */
  expireLocks() {
    const now = Date.now();
    const expired = [...this.sessionLocks].filter(([, lock]) => lock.until < now);
    for (const [id] of expired) this.unlockSession(id, { hasExpired: true });
    for (const entry of this.settings.requiresSession ? [] : this.locked.values()) {
      if (entry.lock.until >= now) continue;
      this.unlock(entry);
      this.countDelivery(entry);
    }
    return expired.map(([, lock]) => lock.owner);
  }
}

module.exports = { Queue };
