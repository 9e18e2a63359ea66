//! A worker takes a row, keeps it, or gives it back.
//!
//! A lease postpones the row's `replay_at`, so another worker takes over if its holder crashes. The column `taken`
//! counts such crashes, and is at least 1 while the row is leased.

use std::time::Duration;

use sqlx::Pool;

use crate::db::{ConsumerId, Fragments, Syntax, Template, Timed as _, seconds, sql};
use crate::failure::Failure;
use crate::transaction::{HOUSEKEEPING, Transaction, TransactionStore};
use crate::waiting::may_run::MAY_RUN;
use crate::waiting::{ROW, WaitingRow, tenants};

const FIRST: Fragments = &[("first_id", "{first_of_key d.order_key, :floor}")];

/// Losing a lease in a crash of the server is harmless, so its commit does not wait for the disk.
pub(crate) static LEASE: Template = Template::new(
    "-- :consumer, :seconds, :floor, :ids
     WITH due AS (
         {select_rows} WHERE d.id {in :ids} AND {may_run} FOR UPDATE OF d SKIP LOCKED
     ), leased AS (
         UPDATE handstamp.dead_letters SET replay_at = {now + :seconds}, taken = greatest(taken, 1)
         WHERE id = ANY (ARRAY(SELECT id FROM due))
     )
     SELECT *, set_config('synchronous_commit', 'off', true) FROM due ORDER BY id",
    &[ROW, MAY_RUN, FIRST],
);
pub(crate) static RUNNABLE_ON_SQLITE: Template = Template::new(
    "-- :consumer, :seconds, :floor, :ids
     {select_rows} WHERE d.id {in :ids} AND {may_run} ORDER BY d.id",
    &[ROW, MAY_RUN, FIRST],
);

/// Leases those of `ids` that may run. Returns them as they were before, oldest first.
pub(crate) async fn lease<DB: TransactionStore>(
    connection: &mut DB::Connection,
    consumer: ConsumerId,
    ids: &[i64],
    duration: Duration,
    floor: i64,
) -> sqlx::Result<Vec<WaitingRow>> {
    let leased: Vec<WaitingRow> = sql(LEASE.text())
        .sqlite(RUNNABLE_ON_SQLITE.text())
        .bind(consumer.0)
        .bind(f64::from(seconds(duration)))
        .bind(floor)
        .bind_list(ids)
        .fetch_all(connection)
        .await?;
    match DB::SYNTAX {
        Syntax::Sqlite => {
            sql("UPDATE handstamp.dead_letters SET replay_at = {now + $2}, taken = max(taken, 1) WHERE id {in $1}")
                .bind_list(leased.iter().map(|row| row.id).collect::<Vec<_>>())
                .bind(seconds(duration))
                .execute(connection)
                .await?;
        }
        Syntax::Postgres => {}
    }
    Ok(leased)
}

