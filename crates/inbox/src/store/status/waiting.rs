//! Samples the messages that wait in the database, for lag and health.

use sqlx::Pool;

use crate::failure::{Failure, FailureKind};
use crate::store::Store;
use crate::store::consumers::ConsumerId;
use crate::store::dialect::Dialect;
use crate::store::sql::{FromRow, Row, Timed as _, sql};
use crate::store::transaction::{HOUSEKEEPING, acquire};
use handstamp_flow::health::{BacklogSample, DueWork, MAX_COUNTED};

/// One consumer's waiting messages. Ages are in seconds, by the database's clock.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct WaitingMessages {
    pub backlog: BacklogSample,
    /// The age of the oldest one.
    pub age: Option<i64>,
    /// The longest time for which a runnable one has been due.
    pub due_for: Option<i64>,
    /// The age of the oldest message that waits for an earlier version.
    pub gap_age: Option<i64>,
}

impl FromRow for WaitingMessages {
    fn from_row<DB: Dialect>(row: &Row<DB>) -> sqlx::Result<Self> {
        let count = |name| row.get(name).map(i64::unsigned_abs);
        let due = row.get::<Option<i64>>("first_due")?.zip(row.get("failures")?);
        Ok(Self {
            backlog: BacklogSample {
                waiting: count("waiting")?,
                newest: row.get("newest")?,
                obstructed: count("obstructed")?,
                draining: count("draining")?,
                due: due.map(|(first, failures)| DueWork { first, failures }),
                is_leased: count("leased")? > 0,
            },
            age: row.get("age")?,
            due_for: row.get("due_for")?,
            gap_age: row.get("gap_age")?,
        })
    }
}

/// Samples a consumer's waiting messages. It reads at most twice [`MAX_COUNTED`] rows from each of three indexes.
///
/// # Errors
/// `Environment`.
pub async fn sample<DB: Store>(pool: &Pool<DB>, consumer: ConsumerId) -> Result<WaitingMessages, Failure> {
    let timed_out = |_| Failure::new(FailureKind::Environment, "sampling waiting messages timed out");
    tokio::time::timeout(HOUSEKEEPING, read(pool, consumer)).await.map_err(timed_out)?
}

async fn read<DB: Store>(pool: &Pool<DB>, consumer: ConsumerId) -> Result<WaitingMessages, Failure> {
    let step = "sampling waiting messages";
    // A plain transaction works on a standby, and does not wait for SQLite's writer.
    let failed = |error| Failure::environment(step, error);
    let mut transaction = pool.begin().await.map_err(failed)?;
    let connection = &mut *transaction;
    DB::prepare_search(connection).timed::<DB>(step).await?;
    let sample = sql("
        WITH scheduled AS (
            SELECT id, order_key, reason, parked_at, replay_at, taken, attempts, replays FROM handstamp.dead_letters
            WHERE consumer = $1 AND replay_at IS NOT NULL AND closed_at IS NULL ORDER BY id LIMIT $2
        ), ordered AS (
            SELECT id, order_key, reason, parked_at, replay_at, taken, attempts, replays FROM handstamp.dead_letters
            WHERE consumer = $1 AND order_key IS NOT NULL AND closed_at IS NULL ORDER BY order_key, id LIMIT $2
        ), early AS (
            SELECT parked_at, replay_at FROM handstamp.dead_letters
            WHERE consumer = $1 AND reason = 'early' AND closed_at IS NULL LIMIT $2
        ), placed AS (
            SELECT *, true AS is_head, true AS is_flowing FROM scheduled WHERE order_key IS NULL
            UNION ALL
            SELECT *, id = (SELECT id FROM handstamp.dead_letters
                            WHERE consumer = $1 AND order_key BETWEEN s.order_key AND s.order_key AND closed_at IS NULL
                            ORDER BY order_key, id LIMIT 1), true
            FROM scheduled s WHERE order_key > (SELECT order_key FROM ordered ORDER BY order_key DESC LIMIT 1)
            UNION ALL
            SELECT *, id = first_value(id) OVER by_key,
                   first_value(replay_at IS NOT NULL AND (reason = 'blocked' OR reason = 'stored' AND attempts = 0))
                       OVER by_key
            FROM ordered WINDOW by_key AS (PARTITION BY order_key ORDER BY id)
        ), held AS (
            SELECT *, is_head AND (replay_at <= {now} OR replay_at > {now} AND taken > 0)
                      AND NOT (reason = 'failed' AND taken = 0 AND EXISTS (
                          SELECT 1 FROM handstamp.dead_letters WHERE consumer = $1 AND unit_rests_until > {now})) AS is_due
            FROM placed WHERE replay_at IS NOT NULL OR reason = 'blocked'
        )
        SELECT count(*) AS waiting, (SELECT max(id) FROM handstamp.dead_letters) AS newest,
               count(*) FILTER (WHERE NOT is_head AND NOT is_flowing) AS obstructed,
               count(*) FILTER (WHERE reason = 'blocked' AND is_flowing) AS draining,
               count(*) FILTER (WHERE is_due AND replay_at > {now}) AS leased,
               min(id) FILTER (WHERE is_due) AS first_due,
               sum(attempts + replays) FILTER (WHERE is_due) AS failures,
               {unix {now} - min(parked_at)} AS age,
               {unix {now} - min(replay_at) FILTER (WHERE is_head AND replay_at <= {now})} AS due_for,
               (SELECT {unix {now} - min(parked_at)} FROM early WHERE replay_at IS NULL) AS gap_age
        FROM held")
    .bind(consumer.0)
    .bind(2 * MAX_COUNTED.cast_signed())
    .fetch_one(connection)
    .timed::<DB>(step)
    .await?;
    transaction.commit().await.map_err(failed).map(|()| sample)
}

/// Returns whether a row of `dead_letters` exists and is open.
///
/// # Errors
/// `Environment`.
pub async fn is_open<DB: Store>(pool: &Pool<DB>, letter: i64) -> Result<bool, Failure> {
    let is_open: Option<bool> = sql("SELECT closed_at IS NULL FROM handstamp.dead_letters WHERE id = $1")
        .bind(letter)
        .fetch_optional(&mut *acquire(pool).await?)
        .timed::<DB>("reading the dead letters")
        .await?;
    Ok(is_open == Some(true))
}
