use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};

use sqlx::Pool;
use tokio::time::sleep;

use super::days::Day;
use super::lease::clock_skew;
use super::sweep::{BATCH_TIMEOUT, SweepStore};
use super::{Horizon, LeaseRefusal, Sweep, SweepThrottle, Window, horizon, results};
use crate::consumers::pruning::{self, CatchUpStatus, SweepRecord};
use crate::db::{ConsumerId, acquire};
use crate::failure::{Condition, Failure, FailureKind};
use crate::keys::{self, ProcessedAt};
use crate::transaction::{HOUSEKEEPING, Transaction, TransactionStore};
use handstamp_core::partition::{LogEnd, TrackedPartition};

/// The default interval between sweeps. A sweep scans the whole table, and an hour is under 5% of the shortest window.
pub(super) const SWEEP_INTERVAL: Duration = Duration::from_hours(1);

/// The exclusive right to sweep a consumer's keys.
///
/// The lease is a row instead of a session lock, because a pooler may run each transaction in a different session. Each
/// batch checks and renews it. It expires after two minutes without renewal.
#[derive(Debug)]
pub struct SweepLease<DB: TransactionStore> {
    pub(super) pool: Pool<DB>,
    pub(super) consumer: ConsumerId,
    pub(super) sweeper: Arc<str>,
    now: ProcessedAt,
    pub(super) before: SweepRecord,
    /// Partitions of subscribed topics that have no progress row yet.
    pub(super) unread: Vec<CatchUpStatus>,
}

/// A sweep that prunes one consumer's keys in batches, under a lease.
///
/// Each batch deletes keys and updates the sweep record in one transaction. A sweep can therefore be abandoned at any
/// point, and the next one prunes the rest.
#[derive(Debug)]
pub struct Pass<DB: SweepStore> {
    pool: Pool<DB>,
    consumer: ConsumerId,
    sweeper: Arc<str>,
    window: Window,
    horizon: Horizon,
    before: SweepRecord,
    interval: Duration,
    sweep: Sweep<DB>,
    deleted: u64,
}

/// The outcome of one batch.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Step {
    /// The batch committed, and the sweep continues.
    Committed,
    /// The batch exceeded `statement_timeout` and deleted nothing. A smaller batch may succeed.
    CutOff,
    /// Another process took over the sweep lease.
    Lost,
    /// The sweep is complete.
    Finished(SweepReport),
}

/// The result of a completed sweep.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SweepReport {
    /// How many keys it deleted.
    pub deleted: u64,
    /// The minimum key retention.
    pub window: Window,
    /// The retention cutoff that the sweep used.
    pub horizon: Horizon,
    /// The time before which this or an earlier sweep has pruned keys. `None` if no key has been pruned.
    pub forgotten_before: Option<ProcessedAt>,
    /// When the oldest remaining key was processed. May be wrong if rows moved during the sweep (`VACUUM FULL` or
    /// `CLUSTER`, or `VACUUM` on SQLite).
    pub oldest: Option<ProcessedAt>,
    /// The time of the previous sweep's oldest key, if something else deleted it before it expired.
    pub vanished: Option<ProcessedAt>,
    /// The last day that has a table, for `inbox = by_day`.
    pub days_until: Option<Day>,
    /// When it ended.
    pub at: ProcessedAt,
}

