//! Detects a KIP-848 assignment that never reached this member.
//!
//! The broker sends each assignment once, in a heartbeat response. If that heartbeat times out, librdkafka 2.16 does not
//! ask for the assignment again, so a partition can stay unread until the group changes.

use std::collections::BTreeSet;
use std::ffi::CString;
use std::sync::mpsc::{self, Receiver, TryRecvError};
use std::thread;
use std::time::{Duration, Instant};

use rdkafka::consumer::Consumer as _;

use super::metadata::lookup_client;
use super::{Consumer, Kafka, Topics, ffi};
use handstamp_flow::TopicPartition;

/// The delay before each lookup.
const LOOKUP_INTERVAL: Duration = Duration::from_secs(3);
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(10);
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
    lookup: Option<Receiver<Option<Partitions>>>,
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
    pub(super) fn is_out_of_date(
        &mut self,
        consumer: &Consumer,
        kafka: &Kafka,
        group: &str,
        topics: &Topics,
    ) -> bool {
        let Some(lookup) = &self.lookup else {
            if self.next_lookup.is_some_and(|due| due <= Instant::now()) {
                let member = ffi::member_id(consumer).unwrap_or_default();
                self.lookup = Some(look_up(kafka.clone(), group.to_owned(), member, topics.clone()));
            }
            return false;
        };
        let expected = match lookup.try_recv() {
            Err(TryRecvError::Empty) => return false,
            result => result.ok().flatten(),
        };
        (self.lookup, self.next_lookup) = (None, Some(Instant::now() + LOOKUP_INTERVAL));
        let owned = consumer.context().assignment(|held| held.owned().clone());
        expected.is_some_and(|expected| self.compare(owned, expected))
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

/// Asks the broker for a member's partitions on another thread. The result is `None` if the lookup fails, or if the
/// broker does not list the member, which is then about to rejoin.
fn look_up(kafka: Kafka, group: String, member: CString, topics: Topics) -> Receiver<Option<Partitions>> {
    let (sender, receiver) = mpsc::channel();
    let lookup = move || {
        let Ok(client) = lookup_client(&kafka, None) else { return };
        let assigned = ffi::member_assignment(&client, &group, &member, LOOKUP_TIMEOUT).ok().flatten();
        let find = |(topic, partition): (String, i32)| topics.find(&topic, partition);
        // Send before the client is dropped, which can block while the coordinator is down.
        let _gone = sender.send(assigned.map(|assigned| assigned.into_iter().filter_map(find).collect()));
    };
    let _detached = thread::Builder::new().name("handstamp-group".to_owned()).spawn(lookup);
    receiver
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
