//! Slows down a key whose calls all fail, as an open circuit breaker does for a whole consumer.
//!
//! An order key needs none of this, because only its first message runs.

use std::collections::HashMap;

use super::trials::Trials;
use super::{KeyShare, ShareKey};
use crate::Millis;
use crate::handler::circuit::{OPEN_AT, Probes};

/// With more failing keys than this, the consumer's breaker is open.
const MAX_KEYS: usize = 1_000;

#[derive(Debug)]
struct FailingKey {
    failures: usize,
    untried: Option<Trials>,
    retries: Probes,
}

/// `a_failing_key_gets_few_calls` shows the calls that it saves.
#[derive(Debug, Default)]
pub(super) struct FailingKeys(HashMap<i32, FailingKey>);

impl FailingKeys {
    pub(super) fn failed(&mut self, now: Millis, key: i32, was_retry: bool) {
        if self.0.len() >= MAX_KEYS && !self.0.contains_key(&key) {
            self.0.clear();
        }
        let new = FailingKey { failures: 0, untried: None, retries: Probes::new(now) };
        let key = self.0.entry(key).or_insert(new);
        // One bad message is no outage, however often it fails.
        key.failures += usize::from(!was_retry);
        key.untried.iter_mut().for_each(|trials| trials.failed(was_retry));
    }

    pub(super) fn refund(&mut self, key: i32) {
        self.0.get_mut(&key).into_iter().flat_map(|key| &mut key.untried).for_each(Trials::refund);
    }

    pub(super) fn refund_probe(&mut self, now: Millis, key: i32) {
        self.0.get_mut(&key).into_iter().for_each(|key| key.retries.refund(now));
    }

    pub(super) fn succeeded(&mut self, key: i32) {
        self.0.remove(&key);
    }

    /// Limits how often a failing key's messages are leased, one at a time. Returns the end of its
    /// backoff if it gets no share now.
    pub(super) fn admit(&mut self, now: Millis, share: &mut KeyShare) -> Option<Millis> {
        let ShareKey::Unordered(key) = share.key else { return None };
        let key = self.0.get_mut(&key).filter(|key| key.failures >= OPEN_AT)?;
        if !share.is_retry {
            let trials = key.untried.get_or_insert(Trials::new(now));
            if now < trials.next {
                return Some(trials.next);
            }
            (share.limit, share.is_reversed) = (1, trials.wants_newest);
            trials.wants_newest ^= true;
            trials.started(now);
            return None;
        }
        if now < key.retries.next {
            return Some(key.retries.next);
        }
        key.retries.started(now);
        share.limit = 1;
        None
    }
}
