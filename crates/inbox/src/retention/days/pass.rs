use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt;
use sqlx::Pool;
use tokio::fs::{self, File};
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
use tokio::time::sleep;

use super::{Closed, Day, tables};
use crate::consumers::pruning::{self, SweepRecord};
use crate::db::{ConsumerId, Timed as _, acquire, within};
use crate::failure::{Condition, Failure, FailureKind};
use crate::keys::{self, ProcessedAt};
use crate::retention::pass::{SWEEP_INTERVAL, is_timed_out};
use crate::retention::sweep::BATCH_TIMEOUT;
use crate::retention::{Horizon, SweepLease, SweepReport, Window, days, horizon, results};
use crate::transaction::{HOUSEKEEPING, Transaction, TransactionStore};

/// How many daily tables to create in advance. A key's timestamp may be up to a day in the future.
const AHEAD: i32 = 3;

/// How many times to try pruning a busy table, `RETRY_DELAY` apart, before leaving it for the next sweep.
const MAX_ATTEMPTS: u32 = 5;
const RETRY_DELAY: Duration = Duration::from_millis(500);

/// The timeout for archiving one daily table.
const ARCHIVE_TIMEOUT: Duration = Duration::from_mins(30);

/// A sweep that drops a consumer's expired daily tables and creates upcoming ones.
///
/// A table expires only when all its keys were processed before the retention cutoff, so late deliveries get the full
/// retention. The sweep first empties the table, which waits only for lookups of its keys. It drops the table once no
/// transaction is inserting keys.
#[derive(Debug)]
pub struct DayPass<DB: TransactionStore> {
    pool: Pool<DB>,
    consumer: ConsumerId,
    name: Arc<str>,
    sweeper: Arc<str>,
    window: Window,
    horizon: Horizon,
    before: SweepRecord,
    interval: Duration,
    archive: Option<PathBuf>,
}

/// The outcome of pruning one daily table.
enum DayOutcome {
    /// This many keys were pruned.
    Pruned(u64),
    /// The table has unexpired keys.
    Kept,
    /// Another transaction is using the table.
    Busy,
    /// Another process took over the sweep lease.
    Lost,
}

impl<DB: TransactionStore> SweepLease<DB> {
    /// Like `begin`, for a consumer with daily tables.
    pub async fn begin_days(
        self,
        name: &str,
        window: Option<Window>,
        interval: Option<Duration>,
    ) -> Result<Option<DayPass<DB>>, Failure> {
        let Self { pool, consumer, sweeper, before, unread, .. } = self;
        let Some(window) = window.or_else(|| before.window.map(Window::recorded)) else { return Ok(None) };
        let horizon = horizon(&pool, consumer, window, unread).await?;
        let (name, interval) = (name.into(), interval.unwrap_or(SWEEP_INTERVAL));
        Ok(Some(DayPass { pool, consumer, name, sweeper, window, horizon, before, interval, archive: None }))
    }
}

impl<DB: TransactionStore> DayPass<DB> {
    /// Sets the directory in which tables are archived before they are pruned.
    #[must_use]
    pub fn archived_in(self, folder: Option<PathBuf>) -> Self {
        Self { archive: folder, ..self }
    }

    /// Returns the sweep's retention cutoff.
    #[must_use]
    pub fn horizon(&self) -> &Horizon {
        &self.horizon
    }

    /// Prunes expired tables and creates upcoming ones. Returns `None` if the sweep lease was lost.
    /// After an error, earlier deletions stay committed.
    pub async fn finish(self) -> Result<Option<SweepReport>, Failure> {
        // Create tables first, because storing new keys depends on them.
        let ahead = self.make_ahead().await?;
        let mut deleted = 0;
        for day in self.days().await? {
            if !self.horizon.is_open() || day >= Day::stamped(self.horizon.processed_at()) {
                break;
            }
            match self.prune(day).await? {
                DayOutcome::Pruned(keys) => deleted += keys,
                DayOutcome::Kept | DayOutcome::Busy => {}
                DayOutcome::Lost => return Ok(None),
            }
        }
        self.end(deleted, ahead).await
    }

    async fn days(&self) -> Result<Vec<Day>, Failure> {
        let mut connection = acquire(&self.pool).await?;
        tables::days::<DB>(&mut connection, self.consumer).timed::<DB>("listing daily tables").await
    }

