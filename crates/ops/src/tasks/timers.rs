//! Fires the database's due timers, whichever worker handles or sends them afterwards.

use std::time::{Duration, Instant};

use metrics::{Counter, Gauge};
use sqlx::Pool;
use tracing::warn;

use super::MaintenanceTask;
use super::poller::{KnownWork, WorkKind};
use crate::health::{Health, Warning};
use crate::limiter::Limiter;
use crate::names;
use handstamp_core::error::BoxError;
use handstamp_flow::poll::DueCursor;
use handstamp_inbox::api::Store;
use handstamp_inbox::timers;
use handstamp_inbox::timers::admin::OVERDUE_MS;
use handstamp_inbox::timers::{DueTimers, schedules};
use handstamp_inbox::transaction::SharedPool;

/// Lets the next timers gather. It is also SQLite's longest sleep between a waiting writer's attempts.
pub(super) const PAUSE: Duration = Duration::from_millis(100);
const SCHEDULE_CHECK: Duration = Duration::from_mins(1);

pub struct TimerTask<DB: Store> {
    pool: Pool<DB>,
    known: KnownWork,
    cursor: DueCursor,
    clock_origin: Instant,
    /// Whether the last full scan found no due timer.
    is_idle: bool,
    /// When the schedules were last checked, and their delay then.
    schedules: (Instant, u64),
    fired: Counter,
    overdue: Gauge,
    health: Health,
    log: Limiter,
}

impl<DB: Store> TimerTask<DB> {
    pub fn new(pool: &Pool<DB>, known: &KnownWork, health: &Health) -> Self {
        Self {
            pool: pool.clone(),
            known: known.clone(),
            cursor: DueCursor::default(),
            clock_origin: Instant::now(),
            is_idle: false,
            // This worker is about to fire those that were missed while it was down.
            schedules: (Instant::now(), 0),
            fired: names::TIMERS_FIRED.counter(&[]),
            overdue: names::TIMERS_OVERDUE.gauge(&[]),
            health: health.clone(),
            log: Limiter::default(),
        }
    }

    /// Returns how long a schedule has been overdue. No worker that could fire it may be running to say so.
    async fn schedule_delay(&mut self) -> Result<u64, BoxError> {
        if self.schedules.0.elapsed() >= SCHEDULE_CHECK {
            let overdue = schedules::overdue(&self.pool).await?;
            let longest = overdue.iter().map(|(_, delay_ms)| delay_ms.unsigned_abs()).max();
            self.schedules = (Instant::now(), longest.unwrap_or(0));
        }
        Ok(self.schedules.1)
    }

    fn report_delay(&mut self, delay_ms: u64) {
        self.overdue.set(Duration::from_millis(delay_ms));
        let is_overdue = delay_ms >= OVERDUE_MS.unsigned_abs();
        let warning = Warning::TimersOverdue { seconds: delay_ms / 1000 };
        if is_overdue && self.log.should_log("overdue", Instant::now()).is_some() {
            warn!("{warning}");
        }
        self.health.update(|health| health.overdue_timers = is_overdue.then_some(warning));
    }
}

impl<DB: Store> MaintenanceTask for TimerTask<DB> {
    const ACTIVITY: &'static str = "firing timers";

    async fn pass(&mut self) -> Result<Duration, BoxError> {
        let started = self.clock_origin.elapsed().into();
        let from = self.cursor.start(started);
        let DueTimers { now, oldest } = timers::oldest_due(&self.pool, from).await?;
        if from == 0 {
            self.cursor.back_off(started, self.known.recent().backoff);
            self.is_idle = oldest.is_none();
            let schedules = self.schedule_delay().await?;
            self.report_delay(now.abs_diff(oldest.unwrap_or(now)).max(schedules));
        }
        let fired = match oldest {
            Some(oldest) => SharedPool::of(&self.pool).scope(timers::fire(&self.pool, oldest)).await?,
            None => Vec::new(),
        };
        self.fired.increment(fired.len() as u64);
        // A batch may have newer timers than some that it left.
        let reached = oldest.unwrap_or(now);
        self.cursor.reached(reached);
        let is_behind = !fired.is_empty() && Duration::from_millis(now.abs_diff(reached)) > 2 * PAUSE;
        Ok(if is_behind && DB::WRITERS > 1 { Duration::ZERO } else { PAUSE })
    }

    async fn wait(&mut self, delay: Duration) {
        tokio::time::sleep(delay).await;
        if self.is_idle {
            let _overdue =
                tokio::time::timeout(SCHEDULE_CHECK, self.known.until(WorkKind::Timers, None)).await;
        }
    }
}
