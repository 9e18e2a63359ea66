//! Turns the outcomes of calls and acknowledgements into problems. [`handstamp_flow::health`] makes the decisions.

use std::fmt::Display;
use std::hash::{BuildHasher as _, BuildHasherDefault, DefaultHasher};
use std::sync::{Arc, LazyLock};
use std::time::{Duration, Instant};

use metrics::{Gauge, Label};
use sqlx::Pool;
use tracing::{error, info};

use super::{BatchInfo, BatchReporter, lock};
use crate::health::Problem;
use crate::names;
use handstamp_core::escape::Escaped;
use handstamp_flow::Millis;
use handstamp_flow::health::{AckHealth, CallHealth};
use handstamp_inbox::api::Store;
use handstamp_inbox::apply::{BatchDone, BatchFailure, Disposition};
use handstamp_inbox::db::ConsumerId;
use handstamp_inbox::failure::{Failure, FailureKind, Reason};
use handstamp_inbox::status::heartbeats;
use handstamp_inbox::waiting::backlog;

/// The reasons of messages that wait without having failed.
const WAITING: [Reason; 3] = [Reason::Stored, Reason::Blocked, Reason::Early];

/// Returns the time on the clock that all health decisions share.
pub(crate) fn now() -> Millis {
    static ORIGIN: LazyLock<Instant> = LazyLock::new(Instant::now);
    ORIGIN.elapsed().into()
}

/// Returns between which times any process last applied a message of this consumer.
async fn last_applied<DB: Store>(
    pool: &Pool<DB>,
    consumer: ConsumerId,
) -> Result<Option<[Millis; 2]>, Failure> {
    let ages = heartbeats::last_applied(pool, consumer).await?;
    Ok(ages.map(|ages| ages.map(|age| Duration::from(now()).saturating_sub(age).into())))
}

/// Publishes one kind of problem to the metrics, and logs when it begins and ends.
pub(crate) struct ProblemGauge {
    consumer: &'static str,
    kind: &'static str,
    gauge: Gauge,
    is_set: bool,
}

impl ProblemGauge {
    pub(crate) fn new(consumer: &'static str, source: &str, kind: &'static str) -> Self {
        let labels = [
            Label::new("consumer", consumer),
            Label::new("topic", source.to_owned()),
            Label::new("problem", kind),
        ];
        Self { consumer, kind, gauge: names::UNHEALTHY.gauge(&labels), is_set: false }
    }

    pub(crate) fn set(&mut self, problem: Option<&Problem>) {
        match (std::mem::replace(&mut self.is_set, problem.is_some()), problem) {
            (false, Some(problem)) => error!(consumer = self.consumer, problem = self.kind, "{problem}"),
            (true, None) => info!(consumer = self.consumer, problem = self.kind, "the problem has ended"),
            (true, Some(_)) => {}
            (false, None) => return,
        }
        self.gauge.set(u8::from(self.is_set));
    }
}

impl Drop for ProblemGauge {
    fn drop(&mut self) {
        if self.is_set {
            self.gauge.set(0);
        }
    }
}

/// The recent outcomes of one consumer on one source.
pub(super) struct Outcomes {
    calls: CallHealth,
    call_error: String,
    /// The row of the message that failed last, if it has one.
    letter: Option<i64>,
    /// When the last call failed, if the cause was outside the handler.
    interrupted_at: Option<Millis>,
    acks: AckHealth,
    ack_error: String,
    /// When a call for a waiting message last ended.
    waiting_ran_at: Option<Millis>,
    failing: ProblemGauge,
    unacknowledged: ProblemGauge,
}

impl Outcomes {
    pub(super) fn new(consumer: &'static str, source: &str) -> Self {
        Self {
            calls: CallHealth::default(),
            call_error: String::new(),
            letter: None,
            interrupted_at: None,
            acks: AckHealth::default(),
            ack_error: String::new(),
            waiting_ran_at: None,
            failing: ProblemGauge::new(consumer, source, "failing"),
            unacknowledged: ProblemGauge::new(consumer, source, "unacknowledged"),
        }
    }