/// Extends the leases of those of `ids` that have one.
pub async fn renew<DB: TransactionStore>(
    pool: &Pool<DB>,
    ids: &[i64],
    duration: Duration,
) -> Result<(), Failure> {
    let mut transaction = Transaction::begin(pool, HOUSEKEEPING).await?;
    // A renewal does not wait for the replay's own lock, which keeps other workers away as well.
    sql("
        UPDATE handstamp.dead_letters SET replay_at = {now + $2}
        WHERE id {in $1} AND id IN (SELECT id FROM handstamp.dead_letters
                                    WHERE id {in $1} AND replay_at IS NOT NULL AND taken > 0
                                    {FOR UPDATE SKIP LOCKED})")
    .persistent(false)
    .bind_list(ids)
    .bind(f64::from(seconds(duration)))
    .execute(transaction.connection())
    .timed::<DB>("leasing held messages")
    .await?;
    transaction.commit().await
}

/// Sets the crash count of leased messages, and makes them due after `delay`. Without a delay, an untried message without
/// a key returns to its old place. The others need a new due time, or no scan would find their keys.
pub async fn reschedule<DB: TransactionStore>(
    pool: &Pool<DB>,
    ids: &[i64],
    crashes: u32,
    delay: Duration,
) -> Result<(), Failure> {
    let mut transaction = Transaction::begin(pool, HOUSEKEEPING).await?;
    sql("
        UPDATE handstamp.dead_letters SET taken = $2,
            replay_at = CASE WHEN $3 = 0 AND attempts + replays = 0 AND order_key IS NULL AND turn IS NULL
                             THEN {least parked_at, {now}} ELSE {now + $3::int4} END
        WHERE id {in $1} AND id IN (SELECT id FROM handstamp.dead_letters
                                    WHERE id {in $1} AND replay_at IS NOT NULL AND taken > 0 ORDER BY id {FOR UPDATE})")
    .persistent(false)
    .bind_list(ids)
    .bind(crashes.cast_signed())
    .bind(seconds(delay))
    .execute(transaction.connection())
    .timed::<DB>("leasing held messages")
    .await?;
    transaction.commit().await
}

/// Gives leased rows back untried, each to wait for the turn of its tenant. Updates `rows` to match.
pub async fn assign_tenants<DB: TransactionStore>(
    pool: &Pool<DB>,
    consumer: ConsumerId,
    rows: &mut [(WaitingRow, Vec<u8>)],
) -> Result<(), Failure> {
    let mut transaction = Transaction::begin(pool, HOUSEKEEPING).await?;
    // During a deploy, a worker without the option may have started after this one.
    sql("
        UPDATE handstamp.consumers SET has_tenants = true
        WHERE id IN (SELECT id FROM handstamp.consumers WHERE id = $1 AND NOT has_tenants {FOR NO KEY UPDATE SKIP LOCKED})")
        .persistent(false)
        .bind(consumer.0)
        .execute(transaction.connection())
        .timed::<DB>("assigning tenants")
        .await?;
    rows.sort_unstable_by_key(|(row, _)| row.id);
    for (row, tenant) in rows {
        (row.key_hash, row.tenant) = (Some(tenants::turn(tenant)), Some(tenant.clone()));
        sql("
            UPDATE handstamp.dead_letters SET tenant = $2, turn = $3, taken = $4, replay_at = {now}
            WHERE id = $1 AND (replay_at IS NOT NULL AND taken > 0) IS TRUE")
        .persistent(false)
        .bind(row.id)
        .bind(&*tenant)
        .bind(row.key_hash)
        .bind(row.crashes.cast_signed())
        .execute(transaction.connection())
        .timed::<DB>("assigning tenants")
        .await?;
    }
    transaction.commit().await
}

/// Ends a row's lease without counting an attempt, and makes it due no earlier than `delay` from now.
pub async fn postpone<DB: TransactionStore>(
    pool: &Pool<DB>,
    id: i64,
    delay: Duration,
) -> Result<(), Failure> {
    let mut transaction = Transaction::begin(pool, HOUSEKEEPING).await?;
    sql("UPDATE handstamp.dead_letters SET replay_at = {now + $2}, taken = 0 WHERE id = $1 AND replay_at IS NOT NULL")
        .sqlite(
            "UPDATE handstamp.dead_letters SET replay_at = CAST(unixepoch('subsec') + $2 AS INTEGER) + 1, taken = 0
             WHERE id = $1 AND replay_at IS NOT NULL",
        )
        .persistent(false)
        .bind(id)
        .bind(delay.as_secs_f64().min(f64::from(i32::MAX)))
        .execute(transaction.connection())
        .timed::<DB>("postponing a message")
        .await?;
    transaction.commit().await
}

/// Brings the postponed jobs of one consumer, or of all, forward.
pub(crate) async fn backdate<DB: TransactionStore>(
    connection: &mut DB::Connection,
    consumer: Option<ConsumerId>,
    duration: Duration,
) -> Result<(), Failure> {
    // SQLite rounds a postponement up to the next second.
    sql("
        UPDATE handstamp.dead_letters SET replay_at = {greatest replay_at - ({now + $1::int4} - {now}), {now}}
        WHERE reason = 'stored' AND source = 'apply' AND taken = 0 AND replay_at > {now}
          AND consumer = coalesce($2, consumer)")
    .bind(seconds(duration).saturating_add(1))
    .bind(consumer.map(|consumer| consumer.0))
    .execute(connection)
    .timed::<DB>("backdating timers")
    .await
    .map(drop)
}

/// Marks a job as running or not. Only the test kit does this, which runs jobs without a lease.
pub async fn set_running<DB: TransactionStore>(
    pool: &Pool<DB>,
    id: i64,
    is_running: bool,
) -> Result<(), Failure> {
    let mut transaction = Transaction::begin(pool, HOUSEKEEPING).await?;
    sql("UPDATE handstamp.dead_letters SET taken = $2 WHERE id = $1")
        .persistent(false)
        .bind(id)
        .bind(i32::from(is_running))
        .execute(transaction.connection())
        .timed::<DB>("leasing a job")
        .await?;
    transaction.commit().await
}
