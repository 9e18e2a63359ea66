//! Logs and counts the results of jobs, for every source.

use std::collections::BTreeMap;
use std::fmt::Display;
use std::sync::Arc;
use std::time::{Duration, Instant};

use tracing::{debug, error, info, warn};

use crate::health::Health;
use crate::limiter::Limiter;
use crate::metrics::JobMetrics;
use handstamp_core::escape::Escaped;
use handstamp_core::message::Message;
use handstamp_inbox::apply::{Consumer, Disposition, JobDone, JobFailure, ParkedMessage, UnusableValue};
use handstamp_inbox::failure::{Failure, FailureKind};
use handstamp_inbox::store::Store;

/// How many messages a consumer may filter out before its first match without a warning.
const MAX_UNMATCHED: u64 = 20;
/// How long a job may exceed twice its handler's timeout before it is reported.
const OVERDUE_MARGIN: Duration = Duration::from_secs(10);

/// A job that has ended.
#[derive(Clone, Copy)]
pub struct JobInfo<'a> {
    pub consumer: &'static str,
    pub metrics: &'a JobMetrics,
    pub messages: usize,
    pub attempt: u32,
    pub took: Duration,
    /// Describes where the message at an index came from.
    pub position: &'a dyn Fn(usize) -> String,
}

/// One driver's rate-limited log. Logs the first event of each kind with its cause, and counts repeats.
#[derive(Debug)]
pub struct JobLog {
    /// The Kafka group, if the source is Kafka.
    group: Option<Arc<str>>,
    health: Health,
    limiter: Limiter,
    /// How many messages each consumer has filtered out. `None` once its `when` has matched.
    unmatched: BTreeMap<&'static str, Option<u64>>,
}

impl JobLog {
    pub fn new(group: Option<Arc<str>>, health: &Health) -> Self {
        Self { group, health: health.clone(), limiter: Limiter::default(), unmatched: BTreeMap::new() }
    }

    /// Returns how many events of this kind were suppressed, or `None` if this one is to be suppressed too.
    pub fn should_log(&mut self, consumer: &str, kind: &str) -> Option<u64> {
        self.limiter.should_log(&format!("{consumer} {kind}"), Instant::now())
    }

    pub fn done(&mut self, job: JobInfo<'_>, done: &JobDone) {
        let (consumer, group) = (job.consumer, self.group.clone());
        let group = group.as_deref();
        job.metrics.record_job(done.dispositions.len(), job.took);
        job.metrics.done(done);
        // A job without a transaction proves nothing about the database's health.
        if !done.times.commit.is_zero() {
            self.health.database_works();
            if self.limiter.reset(consumer) {
                info!(group, consumer, "the database is available again");
            }
        }
        for UnusableValue { option, problem } in &done.unusable {
            if let Some(repeats) = self.should_log(consumer, option) {
                warn!(group, consumer, option, repeats, "{}", Escaped(problem));
            }
        }
        if done.quoted > 0
            && let Some(repeats) = self.should_log(consumer, "quoted")
        {
            warn!(
                group,
                consumer,
                repeats,
                "keys begin and end with a quote, so the same id without quotes would be applied again; wrap the key in \
                 `unquoted(…)`"
            );
        }
        let key = |index: usize| done.keys[index].as_ref().map(|key| Escaped(key).to_string());
        let parked =
            (0..).zip(&done.dispositions).filter(|(_, disposition)| **disposition == Disposition::Parked);
        for ((index, _), ParkedMessage { reason, error, letter }) in parked.zip(&done.parked) {
            let (reason, error) = (reason.as_str(), Escaped(error));
            if let Some(repeats) = self.should_log(consumer, reason) {
                warn!(
                    group, consumer, position = %(job.position)(index), key = key(index), letter, reason, repeats,
                    "a message was parked: {error}; `handstamp dlq list {consumer}` shows all of them"
                );
            }
        }
        for (index, disposition) in done.dispositions.iter().enumerate() {
            if let Some(text) = self.skip_warning(consumer, *disposition)
                && let Some(repeats) = self.should_log(consumer, text)
            {
                warn!(group, consumer, position = %(job.position)(index), key = key(index), repeats, "{text}");
            }
        }
    }

