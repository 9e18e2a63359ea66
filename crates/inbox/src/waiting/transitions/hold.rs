//! An open row takes an order key, moves to another, or gives its own up.
//!
//! A dead letter that holds no key takes its message key's while it is scheduled, so that it runs in order with the others.
//! That covers a replay of a rejected message, and a retry that was parked by 0.1 or under `order = none`. Later messages
//! may have passed such a row already, so it gives the key back when it is no longer scheduled.

use std::collections::BTreeSet;

use sqlx::Pool;

use crate::compact::CollectTree as _;
use crate::db::{ConsumerId, Fragments, Timed as _, acquire, expand, sql};
use crate::failure::Failure;
use crate::keys;
use crate::transaction::{Connections, HOUSEKEEPING, Transaction, TransactionStore};
use crate::waiting::order_keys::{self, OrderDigest};

const STEP: &str = "ordering dead letters by their message keys";
/// How many retries take their keys in one transaction.
const PAGE: usize = 1_000;

/// Conditions on the row `d`.
pub(crate) const HOLDS: Fragments = &[
    ("may_take_key", "(length(d.message_key) > 0 AND {may_be_passed}) IS TRUE"),
    // A dead letter of a consumer and a source that keep order, which holds nothing back.
    (
        "may_be_passed",
        "(d.order_key IS NULL AND d.closed_at IS NULL AND d.reason NOT IN ('stored', 'early')
          AND CASE WHEN d.source = 'apply' THEN d.was_stored AND length(d.message_key) > 0
                        AND (d.reason IN ('rejected', 'key', 'collision', 'resent') OR d.failure_job IS NOT NULL)
                   ELSE coalesce(d.partition, d.unit, 0) <> -1 END
          AND (SELECT orders_jobs FROM handstamp.consumers WHERE id = d.consumer))",
    ),
    // A dead letter that 0.2 left holding an empty key keeps it.
    ("has_ended", "(order_key IS NOT NULL AND replay_at IS NULL AND {holds_while_scheduled} AND coalesce(length(message_key), 1) > 0) IS TRUE"),
    // The second case is `HoldRule::WhileRetried`.
    (
        "holds_while_scheduled",
        "(reason NOT IN ('stored', 'blocked') AND (overtaken > 0 OR coalesce(length(message_key), 0) = 0 AND source IS DISTINCT FROM 'apply'))",
    ),
];

