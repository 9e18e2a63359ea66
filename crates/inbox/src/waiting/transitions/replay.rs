//! An operator, or the end of an outage, schedules or stops replays.
//!
//! Statements that change several rows lock them in id order. A worker closes one dead letter and then schedules the
//! next, so another order could deadlock with it.

use std::time::Duration;

use sqlx::Pool;

use super::{HOLDS, give_up_keys};
use crate::db::{ConsumerId, Timed as _, acquire, expand, seconds, sql};
use crate::failure::Failure;
use crate::transaction::TransactionStore;
use crate::waiting::STOPPED;
use crate::waiting::key_set::KeySet;
use handstamp_flow::MAX_CRASHES;

/// Makes these dead letters due, because their events were resent. One whose event has applied then closes as a duplicate,
/// which releases its key. Skips one that a worker has, and a final answer.
///
/// Before PostgreSQL's guard, the handler may have ended the transaction that `has_claimed`. Nothing is scheduled then.
pub(crate) async fn schedule_resent<DB: TransactionStore>(
    connection: &mut DB::Connection,
    letters: &[i64],
    has_claimed: bool,
) -> Result<(), Failure> {
    const UPDATE: &str = "
        UPDATE handstamp.dead_letters SET replay_at = {now}, replay_error = NULL
        WHERE id IN (SELECT id FROM handstamp.dead_letters
                     WHERE id {in $1} AND (closed_at IS NULL AND taken = 0 AND reason NOT IN ('rejected', 'resent')) IS TRUE
                       AND {is_open} {FOR UPDATE SKIP LOCKED})";
    sql(if has_claimed {
        expand!(UPDATE, &[("is_open", "pg_current_xact_id_if_assigned() IS NOT NULL")])
    } else {
        expand!(UPDATE, &[("is_open", "true")])
    })
    .persistent(false)
    .bind_list(letters)
    .execute(connection)
    .timed::<DB>("requesting replays")
    .await
    .map(drop)
}

