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
use super::rebalance::Consumer;
use super::{Kafka, Topics, ffi};
use handstamp_flow::{AssignmentComparison, AssignmentStatus, TopicPartition};

const LOOKUP_TIMEOUT: Duration = Duration::from_secs(10);

type Partitions = BTreeSet<TopicPartition>;

/// Compares the member's assignment with the broker's after a request timeout. Otherwise it sends no requests.
#[derive(Default)]
pub(super) struct AssignmentCheck {
    next_lookup: Option<Instant>,
    lookup: Option<Receiver<Option<Partitions>>>,
    comparison: AssignmentComparison,
}

impl AssignmentCheck {
    pub(super) fn request_timed_out(&mut self) {
        self.comparison = AssignmentComparison::default();
        self.next_lookup.get_or_insert_with(next_lookup);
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
        (self.lookup, self.next_lookup) = (None, Some(next_lookup()));
        let owned = consumer.context().assignment(|assignment| assignment.owned().clone());
        let status =
            expected.map_or(AssignmentStatus::Undecided, |expected| self.comparison.record(owned, expected));
        if status != AssignmentStatus::Undecided {
            *self = Self::default();
        }
        status == AssignmentStatus::Missed
    }
}

fn next_lookup() -> Instant {
    Instant::now() + Duration::from(AssignmentComparison::LOOKUP_INTERVAL)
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
