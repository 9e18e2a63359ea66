//! Finds and resolves the calls that may have taken effect.

use sqlx::Pool;

use super::{effect, split_prefix};
use crate::db::{ConsumerId, Dialect, FromRow, Row, Session, Timed as _, acquire, sql};
use crate::failure::Failure;
use crate::transaction::TransactionStore;

/// A call that may have taken effect and whose lease has ended.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AbandonedCall {
    /// The name of the consumer whose handler made it.
    pub consumer: String,
    /// The key that was sent to the provider.
    pub idempotency_key: String,
    /// When it was made, in Unix seconds.
    pub called_at: i64,
}

impl FromRow for AbandonedCall {
    fn from_row<DB: Dialect>(row: &Row<DB>) -> sqlx::Result<Self> {
        Ok(Self { consumer: row.at(0)?, idempotency_key: row.at(1)?, called_at: row.at(2)? })
    }
}

/// Records that a call took effect, and returns whether it was open.
pub(crate) async fn confirm(session: &mut dyn Session, idempotency_key: &str) -> sqlx::Result<bool> {
    // A provider's account can serve several databases, and each gets the webhooks of all.
    const CONFIRM: &str = "
        UPDATE handstamp.leases SET confirmed = true
        WHERE effect = $1 AND CASE WHEN $2 = '' THEN substr(idempotency_key, 1, 3) <> 'db='
                                   ELSE substr(idempotency_key, 1, length($2)) = $2 END RETURNING ''";
    // After `rename_calls`, the lease's id no longer derives from the provider's key.
    const RENAMED: &str =
        "UPDATE handstamp.leases SET confirmed = true WHERE idempotency_key = $1 RETURNING ''";
    let (prefix, key) = split_prefix(idempotency_key);
    Ok(session.has_rows(CONFIRM, &[effect(key)[..].into(), prefix.into()]).await?
        || session.has_rows(RENAMED, &[idempotency_key.into()]).await?)
}

/// Returns up to 100 open calls whose lease has ended, oldest first. Omits calls whose waiting rows were dropped.
pub async fn abandoned<DB: TransactionStore>(pool: &Pool<DB>) -> Result<Vec<AbandonedCall>, Failure> {
    sql("
        SELECT c.name, l.idempotency_key, extract(epoch FROM l.called_at)::int8
        FROM handstamp.leases l JOIN handstamp.consumers c ON c.id = l.consumer
        WHERE l.open_calls > 0 AND NOT l.dropped AND coalesce(l.locked_until <= clock_timestamp(), true)
        ORDER BY l.called_at LIMIT 100")
    .sqlite(
        "SELECT c.name, l.idempotency_key, l.called_at / 1000
         FROM handstamp.leases l JOIN handstamp.consumers c ON c.id = l.consumer
         WHERE l.open_calls > 0 AND NOT l.dropped
           AND coalesce(l.locked_until <= {clock}, 1)
         ORDER BY l.called_at LIMIT 100",
    )
    .fetch_all(&mut *acquire(pool).await?)
    .timed::<DB>("reading leases")
    .await
}

/// Returns whether a consumer has calls that are running or may have taken effect.
pub(crate) async fn has_open_calls<DB: TransactionStore>(
    connection: &mut DB::Connection,
    consumer: ConsumerId,
) -> Result<bool, Failure> {
    sql("
        SELECT EXISTS (SELECT 1 FROM handstamp.leases
                       WHERE consumer = $1 AND open_calls > 0 AND NOT dropped)")
    .bind(consumer.0)
    .fetch_one(connection)
    .timed::<DB>("reading leases")
    .await
}

/// Selects among the calls that may have taken effect.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum OpenCalls {
    All,
    InProgress,
}

/// Returns those of these waiting rows that have such a call.
pub(crate) async fn with_calls<DB: TransactionStore>(
    connection: &mut DB::Connection,
    letters: &[i64],
    calls: OpenCalls,
) -> Result<Vec<i64>, Failure> {
    // With a join, SQLite would read every lease for each waiting row.
    sql("
        SELECT id FROM handstamp.dead_letters
        WHERE id {in $1} AND (consumer, event_key) IN (SELECT consumer, event_key FROM handstamp.leases
                                                       WHERE open_calls > 0 AND ($2 OR locked_until > {clock}))
        ORDER BY id")
    .bind_list(letters)
    .bind(calls == OpenCalls::All)
    .fetch_all(connection)
    .timed::<DB>("reading leases")
    .await
}

/// Marks the calls of these waiting rows as dropped.
pub(crate) async fn drop_calls<DB: TransactionStore>(
    connection: &mut DB::Connection,
    letters: &[i64],
) -> Result<(), Failure> {
    sql("
        UPDATE handstamp.leases SET dropped = true
        WHERE (consumer, event_key) IN (SELECT consumer, event_key FROM handstamp.dead_letters WHERE id {in $1})")
    .bind_list(letters)
    .execute(connection)
    .timed::<DB>("resolving the external calls of dead letters")
    .await
    .map(drop)
}

/// Lets the messages of a renamed consumer find the calls that outlived their dropped rows. Each call keeps the key that the
/// provider has seen.
pub(crate) async fn rename_calls<DB: TransactionStore>(
    connection: &mut DB::Connection,
    consumer: ConsumerId,
    name: &str,
) -> Result<(), Failure> {
    let step = "renaming external calls";
    let calls: Vec<(Vec<u8>, String)> =
        sql("SELECT effect, idempotency_key FROM handstamp.leases WHERE consumer = $1 AND (open_calls > 0 OR confirmed)")
            .bind(consumer.0)
            .fetch_all(connection)
            .timed::<DB>(step)
            .await?;
    for (old, idempotency_key) in calls {
        // A key that was too long for the provider is known only by its hash.
        let Some((_, key)) = split_prefix(&idempotency_key).1.split_once(':') else { continue };
        sql("UPDATE handstamp.leases SET effect = $2 WHERE effect = $1 AND NOT EXISTS (SELECT 1 FROM handstamp.leases WHERE effect = $2)")
            .bind(old)
            .bind(effect(&format!("{name}:{key}")).to_vec())
            .execute(connection)
            .timed::<DB>(step)
            .await?;
    }
    Ok(())
}
