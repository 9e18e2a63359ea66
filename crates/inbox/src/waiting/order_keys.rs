//! Blocked order keys. While a key has an open row, later messages with that key wait.

use sha2::{Digest as _, Sha256};

use super::transitions;
use crate::db::{ConsumerId, Fragments, Timed as _, expand, sql};
use crate::failure::Failure;
use crate::keys::is_blocked;
use crate::transaction::TransactionStore;

/// The id of an order key's first open row. With `=`, `min` or `EXISTS`, the planner may walk the table, and read other keys'
/// backlogs.
pub(super) const FIRST_OPEN: Fragments = &[(
    "first_open",
    "(SELECT id FROM handstamp.dead_letters
      WHERE consumer = :consumer AND order_key BETWEEN :key AND :key AND closed_at IS NULL ORDER BY order_key, id LIMIT 1)",
)];

/// A blocked order key that this transaction has locked.
pub(crate) struct LockedKey {
    pub(super) consumer: ConsumerId,
    order_key: Vec<u8>,
}

/// Blocks an order key. No other transaction can unblock it until this one ends.
pub(crate) async fn block<DB: TransactionStore>(
    connection: &mut DB::Connection,
    consumer: ConsumerId,
    order_key: &[u8],
) -> Result<(), Failure> {
    // The no-op update locks an existing row, and so waits for a transaction that is about to delete it.
    sql("
        INSERT INTO handstamp.blocked AS held (consumer, order_key) VALUES ($1, $2)
        ON CONFLICT (consumer, order_key) DO UPDATE SET blocked_at = held.blocked_at")
    .bind(consumer.0)
    .bind(order_key)
    .execute(connection)
    .timed::<DB>("blocking messages behind a dead letter")
    .await
    .map(drop)
}

/// Unblocks an order key unless it has an open row.
pub(crate) async fn unblock_if_unused<DB: TransactionStore>(
    connection: &mut DB::Connection,
    consumer: ConsumerId,
    order_key: &[u8],
) -> Result<(), Failure> {
    sql(expand!(
        "-- :consumer, :key
         DELETE FROM handstamp.blocked WHERE consumer = :consumer AND order_key = :key AND {first_open} IS NULL",
        FIRST_OPEN
    ))
    .persistent(false)
    .bind(consumer.0)
    .bind(order_key)
    .execute(connection)
    .timed::<DB>("unblocking a message key")
    .await
    .map(drop)
}

/// What the first open row of a blocked key means for a new message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum KeyHead {
    /// A stored message that has not failed, and so will run soon.
    Stored,
    /// A worker is applying the key's blocked messages, and has nearly caught up.
    CatchingUp,
    Other,
}

/// How many seconds a key may be behind and count as nearly caught up. New messages then wait for at most that long.
const NEARLY_CAUGHT_UP: f64 = 5.0;

