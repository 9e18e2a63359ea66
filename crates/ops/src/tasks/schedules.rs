//! Declares and fires the schedules of this worker's consumers.
//!
//! No other worker fires them, so the periods of a consumer that is down do not pile up as jobs.

use std::time::{Duration, Instant};

use metrics::Counter;
use sqlx::Pool;
use tracing::warn;

use super::poller::{KnownWork, WorkKind};
use super::timers::PAUSE;
use super::{ConsumerScope, MaintenanceTask};
use crate::limiter::Limiter;
use crate::names;
use handstamp_core::error::BoxError;
use handstamp_core::escape::Escaped;
use handstamp_flow::poll::DueCursor;
use handstamp_inbox::api::Store;
use handstamp_inbox::failure::Failure;
use handstamp_inbox::timers::clock;
use handstamp_inbox::timers::declarations::{self, Declaration};
use handstamp_inbox::timers::schedules::{self, Unreadable};

/// The delay after a check against the clock has failed.
const CLOCK_RETRY: Duration = Duration::from_mins(1);

pub struct ScheduleTask<DB: Store> {
    pool: Pool<DB>,
    known: KnownWork,
    /// The longest time between two declarations.
    interval: Duration,
    declarations: Vec<Declaration>,
    consumers: Vec<ConsumerSchedules>,
    clock_origin: Instant,
    next_clock_check: Instant,
    seen_ahead: clock::SeenAhead,
    fired: Counter,
}

struct ConsumerSchedules {
    cursor: DueCursor,
    unreadable: Unreadable,
    log: Limiter,
}

impl<DB: Store> ScheduleTask<DB> {
    pub fn new(pool: &Pool<DB>, known: &KnownWork, scopes: &[ConsumerScope], interval: Duration) -> Self {
        let consumer = |_: &ConsumerScope| ConsumerSchedules {
            cursor: DueCursor::default(),
            unreadable: Unreadable::new(),
            log: Limiter::default(),
        };
        let declaration =
            |scope: &ConsumerScope| Declaration::new(scope.id, scope.name, scope.options.schedule);
        Self {
            pool: pool.clone(),
            known: known.clone(),
            interval,
            declarations: scopes.iter().map(declaration).collect(),
            consumers: scopes.iter().map(consumer).collect(),
            clock_origin: Instant::now(),
            next_clock_check: Instant::now(),
            seen_ahead: clock::SeenAhead::new(),
            fired: names::TIMERS_FIRED.counter(&[]),
        }
    }

    /// Fires a batch for one consumer. Returns whether more may be due.
    async fn fire(&mut self, index: usize) -> Result<bool, Failure> {
        let Declaration { id, name: consumer, schedule, .. } = self.declarations[index];
        let ConsumerSchedules { cursor, unreadable, log } = &mut self.consumers[index];
        let started = self.clock_origin.elapsed().into();
        let from = cursor.start(started);
        let fired = schedules::fire(&self.pool, id, from, schedule.is_some(), unreadable).await?;
        if from == 0 {
            cursor.back_off(started, self.known.recent().backoff);
        }
        fired.oldest.inspect(|oldest| cursor.reached(*oldest));
        if fired.jobs > 0 {
            self.known.hint(WorkKind::Due, consumer);
        }
        self.fired.increment(fired.jobs as u64);
        if let Some(error) = unreadable.values().next()
            && log.should_log("unreadable", Instant::now()).is_some()
        {
            warn!(consumer, "this worker cannot fire a repeating timer: {}", Escaped(error));
        }
        Ok(fired.has_more)
    }
}

impl<DB: Store> MaintenanceTask for ScheduleTask<DB> {
    const ACTIVITY: &'static str = "firing schedules";

    async fn pass(&mut self) -> Result<Duration, BoxError> {
        let went_back = declarations::declare(&self.pool, &mut self.declarations, self.interval).await?;
        if went_back || self.next_clock_check <= Instant::now() {
            self.next_clock_check = Instant::now() + CLOCK_RETRY;
            let delay = clock::recover(&self.pool, &self.declarations, &mut self.seen_ahead).await?;
            self.next_clock_check = Instant::now() + delay;
        }
        let mut has_more = false;
        for index in 0..self.declarations.len() {
            let own = &self.declarations[index];
            if self.known.has(WorkKind::Schedules, Some(own.name)) {
                has_more |= self.fire(index).await?;
            }
        }
        Ok(if has_more && DB::WRITERS > 1 { Duration::ZERO } else { PAUSE })
    }

    async fn wait(&mut self, delay: Duration) {
        let is_active = self.declarations.iter().any(Declaration::is_active);
        let due = async {
            tokio::time::sleep(delay).await;
            let limit = if is_active {
                self.interval
            } else {
                self.next_clock_check.saturating_duration_since(Instant::now())
            };
            let _elapsed = tokio::time::timeout(limit, self.known.until(WorkKind::Schedules, None)).await;
        };
        // A schedule that is behind fires as soon as its run has ended.
        let is_behind = self.known.has(WorkKind::Schedules, None);
        tokio::select! {
            () = due => {}
            () = self.known.until_hinted(WorkKind::Schedules, ""), if is_behind => {}
        }
    }
}