    /// Creates the tables for today and the next `AHEAD` days. Returns the last day.
    async fn make_ahead(&self) -> Result<Day, Failure> {
        let now = {
            let mut connection = acquire(&self.pool).await?;
            keys::now::<DB>(&mut connection).await?
        };
        let (today, known) = (Day::stamped(now), self.days().await?);
        for day in (0..=AHEAD).map(|ahead| today.plus(ahead)).filter(|day| !known.contains(day)) {
            let mut transaction = Transaction::begin(&self.pool, HOUSEKEEPING).await?;
            days::make::<DB>(transaction.connection(), self.consumer, day).await?;
            transaction.commit().await?;
        }
        Ok(today.plus(AHEAD))
    }

    async fn prune(&self, day: Day) -> Result<DayOutcome, Failure> {
        for _ in 1..MAX_ATTEMPTS {
            match self.try_prune(day).await? {
                DayOutcome::Busy => sleep(RETRY_DELAY).await,
                outcome => return Ok(outcome),
            }
        }
        self.try_prune(day).await
    }

    async fn try_prune(&self, day: Day) -> Result<DayOutcome, Failure> {
        let limit = if self.archive.is_some() { ARCHIVE_TIMEOUT } else { BATCH_TIMEOUT };
        let mut transaction = Transaction::begin(&self.pool, limit).await?;
        let connection = transaction.connection();
        let record = pruning::lock_sweep::<DB>(connection, self.consumer).await?;
        let Some(mut record) = record.filter(|record| self.holds(record)) else {
            transaction.commit().await?;
            return Ok(DayOutcome::Lost);
        };
        let closed = within(
            DB::STATEMENT_TIMEOUT,
            tables::close_day::<DB>(connection, self.consumer, day, self.processed_at()),
        );
        let closed = match closed.await {
            Ok(closed) => closed,
            Err(error) => return busy(transaction, error).await,
        };
        let Some(Closed { keys, youngest }) = closed else {
            transaction.commit().await?;
            return Ok(DayOutcome::Kept);
        };
        if let Some(youngest) = youngest {
            if let Some(folder) = &self.archive {
                self.write_archive(connection, day, folder).await?;
            }
            record.forget(youngest);
            let now = keys::now::<DB>(connection).await?;
            record.hold(&self.sweeper, now);
            pruning::write_sweep::<DB>(connection, self.consumer, &record).await?;
            if let Err(error) =
                within(DB::STATEMENT_TIMEOUT, tables::empty_day::<DB>(connection, self.consumer, day)).await
            {
                return busy(transaction, error).await;
            }
        }
        transaction.commit().await?;
        self.drop_if_idle(day).await?;
        Ok(DayOutcome::Pruned(keys))
    }

    /// Drops an empty table, or leaves it for the next sweep if it is in use.
    async fn drop_if_idle(&self, day: Day) -> Result<(), Failure> {
        let mut transaction = Transaction::begin(&self.pool, BATCH_TIMEOUT).await?;
        let connection = transaction.connection();
        match within(DB::STATEMENT_TIMEOUT, tables::drop_day::<DB>(connection, self.consumer, day)).await {
            Ok(_) => transaction.commit().await,
            Err(error) => busy(transaction, error).await.map(drop),
        }
    }

    /// Atomically writes a closed day's keys to a CSV file.
    async fn write_archive(
        &self,
        connection: &mut DB::Connection,
        day: Day,
        folder: &Path,
    ) -> Result<(), Failure> {
        let path = folder.join(format!("{}-{day}.csv", self.name));
        let unfinished = path.with_extension("csv.part");
        let failed = |error: std::io::Error| {
            let text =
                format!("failed to archive keys to {}, so they were not pruned: {error}", path.display());
            Failure::new(FailureKind::Environment, text)
        };
        let mut file = File::create(&unfinished).await.map_err(failed)?;
        let mut lines = tables::read_day::<DB>(connection, self.consumer, day).await.map_err(reading)?;
        while let Some(line) = lines.next().await {
            file.write_all(&line.map_err(reading)?).await.map_err(failed)?;
        }
        file.sync_all().await.map_err(failed)?;
        let (mut path, mut number) = (path.clone(), 1);
        // Late keys can recreate a pruned table. Keep its earlier archive, and overwrite only an identical file.
        while fs::try_exists(&path).await.map_err(failed)?
            && !is_same(&path, &unfinished).await.map_err(failed)?
        {
            number += 1;
            path = folder.join(format!("{}-{day}-{number}.csv", self.name));
        }
        fs::rename(&unfinished, &path).await.map_err(failed)?;
        File::open(folder).await.map_err(failed)?.sync_all().await.map_err(failed)
    }

