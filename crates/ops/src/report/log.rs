//! Logs the results of batches.

use std::fmt::Display;
use std::sync::{Arc, Mutex};
use std::time::Instant;

use tracing::{debug, error, info, warn};

use super::{BatchInfo, lock};
use crate::limiter::Limiter;
use handstamp_core::escape::Escaped;
use handstamp_inbox::apply::{BatchDone, Disposition, ParkedMessage, UnusableValue};
use handstamp_inbox::failure::{Failure, FailureKind};

/// The limiter's key for database errors.
const OUTAGE: &str = "outage";

/// A consumer's rate-limited log. Logs the first event of each kind with its cause, and counts repeats.
pub(super) struct BatchLog {
    consumer: &'static str,
    /// The Kafka group, if the source is Kafka.
    group: Option<Arc<str>>,
    limiter: Arc<Mutex<Limiter>>,
}

impl BatchLog {
    pub(super) fn new(consumer: &'static str, group: Option<Arc<str>>, limiter: Arc<Mutex<Limiter>>) -> Self {
        Self { consumer, group, limiter }
    }

    pub(super) fn group(&self) -> Option<&str> {
        self.group.as_deref()
    }

    pub(super) fn should_log(&self, kind: &str) -> Option<u64> {
        lock(&self.limiter).should_log(kind, Instant::now())
    }

    pub(super) fn database_works(&self) {
        if lock(&self.limiter).reset(OUTAGE) {
            info!(group = self.group(), consumer = self.consumer, "the database is available again");
        }
    }

    /// Warns about messages that were skipped, or that an option could not use as intended.
    pub(super) fn received(&self, batch: BatchInfo<'_>, done: &BatchDone) {
        let consumer = self.consumer;
        let group = self.group();
        for UnusableValue { option, problem } in &done.unusable {
            if let Some(repeats) = self.should_log(option) {
                warn!(group, consumer, option, repeats, "{}", Escaped(problem));
            }
        }
        if done.quoted > 0
            && let Some(repeats) = self.should_log("quoted")
        {
            warn!(
                group,
                consumer,
                repeats,
                "event keys begin and end with a quote, so the same id without quotes would be applied again; wrap the key in \
                 `unquoted(…)`"
            );
        }
        for (index, disposition) in done.dispositions.iter().enumerate() {
            if let Some(text) = skip_warning(*disposition)
                && let Some(repeats) = self.should_log(text)
            {
                warn!(group, consumer, position = %(batch.position)(index), key = key(done, index), repeats, "{text}");
            }
        }
    }

    pub(super) fn parked(&self, batch: BatchInfo<'_>, done: &BatchDone) {
        let consumer = self.consumer;
        let group = self.group();
        for &(index, letter) in &done.copies {
            if let Some(repeats) = self.should_log("copy") {
                warn!(
                    group, consumer, position = %(batch.position)(index), key = key(done, index), letter, repeats,
                    "skipped a copy of a rejected or resent message; to run it, use `handstamp dlq replay {letter}`"
                );
            }
        }
        let parked =
            (0..).zip(&done.dispositions).filter(|(_, disposition)| **disposition == Disposition::Parked);
        for ((index, _), ParkedMessage { reason, error, letter }) in parked.zip(&done.parked) {
            let (reason, error) = (reason.as_str(), Escaped(error));
            if let Some(repeats) = self.should_log(reason) {
                warn!(
                    group, consumer, position = %(batch.position)(index), key = key(done, index), letter, reason, repeats,
                    "a message was parked: {error}; `handstamp dlq list {consumer}` shows all of them"
                );
            }
        }
    }

    pub(super) fn split(&self, position: &str, messages: usize, failure: &Failure) {
        debug!(
            group = self.group(), consumer = self.consumer, %position, key = failure.key(), messages,
            "a batch was rolled back; retrying it in smaller parts: {}", Escaped(failure)
        );
    }

    pub(super) fn attempt_failed(
        &self,
        position: &dyn Display,
        letter: Option<i64>,
        attempt: u32,
        failure: &Failure,
    ) {
        let consumer = self.consumer;
        let repeats = match failure.kind() {
            // Cancellations and immediate retries need no operator action.
            FailureKind::Cancelled | FailureKind::CommitUnknown => None,
            FailureKind::Environment => self.should_log(OUTAGE),
            kind => self.should_log(&format!("{kind:?}")),
        };
        let Some(repeats) = repeats else { return };
        let (group, kind, key, failure) =
            (self.group.as_deref(), failure.kind(), failure.key(), Escaped(failure));
        match kind {
            FailureKind::Environment => {
                warn!(group, consumer, %position, key, letter, repeats, "waiting to retry: {failure}");
            }
            FailureKind::TransactionEnded | FailureKind::Configuration => {
                error!(group, consumer, %position, key, letter, "stopping: {failure}");
            }
            _ => {
                warn!(group, consumer, %position, key, letter, attempt, repeats, "a message failed: {failure}");
            }
        }
    }
}

fn skip_warning(disposition: Disposition) -> Option<&'static str> {
    Some(match disposition {
        Disposition::LateDuplicate => {
            "skipped a late duplicate: its offset was processed, but its event key is no longer stored"
        }
        Disposition::Expired => "skipped an event that is older than pruned keys (`on_late = skip`)",
        Disposition::Collision => {
            "skipped a message whose event key was applied with another payload, message key or tenant (`on_collision = skip`)"
        }
        _ => return None,
    })
}

fn key(done: &BatchDone, index: usize) -> Option<String> {
    done.keys[index].as_ref().map(|key| Escaped(key).to_string())
}
