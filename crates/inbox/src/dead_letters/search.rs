//! Finds the rows that an operator's text can name.

use sqlx::Pool;

use crate::db::{Timed as _, acquire, expand, sql};
use crate::failure::Failure;
use crate::keys::key_names;
use crate::transaction::{HOUSEKEEPING, TransactionStore};
use crate::waiting::tenants::{self, OF_TENANT};
use handstamp_core::key::Key;

/// Returns the unerased rows with this message key, job key, job id, timer name or tenant. Open ones come first.
pub async fn matching<DB: TransactionStore>(
    pool: &Pool<DB>,
    text: &str,
    limit: u32,
) -> Result<Vec<i64>, Failure> {
    let (tenant, named_tenant) = tenants::filter(Some(text));
    sql(expand!(
        "-- :key, :named_key, :job_id, :name, :tenant, :named_tenant, :limit
         SELECT id FROM handstamp.dead_letters d
         WHERE erased_at IS NULL
           AND (message_key IN (:key, :named_key) OR event_key = :job_id OR timer_name = :name OR {is_of_tenant})
         ORDER BY closed_at IS NOT NULL, id LIMIT :limit",
        OF_TENANT
    ))
    .bind(text.as_bytes())
    .bind(key_names::named_by(text))
    .bind(Key::text(text).ok().map(|key| key.stored()))
    .bind(text)
    .bind(tenant)
    .bind(named_tenant)
    .bind(i64::from(limit))
    .fetch_all(&mut *acquire(pool).await?)
    .timed_by(HOUSEKEEPING, "reading the dead letters")
    .await
}
