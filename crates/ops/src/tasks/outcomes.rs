//! Checks for each consumer that its calls succeed and that its messages in the database finish.

use std::sync::Arc;
use std::time::Duration;

use metrics::{Gauge, Label};
use sqlx::Pool;
use tokio::sync::watch;

use super::pauses::{Paused, Pauses};
use super::poller::{KnownWork, WorkKind};
use super::{ConsumerScope, MaintenanceTask};
use crate::health::{Health, Problem, Warning};
use crate::report::{DirectCalls, ProblemGauge, Reporters, now};
use crate::{Intervals, names};
use handstamp_core::error::BoxError;
use handstamp_flow::health::{BacklogFault, BacklogHealth, BacklogSample, count_interval, is_long_gap};
use handstamp_flow::{Millis, RateLimit};
use handstamp_inbox::api::Store;
use handstamp_inbox::db::ConsumerId;
use handstamp_inbox::failure::Failure;
use handstamp_inbox::status::heartbeats;
use handstamp_inbox::waiting::backlog;

/// Publishes the problems of a worker's consumers, and of the webhooks and `apply` calls in its process and database.
pub struct OutcomeMonitor<DB: Store> {
    pool: Pool<DB>,
    known: KnownWork,
    health: Health,
    reporters: Reporters,
    direct: Arc<DirectCalls>,
    paused: watch::Receiver<Paused>,
    intervals: Intervals,
    consumers: Vec<ConsumerWatch>,
}

struct ConsumerWatch {
    id: ConsumerId,
    name: &'static str,
    backlog: BacklogHealth,
    problem: Option<Problem>,
    /// Whether the problem ends readiness. It always raises the alert.
    ends_readiness: bool,
    has_long_gap: bool,
    blocker: Option<i64>,
    sampled_at: Millis,
    /// How many rows the last sample had.
    rows: u64,
    unfinished: ProblemGauge,
    awaiting_broker: ProblemGauge,
    waiting: Gauge,
    age: Gauge,
    gap_age: Gauge,
}

impl<DB: Store> OutcomeMonitor<DB> {
    pub fn new(
        pool: &Pool<DB>,
        known: &KnownWork,
        scopes: &[ConsumerScope],
        health: &Health,
        reporters: &Reporters,
        pauses: &Pauses,
        intervals: Intervals,
    ) -> Self {
        Self {
            pool: pool.clone(),
            known: known.clone(),
            health: health.clone(),
            reporters: reporters.clone(),
            direct: DirectCalls::to(pool),
            paused: pauses.subscribe(),
            intervals,
            consumers: scopes.iter().map(|scope| ConsumerWatch::new(scope, intervals.retrying)).collect(),
        }
    }

    async fn sample(&mut self) -> Result<(), Failure> {
        let reporters = self.reporters.active();
        for consumer in &mut self.consumers {
            let mut ran_at = None;
            for reporter in reporters.iter().filter(|reporter| reporter.consumer() == consumer.name) {
                reporter.check_recovery(&self.pool, consumer.id, self.intervals.retrying).await?;
                ran_at = ran_at.max(reporter.waiting_ran_at());
            }
            let is_paused = self.paused.borrow().contains_key(consumer.name);
            let is_sample_due = consumer.sampled_at
                + consumer.backoff(self.intervals.inspect).max(self.known.recent().backoff)
                <= now();
            let sample = match (self.known.has(WorkKind::Waiting, Some(consumer.name)), is_sample_due) {
                (false, _) => backlog::WaitingMessages::default(),
                (true, true) => backlog::sample(&self.pool, consumer.id).await?,
                (true, false) => continue,
            };
            consumer.evaluate(&self.pool, sample, ran_at, is_paused).await?;
        }
        Ok(())
    }

    fn publish(&mut self) {
        let patience = self.intervals.retrying;
        let mut problems = self.direct.evaluate(patience);
        problems.extend(self.reporters.active().iter().flat_map(|reporter| reporter.evaluate(patience)));
        let mut warnings = Vec::new();
        let report = self.health.report();
        let awaiting =
            report.problems.iter().find(|problem| matches!(problem, Problem::AwaitingBroker { .. }));
        for consumer in &mut self.consumers {
            consumer.awaiting_broker.set(awaiting);
            consumer.unfinished.set(consumer.problem.as_ref());
            problems.extend(consumer.problem.clone().filter(|_| consumer.ends_readiness));
            warnings
                .extend(consumer.has_long_gap.then_some(Warning::SequenceGap { consumer: consumer.name }));
            warnings
                .extend(consumer.blocker.map(|letter| Warning::Blocked { consumer: consumer.name, letter }));
        }
        self.health.update(|health| health.outcomes_evaluated(problems, warnings));
    }
}