    /// Returns when the oldest key was processed. Assumes that no key is processed before its table's day, allowing for
    /// up to a day of clock skew.
    async fn oldest(&self) -> Result<Option<ProcessedAt>, Failure> {
        let mut oldest: Option<ProcessedAt> = None;
        for day in self.days().await? {
            if oldest.is_some_and(|oldest| day.plus(-1) > Day::stamped(oldest)) {
                break;
            }
            let mut connection = acquire(&self.pool).await?;
            let (_, of_day) =
                tables::count_day::<DB>(&mut connection, self.consumer, day, self.processed_at())
                    .timed_by(HOUSEKEEPING, "listing daily tables")
                    .await?;
            oldest = oldest.into_iter().chain(of_day).min();
        }
        Ok(oldest)
    }

    async fn end(self, deleted: u64, ahead: Day) -> Result<Option<SweepReport>, Failure> {
        let oldest = self.oldest().await?;
        let mut transaction = Transaction::begin(&self.pool, HOUSEKEEPING).await?;
        let connection = transaction.connection();
        let record = pruning::lock_sweep::<DB>(connection, self.consumer).await?;
        let Some(mut record) = record.filter(|record| self.holds(record)) else {
            transaction.commit().await?;
            return Ok(None);
        };
        let now = keys::now::<DB>(connection).await?;
        record.end(oldest, now, self.interval);
        pruning::write_sweep::<DB>(connection, self.consumer, &record).await?;
        transaction.commit().await?;
        results::prune(&self.pool, self.consumer, record.forgotten_before).await;
        Ok(Some(SweepReport {
            deleted,
            window: self.window,
            vanished: self.before.vanished(self.processed_at(), oldest),
            horizon: self.horizon,
            forgotten_before: record.forgotten_before,
            oldest,
            days_until: Some(ahead),
            at: now,
        }))
    }

    fn processed_at(&self) -> ProcessedAt {
        self.horizon.processed_at()
    }

    fn holds(&self, record: &SweepRecord) -> bool {
        record.sweeper.as_deref() == Some(&*self.sweeper)
    }
}

/// Counts the keys in daily tables that a sweep with the cutoff `horizon` would prune.
pub async fn count_days<DB: TransactionStore>(
    pool: &Pool<DB>,
    consumer: ConsumerId,
    horizon: ProcessedAt,
) -> Result<u64, Failure> {
    let mut connection = acquire(pool).await?;
    let days = tables::days::<DB>(&mut connection, consumer).timed::<DB>("listing daily tables").await?;
    let mut counted = 0;
    for day in days.into_iter().filter(|day| *day < Day::stamped(horizon)) {
        let (all, _) = tables::count_day::<DB>(&mut connection, consumer, day, ProcessedAt(i32::MAX))
            .timed_by(HOUSEKEEPING, "listing daily tables")
            .await?;
        let (old, _) = tables::count_day::<DB>(&mut connection, consumer, day, horizon)
            .timed_by(HOUSEKEEPING, "listing daily tables")
            .await?;
        counted += if old == all { all } else { 0 };
    }
    Ok(counted)
}

/// Rolls back and returns `Busy` after a statement timeout, lock timeout or deadlock. Propagates other errors.
async fn busy<DB: TransactionStore>(
    transaction: Transaction<DB>,
    error: sqlx::Error,
) -> Result<DayOutcome, Failure> {
    if is_timed_out(&error)
        || matches!(Condition::of(&error), Some(Condition::LockTimeout | Condition::Deadlock))
    {
        // If the rollback fails, the connection is closed, which also rolls back.
        let _lost = transaction.rollback().await;
        return Ok(DayOutcome::Busy);
    }
    Err(Failure::environment("pruning a daily table", error))
}

fn reading(error: sqlx::Error) -> Failure {
    Failure::environment("listing daily tables", error)
}

/// Whether two files have the same content.
async fn is_same(one: &Path, other: &Path) -> std::io::Result<bool> {
    let (mut one, mut other) =
        (BufReader::new(File::open(one).await?), BufReader::new(File::open(other).await?));
    loop {
        let (left, right) = (one.fill_buf().await?, other.fill_buf().await?);
        let length = left.len().min(right.len());
        if length == 0 || left[..length] != right[..length] {
            return Ok(left.is_empty() && right.is_empty());
        }
        one.consume(length);
        other.consume(length);
    }
}