    pub(super) fn done(&mut self, batch: BatchInfo<'_>, done: &BatchDone) {
        if !batch.letters.is_empty() {
            self.waiting_ran_at = Some(now());
        }
        let mut parked = done.parked.iter();
        for (disposition, key) in done.dispositions.iter().zip(&done.keys) {
            if matches!(disposition, Disposition::Applied | Disposition::Stored) {
                self.calls.succeeded();
            } else if *disposition == Disposition::Parked
                && let Some(parked) = parked.next().filter(|parked| !WAITING.contains(&parked.reason))
                && let Some(letter) = parked.letter
            {
                let message = key.as_ref().map_or_else(|| letter.to_string(), |key| Escaped(key).to_string());
                self.message_failed(&message, Some(letter), &parked.error);
            }
        }
    }

    pub(super) fn failed(&mut self, batch: BatchInfo<'_>, failed: &BatchFailure, is_direct: bool) {
        let BatchFailure { at, failure, .. } = failed;
        let letter = batch.letters.get(*at);
        let counts = match failure.kind() {
            FailureKind::Cancelled => is_direct && failure.is_registry_outage(),
            // A worker reports the database's failures as such.
            _ => is_direct || failure.reason().is_some(),
        };
        if !counts {
            return;
        }
        if let Some(letter) = letter {
            self.waiting_ran_at = Some(now());
            // A dead letter is expected to fail again.
            if !WAITING.iter().any(|reason| reason.as_str() == letter.reason) {
                return;
            }
        }
        let message = failure.key().map_or_else(|| (batch.position)(*at), str::to_owned);
        self.message_failed(&message, letter.map(|letter| letter.id), failure);
        self.interrupted_at = failure.reason().is_none().then(now);
    }

    fn message_failed(&mut self, message: &str, letter: Option<i64>, error: &dyn Display) {
        self.interrupted_at = None;
        if self.calls.failed(now(), BuildHasherDefault::<DefaultHasher>::new().hash_one(message)) {
            self.call_error = error.to_string();
            self.letter = letter;
        }
    }
}

impl BatchReporter {
    /// Reports that the broker accepted at least one acknowledgement of a request.
    pub fn acknowledged(&self) {
        lock(&self.outcomes).acks.succeeded();
    }

    pub fn acknowledgement_failed(&self, error: &dyn Display) {
        let mut outcomes = lock(&self.outcomes);
        outcomes.acks.failed(now());
        outcomes.ack_error = error.to_string();
    }

    pub(crate) fn waiting_ran_at(&self) -> Option<Millis> {
        lock(&self.outcomes).waiting_ran_at
    }

    pub(super) fn is_suspect(&self) -> bool {
        lock(&self.outcomes).calls.is_suspect(now())
    }

    /// Ends a run of failures if the database shows that a retry, another process or an operator has resolved it.
    pub(crate) async fn check_recovery<DB: Store>(
        &self,
        pool: &Pool<DB>,
        consumer: ConsumerId,
        patience: Duration,
    ) -> Result<(), Failure> {
        if !self.is_suspect() {
            return Ok(());
        }
        let letter = lock(&self.outcomes).letter;
        if let Some(letter) = letter
            && !backlog::is_open(pool, letter).await?
        {
            lock(&self.outcomes).calls.succeeded();
        } else if let Some([earliest, latest]) = last_applied(pool, consumer).await? {
            lock(&self.outcomes).calls.applied_between(earliest, latest, now(), patience.into());
        }
        // The database has just answered, so a short outage must not outlast itself for lack of calls.
        let mut outcomes = lock(&self.outcomes);
        let short = Millis::from(patience / 2);
        if outcomes
            .interrupted_at
            .is_some_and(|at| at + short <= now() && !outcomes.calls.is_failing(at, short))
        {
            outcomes.calls.succeeded();
        }
        Ok(())
    }

    /// Returns the current problems, and publishes them to the metrics and the log.
    pub(crate) fn evaluate(&self, patience: Duration) -> Vec<Problem> {
        let consumer = self.consumer();
        let source = self.source.name();
        let mut outcomes = lock(&self.outcomes);
        let failing = outcomes.calls.is_failing(now(), patience.into()).then(|| Problem::Failing {
            consumer,
            source: Arc::clone(&source),
            error: outcomes.call_error.clone(),
        });
        let unacknowledged = outcomes
            .acks
            .is_failing(now(), patience.into())
            .then(|| Problem::Unacknowledged { consumer, source, error: outcomes.ack_error.clone() });
        outcomes.failing.set(failing.as_ref());
        outcomes.unacknowledged.set(unacknowledged.as_ref());
        failing.into_iter().chain(unacknowledged).collect()
    }
}
