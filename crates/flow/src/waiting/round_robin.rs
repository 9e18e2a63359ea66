//! The round-robin queue of the keys that have due messages.

use std::collections::{HashMap, VecDeque};

use super::Tenant;
use crate::Millis;

/// How long a key that is leased or backing off stays out of the queue. This process takes over if the lease's holder
/// stops.
const BUSY_DELAY: Millis = Millis(1_000);

/// Identifies the messages that have one place in the round-robin.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum ShareKey {
    /// An order key. A share takes its first message.
    Ordered(Vec<u8>),
    /// The hash of a key that orders nothing, or the ordering unit of a retry. A share takes those that are due longest.
    Unordered(i32),
    /// All messages of a tenant. The store gets the shares of the tenant's own keys instead.
    Tenant(Tenant),
}

impl ShareKey {
    /// Stands for all messages without a key.
    pub const NONE: Self = Self::Unordered(-1);
}

/// A row's place in the order of due times, on the database's clock.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct DuePosition {
    pub micros: i64,
    pub id: i64,
}

/// One key's round-robin share: a request for some of its due messages.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct KeyShare {
    pub key: ShareKey,
    /// Set in a tenant's turn. [`ShareKey::NONE`] then asks for any of its rows that are first of their order keys.
    pub tenant: Option<Tenant>,
    pub is_retry: bool,
    /// Only later rows are wanted. An open snapshot keeps the earlier ones in the index.
    pub after: DuePosition,
    pub limit: usize,
    /// Whether to take the newest messages instead.
    pub is_reversed: bool,
}

/// What a key has left after its share.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ShareResult {
    /// It may have more due messages after this position.
    More(DuePosition),
    /// Its first message is leased, or its retries are backing off.
    Busy,
    /// Nothing, until another of its messages becomes due.
    Empty,
}

#[derive(Debug, Default)]
pub(super) struct KeyQueue {
    queue: VecDeque<ShareKey>,
    /// Where each key of `queue` continues.
    positions: HashMap<ShareKey, DuePosition>,
    /// When each busy key returns to `queue`.
    busy: HashMap<ShareKey, (Millis, DuePosition)>,
}

impl KeyQueue {
    /// Puts a key last, unless it is queued already.
    pub(super) fn add(&mut self, key: ShareKey, after: DuePosition) {
        let after = self.busy.remove(&key).map_or(after, |(_, known)| known.min(after));
        if let Some(known) = self.positions.get_mut(&key) {
            *known = after.min(*known);
        } else {
            self.positions.insert(key.clone(), after);
            self.queue.push_back(key);
        }
        debug_assert_eq!(self.queue.len(), self.positions.len());
    }

    /// Puts a key first.
    pub(super) fn add_first(&mut self, key: ShareKey) {
        if self.positions.insert(key.clone(), DuePosition::default()).is_some() {
            self.queue.retain(|other| *other != key);
        }
        self.busy.remove(&key);
        self.queue.push_front(key);
    }

    /// Keeps a key out of the queue until the first poll after `until`.
    pub(super) fn put_off(&mut self, share: &KeyShare, until: Millis) {
        self.busy.insert(share.key.clone(), (until, share.after));
    }

    /// Queues the busy keys whose delay has passed.
    pub(super) fn wake(&mut self, now: Millis) {
        let mut due: Vec<_> = self.busy.extract_if(|_, (at, _)| *at <= now).collect();
        due.sort_unstable();
        for (key, (_, after)) in due {
            self.add(key, after);
        }
    }

    /// Divides `room` among the next keys.
    pub(super) fn take(&mut self, room: usize, is_retry: bool) -> Vec<KeyShare> {
        let keys: Vec<_> = self.queue.drain(..room.min(self.queue.len())).collect();
        let ordered = keys.iter().filter(|key| matches!(key, ShareKey::Ordered(_))).count();
        let limit = (room - ordered) / (keys.len() - ordered).max(1);
        let share = |key: ShareKey| KeyShare {
            after: self.positions.remove(&key).unwrap_or_default(),
            limit: if matches!(key, ShareKey::Ordered(_)) { 1 } else { limit },
            key,
            tenant: None,
            is_retry,
            is_reversed: false,
        };
        keys.into_iter().map(share).collect()
    }

    /// Returns a share of one message for each of the next keys, which keep their places.
    pub(super) fn peek(&self, keys: usize, is_retry: bool) -> impl Iterator<Item = KeyShare> {
        let share = move |key: &ShareKey| KeyShare {
            key: key.clone(),
            tenant: None,
            is_retry,
            after: self.positions[key],
            limit: 1,
            is_reversed: false,
        };
        self.queue.iter().take(keys).map(share)
    }

    pub(super) fn remove(&mut self, key: &ShareKey) {
        if self.positions.remove(key).is_some() {
            self.queue.iter().position(|other| other == key).and_then(|index| self.queue.remove(index));
        }
    }

    pub(super) fn ended(&mut self, now: Millis, share: KeyShare, result: ShareResult) {
        match result {
            ShareResult::More(after) => {
                self.add(share.key, if share.is_reversed { share.after } else { after });
            }
            ShareResult::Busy => self.put_off(&share, now + BUSY_DELAY),
            ShareResult::Empty => {}
        }
    }

    pub(super) fn len(&self) -> usize {
        self.queue.len()
    }

    /// Returns where a queued key continues.
    pub(super) fn position(&self, key: &ShareKey) -> Option<DuePosition> {
        self.positions.get(key).copied()
    }

    /// Returns when it next has a key to take.
    pub(super) fn ready_at(&self) -> Option<Millis> {
        if self.queue.is_empty() { self.busy.values().map(|(at, _)| *at).min() } else { Some(Millis(0)) }
    }

    pub(super) fn has_busy(&self) -> bool {
        !self.busy.is_empty()
    }
}
