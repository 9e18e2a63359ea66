//! Reports access that Kafka denies as a readiness problem.

use std::sync::Arc;
use std::time::Instant;

use super::Driver;
use handstamp_inbox::store::Store;
use handstamp_kafka::{Denial, LookupError};
use handstamp_ops::health::Problem;

impl<DB: Store> Driver<DB> {
    /// Handles the periodic metadata probe. `hidden` says for each topic whether describing it was denied.
    pub(super) fn access_probed(&mut self, hidden: Option<&[bool]>) {
        let Some(hidden) = hidden else { return self.access.probe_failed() };
        let (now, partitions) = (Instant::now(), self.scheduler.snapshot().partitions);
        if hidden.contains(&true) {
            self.access.denied(&Denial::Topic, now);
        }
        self.access.expire_group_denial(now, self.session_timeout);
        // A denied fetch resets the known end offset, and any successful fetch restores it, even an empty one.
        let is_failing = |topic| {
            partitions
                .iter()
                .any(|partition| partition.tp.topic == topic && self.broker.known_end(partition.tp).is_none())
        };
        let topics = (0..).zip(self.topics.names().zip(hidden));
        let unreadable = topics.filter(|(index, (_, hidden))| **hidden || is_failing(*index));
        self.access.probe_succeeded(unreadable.map(|(_, (name, _))| name.to_owned()).collect());
    }

    pub(super) fn access_committed(&mut self, result: &Result<(), LookupError>) {
        match result.as_ref().map_err(LookupError::denial) {
            Ok(()) => self.access.group_accepted(),
            Err(Some(denial)) => self.access.denied(&denial, Instant::now()),
            Err(None) => {}
        }
    }

    pub(super) fn access_problems(&self) -> impl Iterator<Item = Problem> {
        self.access.errors().map(|error| Problem::AccessDenied { group: Arc::clone(&self.group), error })
    }
}