impl<DB: Store> MaintenanceTask for OutcomeMonitor<DB> {
    const ACTIVITY: &'static str = "checking whether waiting messages finish";

    async fn pass(&mut self) -> Result<Duration, BoxError> {
        let sampled = self.sample().await;
        self.publish();
        Ok(sampled.map(|()| self.intervals.inspect)?)
    }
}

impl ConsumerWatch {
    fn new(&ConsumerScope { id, name, options, .. }: &ConsumerScope, patience: Duration) -> Self {
        let labels = [Label::new("consumer", name)];
        // Due work may wait that long for the permits of the rate limits.
        let limits = options.rate_limit.into_iter().chain(options.per_tenant.rate_limit);
        let patience = patience + Duration::from_micros(limits.map(RateLimit::gap_micros).sum());
        // It may also all belong to a tenant that the park limit has slowed.
        let patience =
            patience + options.tenant.map_or_default(|_| Duration::from(handstamp_flow::SLOWDOWN_GAP));
        Self {
            id,
            name,
            backlog: BacklogHealth::new(patience.into(), options.timeout.into()),
            problem: None,
            ends_readiness: false,
            has_long_gap: false,
            blocker: None,
            sampled_at: Millis(0),
            rows: 0,
            unfinished: ProblemGauge::new(name, "database", "backlog"),
            awaiting_broker: ProblemGauge::new(name, "", "awaiting_broker"),
            waiting: names::WAITING_MESSAGES.gauge(&labels),
            age: names::WAITING_AGE.gauge(&labels),
            gap_age: names::GAP_AGE.gauge(&labels),
        }
    }

    /// Returns how long the next sample can wait. The monitor's own interval counts towards it.
    fn backoff(&self, interval: Duration) -> Millis {
        if self.problem.is_some() || self.backlog.is_in_doubt(self.sampled_at) {
            return Millis(0);
        }
        Millis(count_interval(interval.into(), self.rows).0 - Millis::from(interval).0)
    }

    async fn evaluate<DB: Store>(
        &mut self,
        pool: &Pool<DB>,
        sample: backlog::WaitingMessages,
        ran_at: Option<Millis>,
        is_paused: bool,
    ) -> Result<(), Failure> {
        let seconds = |age: Option<i64>| age.and_then(|age| u32::try_from(age).ok()).unwrap_or(0);
        self.waiting.set(u32::try_from(sample.backlog.waiting).unwrap_or(u32::MAX));
        self.age.set(seconds(sample.age));
        self.gap_age.set(seconds(sample.gap_age));
        self.has_long_gap = sample.gap_age.is_some_and(is_long_gap);
        self.blocker = sample.blocker;

        // Nothing is due during a pause.
        let backlog = if is_paused { BacklogSample::default() } else { sample.backlog };
        let idle = if backlog.obstructed_within.is_some() {
            heartbeats::last_applied(pool, self.id).await?
        } else {
            None
        };
        (self.sampled_at, self.rows) = (now(), sample.backlog.waiting);
        let fault =
            self.backlog.sampled(self.sampled_at, backlog, ran_at, idle.map(|idle| idle.map(Millis::from)));
        // An unready service would lose the jobs and webhooks whose success makes it ready again.
        self.ends_readiness = fault != Some(BacklogFault::Obstructed) || sample.is_broker_obstructed;
        self.problem = fault.map(|fault| Problem::Backlog {
            consumer: self.name,
            reason: match fault {
                BacklogFault::Stalled => "messages are due, but none finishes; look for a call that hangs",
                BacklogFault::Obstructed if sample.is_keyless_obstructed => {
                    "messages without a key wait behind a failed one, because their source keeps them in order; give them \
                     message keys or set `order = none`, and see `handstamp dlq list`"
                }
                BacklogFault::Obstructed => {
                    "new messages only queue up behind failed ones, or postponed ones; see `handstamp dlq list`"
                }
                BacklogFault::Outpaced => {
                    "blocked message keys receive messages faster than the handler applies them"
                }
            }
            .to_owned(),
        });
        Ok(())
    }
}
