//! Erases the contents of closed dead letters.
//!
//! No statement reopens, runs or forwards a closed row, so its missing payload is never taken for a tombstone. The row
//! stays, because sequences and truncation recovery look for dropped messages.

use std::time::Duration;

use serde_json::json;
use sqlx::Pool;

use super::Selection;
use crate::db::{Timed as _, acquire, audit, expand, seconds, sql};
use crate::failure::Failure;
use crate::transaction::{HOUSEKEEPING, Transaction, TransactionStore};
use crate::waiting::tenants::{self, OF_TENANT};
use crate::waiting::transitions;

/// The most dead letters per transaction. Each may free megabytes.
pub(crate) const BATCH: u16 = 200;

/// Narrows a [`Selection`] to the dead letters that match every field that is set.
#[derive(Clone, Debug, Default)]
pub struct ErasureFilter {
    /// The stored form of the idempotency key.
    pub event_key: Option<Vec<u8>>,
    pub message_key: Option<Vec<u8>>,
    /// Another message key that matches too.
    pub named_key: Option<Vec<u8>>,
    /// The minimum time since it was closed.
    pub closed_for: Option<Duration>,
}

/// The ids of matching rows that still have their contents, in ascending order.
#[derive(Clone, Debug, Default)]
pub struct Unerased {
    pub closed: Vec<i64>,
    /// These cannot be erased yet.
    pub open: Vec<i64>,
}

/// Finds the matching rows, open or closed. Unlike a listing, it includes stored and enqueued messages.
pub async fn find<DB: TransactionStore>(
    pool: &Pool<DB>,
    selection: &Selection,
    filter: &ErasureFilter,
) -> Result<Unerased, Failure> {
    let (tenant, named_tenant) = tenants::filter(selection.tenant.as_deref());
    let rows: Vec<(i64, bool)> = sql(expand!("
        -- :ids, :consumer, :reason, :topic, :event_key, :message_key, :named_key, :closed_for, :tenant, :named_tenant
        SELECT d.id, d.closed_at IS NOT NULL
        FROM handstamp.dead_letters d JOIN handstamp.consumers c ON c.id = d.consumer
        WHERE d.erased_at IS NULL AND (:ids::int8[] = {empty} OR d.id {in :ids} OR d.outcome = 'corrected' AND d.version {in :ids})
          AND (:consumer::text IS NULL OR c.name = :consumer) AND (:reason::text IS NULL OR d.reason = :reason)
          AND (:topic::text IS NULL OR coalesce(d.topic, d.source) = :topic)
          AND (:event_key::bytea IS NULL OR d.event_key = :event_key)
          AND (:message_key::bytea IS NULL OR d.message_key IN (:message_key, :named_key))
          AND (:closed_for::int4 IS NULL OR d.closed_at <= {now + -:closed_for}) AND {is_of_tenant}
        ORDER BY d.id", OF_TENANT))
    .bind_list(&selection.letters)
    .bind(&selection.consumer)
    .bind(&selection.reason)
    .bind(&selection.topic)
    .bind(filter.event_key.as_deref())
    .bind(filter.message_key.as_deref())
    .bind(filter.named_key.as_deref())
    .bind(filter.closed_for.map(seconds)).bind(tenant).bind(named_tenant)
    .fetch_all(&mut *acquire(pool).await?)
    .timed_by(HOUSEKEEPING, "reading the dead letters")
    .await?;
    let mut found = Unerased::default();
    for (id, is_closed) in rows {
        let ids = if is_closed { &mut found.closed } else { &mut found.open };
        ids.push(id);
    }
    Ok(found)
}

/// Erases the closed dead letters among `ids`, and returns those that it changed.
///
/// Each batch commits with an audit entry for `consumer`. It lists only ids, because a key can be personal data.
/// After an error, earlier batches stay erased, and retrying is safe.
pub async fn erase<DB: TransactionStore>(
    pool: &Pool<DB>,
    consumer: Option<&str>,
    ids: &[i64],
) -> Result<Vec<i64>, Failure> {
    let mut erased = Vec::new();
    for batch in ids.chunks(usize::from(BATCH)) {
        let mut transaction = Transaction::begin(pool, HOUSEKEEPING).await?;
        let connection = transaction.connection();
        let letters = transitions::erase::<DB>(connection, batch).await?;
        if !letters.is_empty() {
            audit::record::<DB>(connection, "dlq erase", consumer, &json!({ "letters": letters })).await?;
        }
        transaction.commit().await?;
        erased.extend(letters);
    }
    Ok(erased)
}
