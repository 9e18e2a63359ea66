//! A waiting message has failed.

use std::time::Duration;

use sqlx::Pool;

use super::{HOLDS, give_up_keys, submit_failure_jobs, take_keys};
use crate::db::{ConsumerId, Timed as _, expand, seconds, sql};
use crate::failure::{Failure, Reason};
use crate::transaction::{HOUSEKEEPING, Transaction, TransactionStore};
use crate::waiting::job_state::JOB_STATE;
use crate::waiting::order_keys;
use handstamp_core::error::storable;
use handstamp_flow::Build;

/// Releases a message after a failed attempt, records `attempts` and `error`, and schedules a retry after `delay`.
/// After an error, it becomes due when its lease expires, and the attempt is not counted.
pub async fn retry_later<DB: TransactionStore>(
    pool: &Pool<DB>,
    id: i64,
    attempts: u32,
    error: &str,
    delay: Duration,
) -> Result<(), Failure> {
    let mut transaction = Transaction::begin(pool, HOUSEKEEPING).await?;
    let connection = transaction.connection();
    sql("
        UPDATE handstamp.dead_letters
        SET replay_at = {now + $2}, taken = 0, attempts = $3, error = $4
        WHERE id = $1 AND closed_at IS NULL AND replay_at IS NOT NULL")
    .sqlite(
        "UPDATE handstamp.dead_letters
         SET replay_at = CAST(unixepoch('subsec') + $2 AS INTEGER), taken = 0, attempts = $3, error = $4
         WHERE id = $1 AND closed_at IS NULL AND replay_at IS NOT NULL",
    )
    .persistent(false)
    .bind(id)
    .bind(delay.as_secs_f64())
    .bind(i32::try_from(attempts).unwrap_or(i32::MAX))
    .bind(storable(error))
    .execute(connection)
    .timed::<DB>("rescheduling a waiting message")
    .await?;
    transaction.commit().await
}

/// A row whose failure may be its last.
#[derive(Clone, Copy)]
pub struct FailedRow {
    pub id: i64,
    /// The worker's own failure handler. During a deploy, another worker can delete the database's record at any time.
    pub on_dead: Option<ConsumerId>,
    /// Whether later messages with its order key wait behind it.
    pub holds: bool,
    /// Whether it was in doubt, and is now known to have had no effect.
    pub is_settled: bool,
    /// Whether this failure replaces the reason of a dead letter.
    pub is_new_cause: bool,
    /// The build that cannot apply it, if another is to try.
    pub failed_build: Option<Build>,
    /// If set, the failure is recorded only while the row's `replays` has this value.
    pub revision: Option<i32>,
}

impl From<i64> for FailedRow {
    fn from(id: i64) -> Self {
        Self {
            id,
            on_dead: None,
            holds: true,
            is_settled: false,
            is_new_cause: false,
            failed_build: None,
            revision: None,
        }
    }
}

/// Turns a stored message into an ordinary dead letter.
pub async fn mark_dead<DB: TransactionStore>(
    pool: &Pool<DB>,
    FailedRow { id, on_dead, holds, failed_build, .. }: FailedRow,
    reason: Reason,
    error: &str,
    attempts: u32,
    retry_in: Option<Duration>,
) -> Result<(), Failure> {
    let mut transaction = Transaction::begin(pool, HOUSEKEEPING).await?;
    let connection = transaction.connection();
    let locked = order_keys::lock::<DB>(connection, id).await?;
    let parked = sql("
        -- :id, :reason, :error, :attempts, :retry_in, :holds, :build
        UPDATE handstamp.dead_letters
        SET reason = :reason, error = :error, attempts = :attempts, parked_at = {now}, taken = 0, was_stored = true,
            replay_at = {now + :retry_in::int4}, retrying_since = CASE WHEN :retry_in IS NOT NULL THEN {now} END,
            order_key = CASE WHEN :holds THEN order_key END, failed_build = :build
        WHERE id = :id AND reason = 'stored' AND closed_at IS NULL")
    .persistent(false)
    .bind(id)
    .bind(reason.as_str())
    .bind(storable(error))
    .bind(i32::try_from(attempts).unwrap_or(i32::MAX))
    .bind(retry_in.map(seconds))
    .bind(holds)
    .bind(failed_build.map(|build| build.0))
    .execute(connection)
    .timed::<DB>("parking a waiting message")
    .await?;
    order_keys::release::<DB>(connection, locked).await?;
    if parked == 1 && retry_in.is_none() {
        submit_failure_jobs::<DB>(connection, &[id], on_dead).await?;
    }
    transaction.commit().await
}

/// Records a failed replay. The dead letter stays open. If it holds its key, the replays behind it are cancelled. Its reason
/// changes only if it was `early` or `blocked`, if it is now `rejected` or `resent`, if doubt begins or ends, or with `is_new_cause`. It is retried after `retry_in`, unless
/// an operator has stopped it meanwhile. It then stays stopped, and gets no failure job.
pub async fn replay_failed<DB: TransactionStore>(
    pool: &Pool<DB>,
    row: FailedRow,
    reason: Reason,
    error: &str,
    retry_in: Option<Duration>,
) -> Result<(), Failure> {
    record_replay(pool, row, reason, error, retry_in, reason == Reason::Failed).await
}

/// Like [`replay_failed`], for a last failure while a call is open. The reason becomes `unknown` instead of `cause`.
pub async fn replay_failed_in_doubt<DB: TransactionStore>(
    pool: &Pool<DB>,
    row: FailedRow,
    cause: Reason,
    error: &str,
    check_in: Option<Duration>,
) -> Result<(), Failure> {
    record_replay(pool, row, Reason::Unknown, error, check_in, cause == Reason::Failed).await
}

/// If the failure `is_retryable`, the row keeps the start of its retries, so that a longer `retry_for` resumes them.
async fn record_replay<DB: TransactionStore>(
    pool: &Pool<DB>,
    FailedRow { id, on_dead, holds, is_settled, is_new_cause, failed_build, revision }: FailedRow,
    reason: Reason,
    error: &str,
    retry_in: Option<Duration>,
    is_retryable: bool,
) -> Result<(), Failure> {
    let mut transaction = Transaction::begin(pool, HOUSEKEEPING).await?;
    let connection = transaction.connection();
    let locked = order_keys::lock::<DB>(connection, id).await?;
    let failed: Option<(i16, Option<Vec<u8>>, bool)> = sql(expand!(
        "
        UPDATE handstamp.dead_letters AS d SET taken = 0, replays = replays + 1, failed_build = $8,
            replay_error = CASE WHEN {is_stopped} THEN replay_error ELSE $2 END,
            replay_at = CASE WHEN replay_at IS NOT NULL THEN {now + $4::int4} END,
            retrying_since = CASE WHEN $5 AND replay_at IS NOT NULL
                                  THEN coalesce(retrying_since, CASE WHEN $4 IS NOT NULL THEN {now} END) END,
            error = CASE WHEN reason IN ('early', 'blocked') OR {is_stopped} OR $7 THEN $2 ELSE error END,
            reason = CASE WHEN reason IN ('early', 'blocked')
              OR $3 IN ('unknown', 'transaction_ended_by_handler') OR $6 OR $7
              OR $3 IN ('rejected', 'resent') AND reason NOT IN ('unknown', 'transaction_ended_by_handler')
                          THEN $3 ELSE reason END
        WHERE id = $1 AND closed_at IS NULL AND replays = coalesce($9, replays)
        RETURNING consumer, order_key, replay_at IS NULL AND {holds_while_scheduled}",
        JOB_STATE,
        HOLDS
    ))
    .persistent(false)
    .bind(id)
    .bind(storable(error))
    .bind(reason.as_str())
    .bind(retry_in.map(seconds))
    .bind(is_retryable && !is_settled)
    .bind(is_settled)
    .bind(is_new_cause)
    .bind(failed_build.map(|build| build.0))
    .bind(revision)
    .fetch_optional(connection)
    .timed::<DB>("recording a failed replay")
    .await?;
    if failed.is_some() {
        submit_failure_jobs::<DB>(connection, &[id], on_dead).await?;
    }
    match failed {
        Some((consumer, Some(order_key), false)) if holds => {
            cancel_successors::<DB>(connection, ConsumerId(consumer), &order_key, id).await?;
        }
        Some((_, Some(_), _)) => {
            give_up_keys::<DB>(connection, &[id]).await?;
            order_keys::release::<DB>(connection, locked).await?;
        }
        Some((_, None, _)) if holds => take_keys::<DB>(connection, &[id]).await?,
        _ => {}
    }
    transaction.commit().await
}

/// Cancels the replays that are queued behind a failed one. Automatic retries keep their schedules.
async fn cancel_successors<DB: TransactionStore>(
    connection: &mut DB::Connection,
    consumer: ConsumerId,
    order_key: &[u8],
    id: i64,
) -> Result<(), Failure> {
    // `IS TRUE` keeps the planner from walking the primary key, through other keys' backlogs.
    sql(expand!(
        "UPDATE handstamp.dead_letters AS d
         SET replay_at = CASE WHEN retrying_since IS NOT NULL THEN replay_at END, replay_error = $2,
             order_key = CASE WHEN retrying_since IS NOT NULL OR NOT {holds_while_scheduled} THEN order_key END
         WHERE consumer = $3 AND order_key = $4 AND closed_at IS NULL
           AND (id > $1 AND replay_at IS NOT NULL AND reason <> 'stored') IS TRUE",
        HOLDS
    ))
    .persistent(false)
    .bind(id)
    .bind(format!("not tried: the replay of the earlier dead letter {id} failed"))
    .bind(consumer.0)
    .bind(order_key)
    .execute(connection)
    .timed::<DB>("recording a failed replay")
    .await
    .map(drop)
}

/// Makes the retries of a dead letter's unit wait for `backoff`, in every process. They keep their due times.
pub async fn back_off_unit<DB: TransactionStore>(
    pool: &Pool<DB>,
    id: i64,
    backoff: Duration,
) -> Result<(), Failure> {
    // One process paces itself.
    if DB::WRITERS == 1 {
        return Ok(());
    }
    let mut transaction = Transaction::begin(pool, HOUSEKEEPING).await?;
    sql("UPDATE handstamp.dead_letters SET unit_rests_until = {now + $2} WHERE id = $1")
        .persistent(false)
        .bind(id)
        .bind(backoff.as_secs_f64())
        .execute(transaction.connection())
        .timed::<DB>("postponing retries")
        .await?;
    transaction.commit().await
}

/// Makes a row wait for the earlier versions of its entity.
pub(crate) async fn await_versions<DB: TransactionStore>(
    connection: &mut DB::Connection,
    letter: i64,
    (entity, number): (&[u8], i64),
    error: &str,
) -> Result<(), Failure> {
    sql("
        UPDATE handstamp.dead_letters
        SET reason = 'early', error = $4, entity = $2, version = $3, order_key = NULL, replay_at = NULL,
            taken = 0, was_stored = was_stored OR reason = 'stored', retrying_since = NULL, failed_build = NULL
        WHERE id = $1 AND closed_at IS NULL")
    .persistent(false)
    .bind(letter)
    .bind(entity)
    .bind(number)
    .bind(error)
    .execute(connection)
    .timed::<DB>("deferring an early dead letter")
    .await
    .map(drop)
}
