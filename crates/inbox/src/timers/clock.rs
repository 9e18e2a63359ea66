//! Brings back the schedules that a wrong clock has left in the future.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use sqlx::Pool;
use tracing::warn;

use super::declarations::Declaration;
use super::write;
use crate::db::{Fragments, SqlxSession, Timed as _, acquire, expand, sql};
use crate::failure::Failure;
use crate::transaction::{HOUSEKEEPING, Transaction, TransactionStore};
use handstamp_schedule::Schedule;

const STEP: &str = "checking schedules against the clock";
/// A fixed time that has run is skipped when daylight saving repeats it, at most this much later.
const REPEATED_MS: i64 = 3 * 3_600_000;

/// The longest that a schedule must be seen ahead, and the longest time between two checks.
const PATIENCE: Duration = Duration::from_hours(1);

/// Moves timers to `$4` or less than `$6` after it. The first 14 characters of a period's id are its time.
const MOVE: &str = "
    UPDATE handstamp.timers SET next_ms = {moved}, local_ms = $5, event_id = {id_time} || substr(event_id, 15)
    WHERE consumer = $1 AND due_ms = {repeats} AND schedule = $2 AND next_ms > $3 AND ahead_ms = 0";
const MOVED: Fragments = &[("moved", "($4 + (next_ms - $4) % $6)")];

/// Since when each consumer's schedules have been seen ahead of the clock.
pub type SeenAhead = BTreeMap<(i16, String), Instant>;

/// Moves these consumers' repeating timers to the next period by the database's clock, if they are over a period beyond it. Returns
/// when to check again.
///
/// The clock may instead be behind for a moment, so a timer first waits for a period. A handler that takes `Period` may have run the periods
/// in between, so its timers only get a warning.
pub async fn recover<DB: TransactionStore>(
    pool: &Pool<DB>,
    consumers: &[Declaration],
    seen: &mut SeenAhead,
) -> Result<Duration, Failure> {
    let latest: Vec<(i16, String, i64, bool)> = sql("
        SELECT consumer, schedule, latest,
               coalesce((SELECT takes_period FROM handstamp.job_options o WHERE o.consumer = t.consumer), false)
        FROM (SELECT consumer, schedule, max(next_ms) AS latest FROM handstamp.timers
              WHERE consumer {in $1} AND due_ms = {repeats} AND ahead_ms = 0 GROUP BY consumer, schedule) AS t")
    .persistent(false)
    .bind_list(consumers.iter().map(|consumer| consumer.id.0).collect::<Vec<_>>())
    .fetch_all(&mut *acquire(pool).await?)
    .timed_by(HOUSEKEEPING, STEP)
    .await?;
    let (before, mut next_check) = (std::mem::take(seen), PATIENCE);
    if latest.is_empty() {
        return Ok(next_check);
    }
    let now = write::now(&mut SqlxSession::<DB>(&mut *acquire(pool).await?)).timed::<DB>(STEP).await?;
    for (id, schedule, latest, takes_period) in latest {
        // Firing reports a schedule that this program cannot read.
        let Ok(calendar) = Schedule::decode(&schedule).and_then(|schedule| schedule.calendar()) else {
            continue;
        };
        let next = calendar.after(now);
        let following = calendar
            .fire_first(calendar.after(now + if next.local == 0 { 1_000 } else { REPEATED_MS }))
            .next
            .at;
        if latest <= following {
            continue;
        }
        let consumer = consumers.iter().find(|consumer| consumer.id.0 == id).map(|consumer| consumer.name);
        let seconds = (latest - next.at) / 1_000;
        if takes_period {
            warn!(
                consumer,
                seconds,
                "a schedule is far ahead of the clock, and waits because its handler may have run the periods in between"
            );
            continue;
        }
        let key = (id, schedule.clone());
        let period = Duration::from_millis((following - next.at).unsigned_abs()).min(PATIENCE);
        let since = before.get(&key).copied().unwrap_or_else(Instant::now);
        if let Some(left) = period.checked_sub(since.elapsed()) {
            seen.insert(key, since);
            next_check = next_check.min(left);
            continue;
        }
        warn!(consumer, seconds, "bringing a schedule forward, because the clock was ahead");
        let mut transaction = Transaction::begin(pool, HOUSEKEEPING).await?;
        // An interval keeps its phase. If the clock is behind instead, its periods then have the ids of those that have run.
        let (earliest, step) = calendar.interval().map_or((next.at, 1), |interval| (now + 1, interval));
        sql(expand!(MOVE, MOVED, &[("id_time", "substr(handstamp.uuid_at({moved}), 1, 14)")]))
            .sqlite(expand!(
                MOVE,
                MOVED,
                &[("id_time", "printf('%08x-%04x-', {moved} >> 16, {moved} & 65535)")]
            ))
            .persistent(false)
            .bind(id)
            .bind(schedule.as_str())
            .bind(following)
            .bind(earliest)
            .bind(next.local)
            .bind(step)
            .execute(transaction.connection())
            .timed::<DB>(STEP)
            .await?;
        transaction.commit().await?;
    }
    Ok(next_check)
}