impl<DB: SweepStore> SweepLease<DB> {
    /// Tries to acquire the lease. `early` skips the checks that a sweep is enabled and due.
    ///
    /// # Errors
    /// Fails with `Environment` or `CommitUnknown` on a database error, or `Configuration` on excessive clock skew.
    pub async fn take(
        pool: &Pool<DB>,
        consumer: ConsumerId,
        sweeper: &Arc<str>,
        early: bool,
    ) -> Result<Result<Self, LeaseRefusal>, Failure> {
        let mut transaction = Transaction::begin(pool, HOUSEKEEPING).await?;
        let connection = transaction.connection();
        let record = pruning::try_lock_sweep::<DB>(connection, consumer).await?;
        let Some(before) = record else {
            transaction.commit().await?;
            return Ok(Err(LeaseRefusal::HeldElsewhere));
        };
        let now = keys::now::<DB>(connection).await?;
        if let Err(refusal) = before.decide(sweeper, now, early) {
            transaction.commit().await?;
            return Ok(Err(refusal));
        }
        if let Some(apart) = clock_skew(now, SystemTime::now()) {
            transaction.commit().await?;
            return Err(Failure::new(FailureKind::Configuration, apart));
        }
        let mut record = before.clone();
        record.hold(sweeper, now);
        pruning::write_sweep::<DB>(connection, consumer, &record).await?;
        transaction.commit().await?;
        let (pool, sweeper) = (pool.clone(), Arc::clone(sweeper));
        Ok(Ok(Self { pool, consumer, sweeper, now, before, unread: Vec::new() }))
    }

    /// Returns the partitions whose end offsets `mark` needs.
    pub async fn partitions(&self) -> Result<Vec<TrackedPartition>, Failure> {
        let mut connection = acquire(&self.pool).await?;
        let statuses = pruning::catch_up_status::<DB>(&mut connection, self.consumer).await?;
        Ok(statuses.into_iter().map(|status| status.partition).collect())
    }

    /// Records end offsets. Fetch them after acquiring the lease, so that they cover every record published before it.
    pub async fn mark(&self, ends: &[LogEnd]) -> Result<(), Failure> {
        let mut transaction = Transaction::begin(&self.pool, HOUSEKEEPING).await?;
        let connection = transaction.connection();
        // Resolve the previous sweep's marks first, because a pending mark is not overwritten.
        pruning::reach_marks::<DB>(connection, self.consumer).await?;
        pruning::mark::<DB>(connection, self.consumer, self.now, ends).await?;
        pruning::reach_marks::<DB>(connection, self.consumer).await?;
        transaction.commit().await
    }

    /// Registers subscribed partitions that have no progress row. Their backlog is unknown, so they prevent pruning.
    pub fn add_unread(&mut self, unread: impl IntoIterator<Item = TrackedPartition>) {
        let status = |partition| CatchUpStatus { partition, caught_up_at: None, behind_since: None };
        self.unread.extend(unread.into_iter().map(status));
    }

    /// Computes the current retention cutoff for `window`.
    pub async fn horizon(&self, window: Window) -> Result<Horizon, Failure> {
        horizon(&self.pool, self.consumer, window, self.unread.clone()).await
    }

    /// Starts the sweep. `window` overrides the recorded retention, and `interval` overrides the hour until the next
    /// sweep. Returns `None` if there is no window.
    pub async fn begin(
        self,
        window: Option<Window>,
        interval: Option<Duration>,
    ) -> Result<Option<Pass<DB>>, Failure> {
        let Self { pool, consumer, sweeper, before, unread, .. } = self;
        let Some(window) = window.or_else(|| before.window.map(Window::recorded)) else { return Ok(None) };
        let horizon = horizon(&pool, consumer, window, unread).await?;
        let sweep = Sweep::new(&pool, consumer, horizon.processed_at());
        let interval = interval.unwrap_or(SWEEP_INTERVAL);
        Ok(Some(Pass { pool, consumer, sweeper, window, horizon, before, interval, sweep, deleted: 0 }))
    }
}

impl<DB: SweepStore> Pass<DB> {
    /// Returns the sweep's retention cutoff.
    #[must_use]
    pub fn horizon(&self) -> &Horizon {
        &self.horizon
    }

