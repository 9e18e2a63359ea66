//! The delivery tags of one channel, and when its consumer can be replaced.
//!
//! Only a new consumer gets a new prefetch count. Cancelling the old one returns the deliveries that are on their way,
//! which costs each a delivery and reorders a quorum queue. None is on its way once the client has a full count of
//! unacknowledged ones, so acknowledgements are withheld until then.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

/// Acknowledgements are sent after all if nothing has arrived or finished for this long.
const MAX_SILENCE: Duration = Duration::from_secs(1);
/// They are also sent after this long, which is well below any consumer timeout.
const MAX_WITHHELD: Duration = Duration::from_secs(30);
/// The pause before they are withheld again.
const RETRY_DELAY: Duration = Duration::from_secs(10);

#[derive(Debug)]
pub(crate) struct Tags {
    /// The deliveries that the worker has not finished.
    in_flight: BTreeSet<u64>,
    /// Those that it has finished, and the broker has not been told of.
    finished: Vec<u64>,
    pub last: u64,
    /// The current consumer's prefetch count, and the last tag before its first.
    count: u16,
    consumer_start: u64,
    /// How many of its deliveries are unacknowledged.
    outstanding: usize,
    /// Whether the count has limited the consumer.
    was_full: bool,
    pub wanted: u16,
    withheld_since: Option<Instant>,
    changed: Instant,
    retry_at: Instant,
}

/// What the consumer's task does next.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Step {
    Wait(Option<Instant>),
    SendAcks,
    Replace,
}

impl Tags {
    pub fn new(count: u16) -> Self {
        Self {
            in_flight: BTreeSet::new(),
            finished: Vec::new(),
            last: 0,
            count,
            consumer_start: 0,
            outstanding: 0,
            was_full: false,
            wanted: count,
            withheld_since: None,
            changed: Instant::now(),
            retry_at: Instant::now(),
        }
    }

    /// Returns the prefetch count of a new consumer.
    pub fn start_consumer(&mut self) -> u16 {
        (self.count, self.consumer_start, self.outstanding) = (self.wanted, self.last, 0);
        (self.was_full, self.withheld_since) = (false, None);
        self.count
    }

    pub fn delivered(&mut self, tag: u64) {
        self.in_flight.insert(tag);
        (self.last, self.changed) = (tag, Instant::now());
        self.outstanding += 1;
        self.was_full |= self.outstanding >= self.count.into();
    }

    /// Ignores repeated tags, because a second acknowledgement closes the channel.
    pub fn finish(&mut self, tags: Vec<u64>) {
        self.finished.extend(tags.into_iter().filter(|tag| self.in_flight.remove(tag)));
        self.changed = Instant::now();
    }

    /// Returns the acknowledgements to send, each with whether it covers all earlier tags.
    pub fn take_acks(&mut self) -> Vec<(u64, bool)> {
        if self.withheld_since.is_some() {
            return Vec::new();
        }
        let (finished, oldest_in_flight) =
            (std::mem::take(&mut self.finished), self.in_flight.first().copied().unwrap_or(u64::MAX));
        self.outstanding -= finished.iter().filter(|tag| **tag > self.consumer_start).count();
        let prefix = finished.iter().copied().filter(|tag| *tag < oldest_in_flight).max();
        let single = finished.into_iter().filter(|tag| *tag > oldest_in_flight).map(|tag| (tag, false));
        single.chain(prefix.map(|tag| (tag, true))).collect()
    }

    pub fn is_acknowledged_through(&self, tag: u64) -> bool {
        self.last >= tag && self.in_flight.first().into_iter().chain(&self.finished).all(|other| *other > tag)
    }

    /// A cancel hands a single active consumer's queue to a standby, so an `ordered` consumer finishes everything first.
    pub fn next_step(&mut self, ordered: bool) -> Step {
        let now = Instant::now();
        let needs_change = self.wanted < self.count || (self.wanted > self.count && self.was_full);
        if self.withheld_since.is_none() && (!needs_change || now < self.retry_at) {
            return Step::Wait(needs_change.then_some(self.retry_at));
        }
        let since = *self.withheld_since.get_or_insert(now);
        if self.outstanding >= self.count.into() && (!ordered || self.in_flight.is_empty()) {
            return Step::Replace;
        }
        let deadline = (self.changed.max(since) + MAX_SILENCE).min(since + MAX_WITHHELD);
        if now < deadline {
            return Step::Wait(Some(deadline));
        }
        self.stop_withholding();
        Step::SendAcks
    }

    pub fn stop_withholding(&mut self) {
        (self.withheld_since, self.retry_at, self.was_full) = (None, Instant::now() + RETRY_DELAY, false);
    }
}
