//! Erases closed dead letters after a period. The period is in the database, so workers and the CLI agree on it.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use serde_json::json;
use sqlx::Pool;
use tokio::time::sleep;

use super::SweepThrottle;
use crate::db::{self, ConsumerId, Timed as _, acquire, audit, seconds, sql};
use crate::dead_letters::erasure::BATCH;
use crate::failure::Failure;
use crate::transaction::{HOUSEKEEPING, Transaction, TransactionStore};
use crate::waiting::transitions;

/// Returns the period of each consumer that has one.
pub async fn periods<DB: TransactionStore>(
    pool: &Pool<DB>,
) -> Result<BTreeMap<ConsumerId, Duration>, Failure> {
    let rows: Vec<(i16, i32)> =
        sql("SELECT id, erase_after FROM handstamp.consumers WHERE erase_after IS NOT NULL")
            .fetch_all(&mut *acquire(pool).await?)
            .timed::<DB>("reading when dead letters expire")
            .await?;
    Ok(rows
        .into_iter()
        .map(|(id, after)| (ConsumerId(id), Duration::from_secs(after.unsigned_abs().into())))
        .collect())
}

/// Sets a consumer's period, or removes it.
///
/// # Errors
/// `Configuration` if there is no such consumer; `Environment` or `CommitUnknown`.
pub async fn set<DB: TransactionStore>(
    pool: &Pool<DB>,
    name: &str,
    period: Option<Duration>,
) -> Result<(), Failure> {
    let mut transaction = Transaction::begin(pool, HOUSEKEEPING).await?;
    let connection = transaction.connection();
    let (id, after) = (db::consumer::find::<DB>(connection, name).await?.id, period.map(seconds));
    sql("UPDATE handstamp.consumers SET erase_after = $2 WHERE id = $1")
        .bind(id.0)
        .bind(after)
        .execute(connection)
        .timed::<DB>("setting when dead letters expire")
        .await?;
    audit::record::<DB>(connection, "dlq expire", Some(name), &json!({ "after_seconds": after })).await?;
    transaction.commit().await
}

/// Counts the dead letters that would be erased now under `period`.
pub async fn count<DB: TransactionStore>(
    pool: &Pool<DB>,
    consumer: ConsumerId,
    period: Duration,
) -> Result<u64, Failure> {
    let expired: i64 = sql("
        SELECT count(*) FROM handstamp.dead_letters
        WHERE consumer = $1 AND erased_at IS NULL AND closed_at <= {now + -$2::int4}")
    .bind(consumer.0)
    .bind(seconds(period))
    .fetch_one(&mut *acquire(pool).await?)
    .timed::<DB>("counting expired dead letters")
    .await?;
    Ok(expired.unsigned_abs())
}

/// Erases a consumer's expired dead letters, and returns their number. With `paced`, it pauses between batches.
///
/// It needs no lease, because concurrent calls skip each other's rows.
/// After an error, earlier batches stay erased.
pub async fn sweep<DB: TransactionStore>(
    pool: &Pool<DB>,
    consumer: ConsumerId,
    paced: bool,
) -> Result<u64, Failure> {
    let mut erased = 0;
    loop {
        let began = Instant::now();
        let mut transaction = Transaction::begin(pool, HOUSEKEEPING).await?;
        let connection = transaction.connection();
        // Each batch reads the period, so that an operator can stop a long sweep.
        let expired: Vec<i64> = sql("
            SELECT id FROM handstamp.dead_letters
            WHERE consumer = $1 AND erased_at IS NULL
              AND closed_at <= (SELECT {now + -erase_after} FROM handstamp.consumers WHERE id = $1)
            ORDER BY closed_at LIMIT $2 {FOR UPDATE SKIP LOCKED}")
        .persistent(false)
        .bind(consumer.0)
        .bind(i64::from(BATCH))
        .fetch_all(connection)
        .timed::<DB>("finding expired dead letters")
        .await?;
        let cleared = transitions::erase::<DB>(connection, &expired).await?.len();
        transaction.commit().await?;
        erased += cleared as u64;
        if cleared < usize::from(BATCH) {
            return Ok(erased);
        }
        if paced {
            sleep(SweepThrottle::default().pause(began.elapsed())).await;
        }
    }
}