    /// Deletes the next batch of expired keys.
    /// After an error, the next call retries the same batch.
    pub async fn next_batch(&mut self, throttle: SweepThrottle) -> Result<Step, Failure> {
        let mut transaction = Transaction::begin(&self.pool, BATCH_TIMEOUT).await?;
        let connection = transaction.connection();
        // Wait for the row lock: another process holds it briefly when it checks the lease.
        let record = pruning::lock_sweep::<DB>(connection, self.consumer).await?;
        let ours = |record: &SweepRecord| record.sweeper.as_deref() == Some(&*self.sweeper);
        let Some(mut record) = record.filter(ours) else {
            transaction.commit().await?;
            return Ok(Step::Lost);
        };
        let swept = match self.sweep.walk(connection, throttle).await {
            Ok(swept) => swept,
            Err(error) if is_timed_out(&error) => {
                // If the rollback fails, the connection is closed, which also rolls back.
                let _lost = transaction.rollback().await;
                return Ok(Step::CutOff);
            }
            Err(error) => return Err(Failure::environment("sweeping the inbox", error)),
        };
        if let Some(youngest) = swept.youngest {
            record.forget(youngest);
        }
        let now = keys::now::<DB>(connection).await?;
        let over = swept.ended && swept.deleted == 0;
        let oldest = self.sweep.oldest_with(&swept);
        if over {
            record.end(oldest, now, self.interval);
        } else {
            record.hold(&self.sweeper, now);
        }
        pruning::write_sweep::<DB>(connection, self.consumer, &record).await?;
        transaction.commit().await?;
        self.deleted += swept.deleted;
        self.sweep.advance(&swept);
        Ok(if over { Step::Finished(self.report(&record, now)) } else { Step::Committed })
    }

    /// Runs the sweep to completion with an adaptive batch size. Returns `None` if the lease was lost. With `paced`, it
    /// pauses between batches for about 90% of the time.
    /// After an error, earlier deletions stay committed.
    pub async fn finish(mut self, paced: bool) -> Result<Option<SweepReport>, Failure> {
        let mut throttle = SweepThrottle::default();
        loop {
            let began = Instant::now();
            match self.next_batch(throttle).await? {
                Step::Committed => {
                    let pause = throttle.done(began.elapsed());
                    if paced {
                        sleep(pause).await;
                    }
                }
                Step::CutOff if throttle.cut_off() => {
                    if paced {
                        sleep(throttle.pause(began.elapsed())).await;
                    }
                }
                Step::CutOff => {
                    let text = "even the smallest delete timed out; raise the role's statement_timeout, or \
                         find the session that locks old inbox rows";
                    return Err(Failure::new(FailureKind::Environment, text));
                }
                Step::Lost => return Ok(None),
                Step::Finished(report) => {
                    results::prune(&self.pool, self.consumer, report.forgotten_before).await;
                    return Ok(Some(report));
                }
            }
        }
    }

    /// Releases the sweep lease so that another process can take over.
    /// After an error, the lease expires after two minutes.
    pub async fn release_lease(pool: &Pool<DB>, consumer: ConsumerId, sweeper: &str) -> Result<(), Failure> {
        let mut transaction = Transaction::begin(pool, HOUSEKEEPING).await?;
        let connection = transaction.connection();
        let record = pruning::lock_sweep::<DB>(connection, consumer).await?;
        if let Some(mut record) = record.filter(|record| record.sweeper.as_deref() == Some(sweeper)) {
            record.release();
            pruning::write_sweep::<DB>(connection, consumer, &record).await?;
        }
        transaction.commit().await
    }

    fn report(&self, record: &SweepRecord, at: ProcessedAt) -> SweepReport {
        SweepReport {
            deleted: self.deleted,
            window: self.window,
            horizon: self.horizon.clone(),
            forgotten_before: record.forgotten_before,
            oldest: record.oldest,
            vanished: self.before.vanished(self.horizon.processed_at(), record.oldest),
            days_until: None,
            at,
        }
    }
}

/// Whether the server ended the statement because it took too long.
pub(super) fn is_timed_out(error: &sqlx::Error) -> bool {
    Condition::of(error) == Some(Condition::Cancelled)
}
