//! The round-robin queue of the keys that have due messages.

use std::collections::{HashMap, VecDeque};

use crate::Millis;

/// How long a key that is leased or backing off stays out of the queue. This process takes over if the lease's holder
/// stops.
const BUSY_DELAY: Millis = Millis(1_000);

/// Identifies the messages that have one place in the round-robin.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum TurnKey {
    /// An order key. A share takes its first message.
    Ordered(Vec<u8>),
    /// The hash of a key that orders nothing, or the ordering unit of a retry. A share takes those that are due longest.
    Unordered(i32),
}

impl TurnKey {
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
pub struct Turn {
    pub key: TurnKey,
    pub is_retry: bool,
    /// Only later rows are wanted. An open snapshot keeps the earlier ones in the index.
    pub after: DuePosition,
    pub limit: usize,
    /// Whether to take the newest messages instead.
    pub is_reversed: bool,
}

/// What a key has left after its share.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TurnResult {
    /// It may have more due messages after this position.
    More(DuePosition),
    /// Its first message is leased, or its retries are backing off.
    Busy,
    /// Nothing, until another of its messages becomes due.
    Empty,
}

#[derive(Debug, Default)]
pub(super) struct TurnQueue {
    queue: VecDeque<TurnKey>,
    /// Where each key of `queue` continues.
    positions: HashMap<TurnKey, DuePosition>,
    /// When each busy key returns to `queue`.
    busy: HashMap<TurnKey, (Millis, DuePosition)>,
}

impl TurnQueue {
    /// Puts a key last, unless it is queued already.
    pub(super) fn add(&mut self, key: TurnKey, after: DuePosition) {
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
    pub(super) fn add_first(&mut self, key: TurnKey) {
        if self.positions.insert(key.clone(), DuePosition::default()).is_some() {
            self.queue.retain(|other| *other != key);
        }
        self.busy.remove(&key);
        self.queue.push_front(key);
    }

    /// Keeps a key out of the queue until the first poll after `until`.
    pub(super) fn put_off(&mut self, turn: &Turn, until: Millis) {
        self.busy.insert(turn.key.clone(), (until, turn.after));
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
    pub(super) fn take(&mut self, room: usize, is_retry: bool) -> Vec<Turn> {
        let keys: Vec<_> = self.queue.drain(..room.min(self.queue.len())).collect();
        let ordered = keys.iter().filter(|key| matches!(key, TurnKey::Ordered(_))).count();
        let share = (room - ordered) / (keys.len() - ordered).max(1);
        let turn = |key: TurnKey| Turn {
            after: self.positions.remove(&key).unwrap_or_default(),
            limit: if matches!(key, TurnKey::Ordered(_)) { 1 } else { share },
            key,
            is_retry,
            is_reversed: false,
        };
        keys.into_iter().map(turn).collect()
    }

    pub(super) fn ended(&mut self, now: Millis, turn: Turn, result: TurnResult) {
        match result {
            TurnResult::More(after) => self.add(turn.key, if turn.is_reversed { turn.after } else { after }),
            TurnResult::Busy => self.put_off(&turn, now + BUSY_DELAY),
            TurnResult::Empty => {}
        }
    }

    pub(super) fn len(&self) -> usize {
        self.queue.len()
    }

    pub(super) fn has_busy(&self) -> bool {
        !self.busy.is_empty()
    }
}