/// Returns whether a row has exactly this payload and tenant.
pub(crate) async fn has_payload<DB: TransactionStore>(
    connection: &mut DB::Connection,
    id: i64,
    payload: Option<&[u8]>,
    tenant: Option<&[u8]>,
) -> Result<bool, Failure> {
    sql("
        SELECT EXISTS (SELECT 1 FROM handstamp.dead_letters
                       WHERE id = $1 AND payload IS NOT DISTINCT FROM $2 AND tenant IS NOT DISTINCT FROM $3)")
    .persistent(false)
    .bind(id)
    .bind(payload)
    .bind(tenant)
    .fetch_one(connection)
    .timed::<DB>("looking for held messages")
    .await
}

/// Returns `None` if the key has no open row. A dead letter comes with its id and its event key.
pub(crate) async fn head<DB: TransactionStore>(
    connection: &mut DB::Connection,
    consumer: ConsumerId,
    order_key: &[u8],
) -> Result<Option<(KeyHead, Option<(i64, Vec<u8>)>)>, Failure> {
    let head: Option<(bool, bool, i64, Option<Vec<u8>>)> = sql("
        SELECT reason = 'stored' AND attempts = 0,
               reason = 'blocked' AND attempts = 0 AND taken > 0 AND parked_at > {now + $3},
               id, CASE WHEN reason NOT IN ('stored', 'blocked') THEN event_key END
        FROM handstamp.dead_letters
        WHERE consumer = $1 AND order_key BETWEEN $2 AND $2 AND closed_at IS NULL
        ORDER BY order_key, id LIMIT 1")
    .persistent(false)
    .bind(consumer.0)
    .bind(order_key)
    .bind(-NEARLY_CAUGHT_UP)
    .fetch_optional(connection)
    .timed::<DB>("looking for held messages")
    .await?;
    Ok(head.map(|head| match head {
        (true, ..) => (KeyHead::Stored, None),
        (_, true, ..) => (KeyHead::CatchingUp, None),
        (.., id, event_key) => (KeyHead::Other, event_key.map(|key| (id, key))),
    }))
}

/// Locks the blocked order key of an open row, if it has one, against workers that park behind it.
pub(crate) async fn lock<DB: TransactionStore>(
    connection: &mut DB::Connection,
    id: i64,
) -> Result<Option<LockedKey>, Failure> {
    Ok(lock_all::<DB>(connection, &[id]).await?.pop())
}

/// Locks the blocked order keys of open rows in sorted order, as every transaction with several does.
pub(crate) async fn lock_all<DB: TransactionStore>(
    connection: &mut DB::Connection,
    ids: &[i64],
) -> Result<Vec<LockedKey>, Failure> {
    let step = "locking a message key";
    let keys: Vec<(i16, Vec<u8>)> = sql("
        SELECT DISTINCT consumer, order_key FROM handstamp.dead_letters d
        WHERE id {in $1} AND (closed_at IS NULL) IS TRUE
          AND (SELECT true FROM handstamp.blocked b WHERE b.consumer = d.consumer AND b.order_key = d.order_key)
        ORDER BY order_key")
    .persistent(false)
    .bind_list(ids)
    .fetch_all(connection)
    .timed::<DB>(step)
    .await?;
    let mut locked = Vec::new();
    for (consumer, order_key) in keys {
        let consumer = ConsumerId(consumer);
        if is_blocked::<DB>(connection, consumer, &order_key).timed::<DB>(step).await? {
            locked.push(LockedKey { consumer, order_key });
        }
    }
    Ok(locked)
}

/// Unblocks a locked key that has no open row left, or queues its next one.
pub(crate) async fn release<DB: TransactionStore>(
    connection: &mut DB::Connection,
    locked: Option<LockedKey>,
) -> Result<(), Failure> {
    let Some(LockedKey { consumer, order_key }) = locked else { return Ok(()) };
    unblock_if_unused::<DB>(connection, consumer, &order_key).await?;
    transitions::queue_blocked::<DB>(connection, consumer, &order_key).await
}

/// The first 16 bytes of the SHA-256 of a source and of what orders its messages.
pub(crate) type OrderDigest = [u8; 16];

/// The order keys of a broker's ordering units sort below this, and those of messages above it.
const UNIT_KEYS_END: [u8; 6] = [0, 0, 0, 0, 0, 1];

/// No source's name contains a separator.
fn digest(source: &str, separator: u8, key: &[u8]) -> OrderDigest {
    let digest: [u8; 32] =
        Sha256::new().chain_update(source).chain_update([separator]).chain_update(key).finalize().into();
    std::array::from_fn(|index| digest[index])
}

/// Returns the order key of a message key. The messages of one unit that have none share another.
pub(crate) fn of_message(source: &str, key: Option<&[u8]>, unit: Option<i32>) -> Option<OrderDigest> {
    match key {
        Some(key) => Some(digest(source, 0, key)),
        None => unit.map(|unit| digest(source, 2, &unit.to_be_bytes())),
    }
}

/// Returns the order key that the rescued messages of a queue's ordering unit share.
pub(crate) fn of_unit(queue: &str, unit: &[u8]) -> OrderDigest {
    let mut key = digest(queue, 1, unit);
    key[..UNIT_KEYS_END.len()].fill(0);
    key
}

pub(crate) fn is_of_unit(order_key: &[u8]) -> bool {
    order_key < &UNIT_KEYS_END[..]
}