/// Makes each dead letter due for replay after its delay in seconds. Unless they `are_named` by id, skips those that got a
/// failure job after the replay was planned.
pub(crate) async fn schedule<DB: TransactionStore>(
    connection: &mut DB::Connection,
    letters: &[i64],
    delays: &[i32],
    are_named: bool,
) -> Result<(), Failure> {
    sql("
        UPDATE handstamp.dead_letters d SET replay_at = {now + due.delay}, replay_error = NULL, taken = 0
        FROM (SELECT id, delay FROM unnest($1::int8[], $2::int4[]) AS asked (id, delay)
              JOIN handstamp.dead_letters letter USING (id)
              WHERE closed_at IS NULL AND ($3 OR failure_job IS NULL) ORDER BY id FOR UPDATE OF letter) AS due
        WHERE d.id = due.id")
    .sqlite(
        "UPDATE handstamp.dead_letters AS d SET replay_at = {now + due.delay}, replay_error = NULL, taken = 0
         FROM (SELECT sum(id) AS id, sum(delay) AS delay
               FROM (SELECT key, value AS id, 0 AS delay FROM json_each($1) UNION ALL SELECT key, 0, value FROM json_each($2))
               GROUP BY key) AS due
         WHERE d.id = due.id AND d.closed_at IS NULL AND ($3 OR d.failure_job IS NULL)",
    )
    .bind_list(letters)
    .bind_list(delays)
    .bind(are_named)
    .execute(connection)
    .timed::<DB>("scheduling replays")
    .await
    .map(drop)
}

/// Makes these dead letters due for replay now, unless they have a failure job.
pub(crate) async fn schedule_now<DB: TransactionStore>(
    connection: &mut DB::Connection,
    letters: &[i64],
) -> Result<(), Failure> {
    sql("
        UPDATE handstamp.dead_letters SET replay_at = {now}, replay_error = NULL, taken = 0
        WHERE id IN (SELECT id FROM handstamp.dead_letters
                     WHERE id {in $1} AND closed_at IS NULL AND failure_job IS NULL ORDER BY id {FOR UPDATE})")
    .bind_list(letters)
    .execute(connection)
    .timed::<DB>("requesting replays")
    .await
    .map(drop)
}

/// Makes these dead letters due, because another build runs. A `crashed` one is parked again after one more crash.
pub(crate) async fn schedule_released<DB: TransactionStore>(
    connection: &mut DB::Connection,
    letters: &[i64],
) -> Result<(), Failure> {
    sql("
        UPDATE handstamp.dead_letters
        SET replay_at = {now}, replay_error = NULL, taken = CASE WHEN reason = 'crashed' THEN $2 ELSE 0 END WHERE id {in $1}")
    .persistent(false)
    .bind_list(letters)
    .bind((MAX_CRASHES - 1).cast_signed())
    .execute(connection)
    .timed::<DB>("releasing dead letters")
    .await
    .map(drop)
}

/// Ends the backoffs of these rows' consumers, so that an operator's replay does not wait.
pub(crate) async fn end_backoffs<DB: TransactionStore>(
    connection: &mut DB::Connection,
    letters: &[i64],
) -> Result<(), Failure> {
    sql("
        UPDATE handstamp.dead_letters SET unit_rests_until = NULL
        WHERE id IN (SELECT id FROM handstamp.dead_letters
                     WHERE consumer IN (SELECT consumer FROM handstamp.dead_letters WHERE id {in $1})
                       AND unit_rests_until > {now} {FOR UPDATE SKIP LOCKED})")
    .persistent(false)
    .bind_list(letters)
    .execute(connection)
    .timed::<DB>("scheduling replays")
    .await
    .map(drop)
}

/// Records an operator's decision that these rows' external calls may be repeated.
pub(crate) async fn confirm_calls<DB: TransactionStore>(
    connection: &mut DB::Connection,
    letters: &[i64],
) -> Result<(), Failure> {
    sql("UPDATE handstamp.dead_letters SET asked_at = {clock} WHERE id {in $1}")
        .bind_list(letters)
        .execute(connection)
        .timed::<DB>("scheduling replays")
        .await
        .map(drop)
}

/// Unschedules open dead letters, marks them [`STOPPED`] and withdraws any decision to repeat a call. Returns their ids,
/// without those that have just failed permanently and got a failure job.
pub(crate) async fn stop<DB: TransactionStore>(
    connection: &mut DB::Connection,
    letters: &[i64],
) -> Result<Vec<i64>, Failure> {
    let step = "cancelling replays";
    let holding: Vec<(i64, i16, Vec<u8>)> = sql(expand!(
        "SELECT id, consumer, order_key FROM handstamp.dead_letters WHERE id {in $1} AND (order_key IS NOT NULL AND {holds_while_scheduled}) IS TRUE",
        HOLDS
    ))
    .persistent(false)
    .bind_list(letters)
    .fetch_all(connection)
    .timed::<DB>(step)
    .await?;
    let (mut leaving, mut keys) = (Vec::new(), KeySet::default());
    for (id, consumer, order_key) in holding {
        leaving.push(id);
        keys.insert(ConsumerId(consumer), &order_key);
    }
    keys.block::<DB>(connection).await?;
    let mut stopped: Vec<i64> = sql("
        UPDATE handstamp.dead_letters SET replay_at = NULL, replay_error = $2, asked_at = NULL, taken = 0,
            retrying_since = NULL
        WHERE id IN (SELECT id FROM handstamp.dead_letters
                     WHERE id {in $1} AND closed_at IS NULL AND reason <> 'early'
                       AND (failure_job IS NULL OR replay_at IS NOT NULL) ORDER BY id {FOR UPDATE})
        RETURNING id")
    .bind_list(letters)
    .bind(STOPPED)
    .fetch_all(connection)
    .timed::<DB>(step)
    .await?;
    stopped.sort_unstable();
    leaving.retain(|id| stopped.binary_search(id).is_ok());
    give_up_keys::<DB>(connection, &leaving).await?;
    keys.release::<DB>(connection).await?;
    Ok(stopped)
}

/// Makes a scheduled retry due, and counts the skipped delay towards `retry_for`. Only the test kit does this.
pub async fn skip_retry_delay<DB: TransactionStore>(pool: &Pool<DB>, id: i64) -> Result<(), Failure> {
    sql("
        UPDATE handstamp.dead_letters SET retrying_since = retrying_since - (replay_at - {now}), replay_at = {now}
        WHERE id = $1 AND replay_at > {now}")
    .bind(id)
    .execute(&mut *acquire(pool).await?)
    .timed::<DB>("rescheduling retries")
    .await
    .map(drop)
}

/// Makes a consumer's automatic retries due now. Leaves those alone that have not failed since they were scheduled, which
/// are due soon or at the rate that an operator chose.
pub async fn retry_now<DB: TransactionStore>(pool: &Pool<DB>, consumer: ConsumerId) -> Result<(), Failure> {
    sql("
        UPDATE handstamp.dead_letters SET unit_rests_until = NULL
        WHERE id IN (SELECT id FROM handstamp.dead_letters
                     WHERE consumer = $1 AND unit_rests_until > {now} {FOR UPDATE SKIP LOCKED})")
    .bind(consumer.0)
    .execute(&mut *acquire(pool).await?)
    .timed::<DB>("rescheduling retries")
    .await?;
    sql("
        UPDATE handstamp.dead_letters SET replay_at = {now}
        WHERE id IN (SELECT id FROM handstamp.dead_letters
                     WHERE consumer = $1 AND closed_at IS NULL AND replay_at > {now} AND taken = 0
                       AND retrying_since IS NOT NULL AND replay_error IS NOT NULL
                     {FOR UPDATE SKIP LOCKED})")
    .bind(consumer.0)
    .execute(&mut *acquire(pool).await?)
    .timed::<DB>("rescheduling retries")
    .await
    .map(drop)
}
/// Schedules the retries that ended before `window` had passed, because a deploy had a shorter one. Those that ended as
/// `unknown` become `failed` again, and `on_unknown` still decides whether their call is repeated.
pub async fn resume_retries<DB: TransactionStore>(
    pool: &Pool<DB>,
    consumer: ConsumerId,
    window: Duration,
) -> Result<(), Failure> {
    let connection = &mut *acquire(pool).await?;
    let ended: Vec<i64> = sql("
        SELECT id FROM handstamp.dead_letters
        WHERE consumer = $1 AND closed_at IS NULL AND replay_at IS NULL AND reason = 'failed'
          AND retrying_since > {now + $2::int4} AND replay_error IS DISTINCT FROM $3
        UNION ALL
        SELECT id FROM handstamp.dead_letters
        WHERE consumer = $1 AND closed_at IS NULL AND replay_at IS NULL AND reason = 'unknown'
          AND retrying_since > {now + $2::int4} AND replay_error IS DISTINCT FROM $3
          AND reason <> 'stored' AND event_key IS NOT NULL
          AND EXISTS (SELECT 1 FROM handstamp.leases WHERE consumer = $1)")
    .bind(consumer.0)
    .bind(-seconds(window))
    .bind(STOPPED)
    .fetch_all(connection)
    .timed::<DB>("resuming retries")
    .await?;
    // An UPDATE would wait for SQLite's writer even if it matched nothing.
    if ended.is_empty() {
        return Ok(());
    }
    sql("
        UPDATE handstamp.dead_letters SET replay_at = {now}, reason = 'failed'
        WHERE id IN (SELECT id FROM handstamp.dead_letters
                     WHERE id {in $1} AND closed_at IS NULL AND replay_at IS NULL AND retrying_since IS NOT NULL
                     {FOR UPDATE SKIP LOCKED})")
    .bind_list(ended)
    .execute(connection)
    .timed::<DB>("resuming retries")
    .await
    .map(drop)
}