    fn skip_warning(&mut self, consumer: &'static str, disposition: Disposition) -> Option<&'static str> {
        let unmatched = self.unmatched.entry(consumer).or_insert(Some(0));
        *unmatched = unmatched.filter(|_| disposition == Disposition::Filtered).map(|count| count + 1);
        Some(match disposition {
            _ if *unmatched == Some(MAX_UNMATCHED) => {
                "`when` has matched none of the first 20 messages; if that is unexpected, check its header names and \
                 JSON pointers against this message"
            }
            Disposition::LateDuplicate => {
                "skipped a late duplicate: its offset was processed, but its key is no longer stored"
            }
            Disposition::Expired => "skipped an event that is older than pruned keys (`on_late = skip`)",
            Disposition::Collision => {
                "skipped a message whose key was applied with another payload (`on_collision = skip`)"
            }
            _ => return None,
        })
    }

    /// Returns whether the failure counts. That of a batch usually does not: it is reported once the message runs alone.
    pub fn failed(&mut self, job: JobInfo<'_>, JobFailure { at, failure, sharing, .. }: &JobFailure) -> bool {
        let JobInfo { consumer, messages, metrics, .. } = job;
        let (kind, position) = (failure.kind(), (job.position)(*at));
        metrics.record_job(messages, job.took);
        if sharing.left_state.is_some() || sharing.is_behind_stored {
            return false;
        }
        if messages > 1 && (sharing.conflict || matches!(kind, FailureKind::Handler | FailureKind::Rejected))
        {
            metrics.split();
            debug!(
                group = self.group.as_deref(), consumer, %position, key = failure.key(), messages,
                "a batch was rolled back; retrying it in smaller parts: {}", Escaped(failure)
            );
            return false;
        }
        metrics.failed(kind);
        if matches!(kind, FailureKind::Environment | FailureKind::CommitUnknown) {
            self.health.database_failed(failure);
        }
        self.attempt_failed(consumer, &position, None, job.attempt, failure);
        true
    }

    pub fn attempt_failed(
        &mut self,
        consumer: &'static str,
        position: &dyn Display,
        letter: Option<i64>,
        attempt: u32,
        failure: &Failure,
    ) {
        if failure.kind() == FailureKind::Handler {
            let error = failure.to_string();
            self.health.update(|health| drop(health.handler_errors.insert(consumer, error)));
        }
        if failure.is_registry_outage() {
            self.health
                .update(|health| health.registry_failure = Some((Instant::now(), failure.to_string())));
        }
        let repeats = match failure.kind() {
            // Cancellations and immediate retries need no operator action.
            FailureKind::Cancelled | FailureKind::CommitUnknown => None,
            // All of a consumer's partitions share one limiter key, so an outage logs one line.
            FailureKind::Environment => self.limiter.should_log(consumer, Instant::now()),
            kind => self.should_log(consumer, &format!("{kind:?}")),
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

    pub fn stuck(&mut self, consumer: &str, position: &dyn Display, key: Option<&str>, cause: &str) {
        if let Some(repeats) = self.should_log(consumer, "is stuck") {
            error!(
                group = self.group.as_deref(), consumer, %position, key, repeats,
                "this message keeps hitting a database error and blocks later ones; look for a lock that its handler \
                 needs, or set `on_stuck = park`: {}", Escaped(cause)
            );
        }
    }

    /// Logs a job that has outlived its handler's `timeout`, which cannot interrupt a handler that blocks its thread.
    pub fn check_running(
        &mut self,
        handler: &Consumer<impl Store>,
        position: &dyn Display,
        first: &Message,
        messages: usize,
        elapsed: Duration,
    ) {
        let (consumer, options) = (handler.name(), handler.options());
        // After an external call, the executor waits for the database indefinitely.
        let is_overdue = options.lease.is_none() && elapsed > options.timeout * 2 + OVERDUE_MARGIN;
        if is_overdue && let Some(repeats) = self.should_log(consumer, "overdue") {
            error!(
                group = self.group.as_deref(), consumer, %position, key = handler.logged_key(first), messages, repeats,
                "the handler has been running for {} s despite its `timeout`, so it probably blocks its thread; move \
                 blocking code to `tokio::task::spawn_blocking`", elapsed.as_secs()
            );
        }
    }
}