/// Gives those of these rows that are scheduled without an order key their message key's, and blocks it. Skips a row that
/// is being closed.
pub(crate) async fn take_keys<DB: TransactionStore>(
    connection: &mut DB::Connection,
    ids: &[i64],
) -> Result<(), Failure> {
    let rows: Vec<(i64, String, Vec<u8>)> = sql(expand!(
        "SELECT id, coalesce(topic, source, ''), message_key FROM handstamp.dead_letters d
         WHERE id {in $1} AND (replay_at IS NOT NULL) IS TRUE AND {may_take_key} ORDER BY id {FOR UPDATE SKIP LOCKED}",
        HOLDS
    ))
    .persistent(false)
    .bind_list(ids)
    .fetch_all(connection)
    .timed::<DB>(STEP)
    .await?;
    if rows.is_empty() {
        return Ok(());
    }
    let keyed = rows.iter().filter_map(|(id, source, key)| {
        Some((*id, hex::encode(order_keys::of_message(source, Some(key), None)?)))
    });
    let (ids, keys): (Vec<_>, Vec<_>) = keyed.unzip();
    sql("
        UPDATE handstamp.dead_letters d SET order_key = decode(taken.key, 'hex'), gained_order_key = true, overtaken = overtaken + 1
        FROM unnest($1::int8[], $2::text[]) AS taken (id, key) WHERE d.id = taken.id")
    .sqlite(
        "UPDATE handstamp.dead_letters AS d SET order_key = unhex(taken.hex), gained_order_key = true, overtaken = overtaken + 1
         FROM (SELECT max(id) AS id, max(hex) AS hex
               FROM (SELECT key, value AS id, NULL AS hex FROM json_each($1) UNION ALL SELECT key, NULL, value FROM json_each($2))
               GROUP BY key) AS taken
         WHERE d.id = taken.id",
    )
    .persistent(false)
    .bind_list(&ids[..])
    .bind_list(keys)
    .execute(connection)
    .timed::<DB>(STEP)
    .await?;
    // The no-op update waits for a transaction that is about to unblock the key.
    sql("
        INSERT INTO handstamp.blocked AS held (consumer, order_key)
        SELECT DISTINCT consumer, order_key FROM handstamp.dead_letters WHERE id {in $1} ORDER BY order_key, consumer
        ON CONFLICT (consumer, order_key) DO UPDATE SET blocked_at = held.blocked_at")
    .persistent(false)
    .bind_list(ids)
    .execute(connection)
    .timed::<DB>(STEP)
    .await
    .map(drop)
}

/// Returns whether a row's topic has several partitions, as far as its consumer has read them.
pub(crate) async fn is_scattered<DB: TransactionStore>(pool: &Pool<DB>, id: i64) -> Result<bool, Failure> {
    sql("
        SELECT EXISTS (SELECT 1 FROM handstamp.dead_letters d JOIN handstamp.progress p USING (consumer, topic)
                       WHERE d.id = $1 AND p.partition > 0)")
    .bind(id)
    .fetch_one(&mut *acquire(pool).await?)
    .timed::<DB>(STEP)
    .await
}

/// Makes a consumer's scheduled retries hold their keys, and those whose schedule has ended give up the keys that they held
/// only for it.
pub async fn hold_retries<DB: TransactionStore>(
    pool: &Pool<DB>,
    consumer: ConsumerId,
) -> Result<(), Failure> {
    // The conditions select the index `dead_letters_failed`.
    let ids: Vec<i64> = sql(expand!(
        "SELECT id FROM handstamp.dead_letters d {indexed dead_letters_failed}
         WHERE consumer = $1 AND reason = 'failed' AND order_key IS NULL AND closed_at IS NULL
           AND (overtaken = 0 OR replay_at IS NOT NULL) AND (replay_at IS NOT NULL) IS TRUE AND {may_take_key}
         ORDER BY id + 0",
        HOLDS
    ))
    .bind(consumer.0)
    .fetch_all(&mut *acquire(pool).await?)
    .timed::<DB>(STEP)
    .await?;
    for page in ids.chunks(PAGE) {
        let mut transaction = Transaction::begin(pool, HOUSEKEEPING).await?;
        take_keys::<DB>(transaction.connection(), page).await?;
        transaction.commit().await?;
    }
    let select = expand!(
        "SELECT id FROM handstamp.dead_letters {indexed dead_letters_key}
         WHERE consumer = $1 AND closed_at IS NULL AND reason <> 'stored' AND event_key IS NOT NULL AND {has_ended}",
        HOLDS
    );
    let ended: Vec<i64> =
        sql(select).bind(consumer.0).fetch_all(&mut *acquire(pool).await?).timed::<DB>(STEP).await?;
    for id in ended {
        let mut transaction = Transaction::begin(pool, HOUSEKEEPING).await?;
        let connection = transaction.connection();
        let locked = order_keys::lock::<DB>(connection, id).await?;
        sql(expand!(
            "UPDATE handstamp.dead_letters SET order_key = NULL WHERE id = $1 AND {has_ended}",
            HOLDS
        ))
        .persistent(false)
        .bind(id)
        .execute(connection)
        .timed::<DB>(STEP)
        .await?;
        order_keys::release::<DB>(connection, locked).await?;
        transaction.commit().await?;
    }
    Ok(())
}

/// Removes these rows' order keys. The caller has locked the keys, and releases them afterwards.
pub(super) async fn give_up_keys<DB: TransactionStore>(
    connection: &mut DB::Connection,
    ids: &[i64],
) -> Result<(), Failure> {
    sql("UPDATE handstamp.dead_letters SET order_key = NULL WHERE id {in $1}")
        .persistent(false)
        .bind_list(ids)
        .execute(connection)
        .timed::<DB>(STEP)
        .await
        .map(drop)
}

/// Moves a rescued message from its unit's order key to its own, so that it holds back only the messages with that.
pub(crate) async fn leave_unit<DB: TransactionStore>(
    pool: &Pool<DB>,
    id: i64,
    own: OrderDigest,
) -> Result<(), Failure> {
    let mut transaction = Transaction::begin(pool, HOUSEKEEPING).await?;
    move_row::<DB>(transaction.connection(), id, own).await?;
    transaction.commit().await
}

/// The same for those of a batch's rescued messages whose own key is blocked. Returns whether there were any.
pub(crate) async fn follow_dead_letters<DB: TransactionStore>(
    connections: &Connections<DB>,
    rescued: &[(i64, OrderDigest)],
) -> Result<bool, Failure> {
    let mut transaction =
        Transaction::begin_on(connections.acquire().await?, connections, HOUSEKEEPING).await?;
    let connection = transaction.connection();
    let ids: Vec<_> = rescued.iter().map(|(id, _)| *id).collect();
    let mut blocked = BTreeSet::new();
    // Units sort before messages' keys.
    if let Some(unit) = order_keys::lock_all::<DB>(connection, &ids).await?.pop() {
        let own: BTreeSet<_> = rescued.iter().map(|(_, own)| own).collect_set();
        for key in own {
            if keys::is_blocked::<DB>(connection, unit.consumer, key).timed::<DB>(STEP).await? {
                blocked.insert(key);
            }
        }
    }
    for (id, own) in rescued {
        if blocked.contains(own) {
            move_row::<DB>(connection, *id, *own).await?;
        }
    }
    transaction.commit().await.map(|()| !blocked.is_empty())
}

async fn move_row<DB: TransactionStore>(
    connection: &mut DB::Connection,
    id: i64,
    own: OrderDigest,
) -> Result<(), Failure> {
    let unit = order_keys::lock::<DB>(connection, id).await?;
    let consumer: Option<i16> = sql("
        UPDATE handstamp.dead_letters SET order_key = $2, gained_order_key = true
        WHERE id = $1 AND closed_at IS NULL RETURNING consumer")
    .persistent(false)
    .bind(id)
    .bind(&own[..])
    .fetch_optional(connection)
    .timed::<DB>(STEP)
    .await?;
    if let Some(consumer) = consumer {
        order_keys::block::<DB>(connection, ConsumerId(consumer), &own).await?;
    }
    order_keys::release::<DB>(connection, unit).await
}
