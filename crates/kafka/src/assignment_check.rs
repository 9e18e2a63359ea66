//! Detects a KIP-848 assignment that never reached this member.
//!
//! The broker sends each assignment once, in a heartbeat response. If that heartbeat times out, librdkafka 2.16 does not
//! ask for the assignment again, so a partition can stay unread until the group changes.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use rdkafka::consumer::Consumer as _;
use rdkafka::error::RDKafkaErrorCode;

use super::{Consumer, Topics, ffi};
use handstamp_flow::TopicPartition;

/// The delay before each lookup.
const LOOKUP_INTERVAL: Duration = Duration::from_secs(3);
/// Shorter than the time for which a closing client waits for lookups.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(3);
/// How many lookups in a row must find the same difference. Together they outlast the longest heartbeat interval that a
/// broker allows by default, 15 seconds, after which a working member would know of the change.
const DIFFERING_LOOKUPS: u32 = 6;
/// How many must find no difference. The first can overtake the timed-out heartbeat.
const MATCHING_LOOKUPS: u32 = 2;

type Partitions = BTreeSet<TopicPartition>;

/// Compares the member's assignment with the broker's after a request timeout. Otherwise it sends no requests.
#[derive(Default)]
pub(super) struct AssignmentCheck {
    next_lookup: Option<Instant>,
    lookup: Option<JoinHandle<Result<Option<Partitions>, RDKafkaErrorCode>>>,
    /// The member's and the broker's assignment at the last lookup.
    previous: Option<(Partitions, Partitions)>,
    /// How many lookups in a row had that result.
    repeats: u32,
}

impl AssignmentCheck {
    pub(super) fn request_timed_out(&mut self) {
        self.previous = None;
        self.next_lookup.get_or_insert_with(|| Instant::now() + LOOKUP_INTERVAL);
    }

    /// Advances the check without blocking. Returns whether the member has missed an assignment.
    pub(super) fn is_out_of_date(&mut self, consumer: &Arc<Consumer>, group: &str, topics: &Topics) -> bool {
        if let Some(lookup) = self.lookup.take_if(|lookup| lookup.is_finished()) {
            self.next_lookup = Some(Instant::now() + LOOKUP_INTERVAL);
            // A member that the broker does not list is about to rejoin.
            let Ok(Ok(Some(expected))) = lookup.join() else { return false };
            return self.compare(consumer.context().assignment(|held| held.owned().clone()), expected);
        }
        if self.lookup.is_none() && self.next_lookup.is_some_and(|due| due <= Instant::now()) {
            let (consumer, group, topics) = (Arc::clone(consumer), group.to_owned(), topics.clone());
            let lookup = move || {
                let assigned = ffi::member_assignment(&consumer, &group, LOOKUP_TIMEOUT)?;
                let find = |(topic, partition): (String, i32)| topics.find(&topic, partition);
                Ok(assigned.map(|assigned| assigned.into_iter().filter_map(find).collect()))
            };
            self.lookup = thread::Builder::new().name("handstamp-group".to_owned()).spawn(lookup).ok();
        }
        false
    }

    fn compare(&mut self, owned: Partitions, expected: Partitions) -> bool {
        let (differ, current) = (owned != expected, Some((owned, expected)));
        self.repeats = if self.previous == current { self.repeats + 1 } else { 1 };
        self.previous = current;
        if self.repeats < if differ { DIFFERING_LOOKUPS } else { MATCHING_LOOKUPS } {
            return false;
        }
        *self = Self::default();
        differ
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_lasting_difference_is_a_missed_assignment() {
        let mut check = AssignmentCheck::default();
        let set = |count: i32| (0..count).map(|partition| TopicPartition { topic: 0, partition }).collect();
        check.request_timed_out();
        assert!(!check.compare(set(1), set(1)));
        for owned in [1, 2] {
            assert!((1..DIFFERING_LOOKUPS).all(|_| !check.compare(set(owned), set(3))));
        }
        assert!(check.compare(set(2), set(3)));

        check.request_timed_out();
        assert!(!check.compare(set(3), set(3)) && check.next_lookup.is_some());
        assert!(!check.compare(set(3), set(3)) && check.next_lookup.is_none());
    }
}
