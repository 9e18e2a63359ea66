//! Blocked order keys. While a key has an open dead letter or stored message, later messages with that key wait.

use crate::failure::Failure;
use crate::store::Store;
use crate::store::consumers::ConsumerId;
use crate::store::replays::STOPPED;
use crate::store::sql::{Timed as _, sql};

/// A blocked order key that this transaction has locked.
pub(crate) struct LockedKey {
    consumer: ConsumerId,
    order_key: Vec<u8>,
}

/// Blocks an order key. No other transaction can unblock it until this one ends.
pub(crate) async fn block<DB: Store>(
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

/// Returns whether an order key is blocked. If so, no other transaction can unblock it until this one ends.
pub(crate) async fn is_blocked<DB: Store>(
    connection: &mut DB::Connection,
    consumer: ConsumerId,
    order_key: &[u8],
) -> sqlx::Result<bool> {
    // Unlike a row lock, an update fails a transaction whose snapshot lacks what this one parks.
    let found: Option<i32> = sql("
        UPDATE handstamp.blocked SET blocked_at = blocked_at WHERE consumer = $1 AND order_key = $2
        RETURNING 1")
    .sqlite("SELECT 1 FROM handstamp.blocked WHERE consumer = $1 AND order_key = $2")
    .bind(consumer.0)
    .bind(order_key)
    .fetch_optional(connection)
    .await?;
    Ok(found.is_some())
}

/// Unblocks an order key unless it has an open row.
pub(crate) async fn unblock_if_unused<DB: Store>(
    connection: &mut DB::Connection,
    consumer: ConsumerId,
    order_key: &[u8],
) -> Result<(), Failure> {
    sql("
        DELETE FROM handstamp.blocked WHERE consumer = $1 AND order_key = $2
          AND NOT EXISTS (SELECT 1 FROM handstamp.dead_letters
                          WHERE consumer = $1 AND order_key = $2 AND closed_at IS NULL)")
    .bind(consumer.0)
    .bind(order_key)
    .execute(connection)
    .timed::<DB>("unblocking an order key")
    .await
    .map(drop)
}

/// Returns whether an order key's first open row is a stored message that has not failed, and so will run soon.
pub(crate) async fn starts_with_untried<DB: Store>(
    connection: &mut DB::Connection,
    consumer: ConsumerId,
    order_key: &[u8],
) -> Result<bool, Failure> {
    let is_untried: Option<bool> = sql("
        SELECT reason = 'stored' AND attempts = 0 FROM handstamp.dead_letters
        WHERE consumer = $1 AND order_key BETWEEN $2 AND $2 AND closed_at IS NULL
        ORDER BY order_key, id LIMIT 1")
    .bind(consumer.0)
    .bind(order_key)
    .fetch_optional(connection)
    .timed::<DB>("looking for stored messages")
    .await?;
    Ok(is_untried == Some(true))
}

/// Locks the blocked order key of an open dead letter, if it has one, against workers that park behind it.
pub(crate) async fn lock<DB: Store>(
    connection: &mut DB::Connection,
    id: i64,
) -> Result<Option<LockedKey>, Failure> {
    let step = "locking an order key";
    let row: Option<(i16, Option<Vec<u8>>)> = sql("
        SELECT consumer, order_key FROM handstamp.dead_letters WHERE id = $1 AND closed_at IS NULL")
    .persistent(false)
    .bind(id)
    .fetch_optional(connection)
    .timed::<DB>(step)
    .await?;
    let Some((consumer, Some(order_key))) = row else { return Ok(None) };
    let consumer = ConsumerId(consumer);
    let is_blocked = is_blocked::<DB>(connection, consumer, &order_key).timed::<DB>(step).await?;
    Ok(is_blocked.then_some(LockedKey { consumer, order_key }))
}

/// Unblocks a locked key that has no open dead letter left.
pub(crate) async fn release<DB: Store>(
    connection: &mut DB::Connection,
    locked: Option<LockedKey>,
    replay_next: bool,
) -> Result<(), Failure> {
    let Some(LockedKey { consumer, order_key }) = locked else { return Ok(()) };
    unblock_if_unused::<DB>(connection, consumer, &order_key).await?;
    // Schedule the next blocked dead letter, even if it was parked after the replay was requested.
    sql("
        UPDATE handstamp.dead_letters SET replay_at = {now}, replay_error = NULL, taken = 0
        WHERE id = (SELECT min(id) FROM handstamp.dead_letters
                    WHERE consumer = $1 AND order_key = $2 AND closed_at IS NULL)
          AND reason = 'blocked' AND replay_at IS NULL AND $3 AND replay_error IS DISTINCT FROM $4")
    .bind(consumer.0)
    .bind(&order_key)
    .bind(replay_next)
    .bind(STOPPED)
    .execute(connection)
    .timed::<DB>("unblocking an order key")
    .await
    .map(drop)
}
