//! How a row belongs to a tenant, and what operators see of tenants.
//!
//! The column `tenant` has the name. A row takes that tenant's turns if its `turn` is below -1, where no key's hash is.

use sqlx::Pool;

use super::key_hash;
use crate::db::{Dialect, Fragments, FromRow, Row, Timed as _, sql};
use crate::failure::Failure;
use crate::keys::key_names;
use crate::transaction::{HOUSEKEEPING, TransactionStore, begin_reading};
use handstamp_core::message::{Headers, Message};
use handstamp_core::tenant::TENANT;

/// Returns the `turn` of a tenant's rows. `handstamp.write_job` has a copy.
pub(crate) fn turn(tenant: &[u8]) -> i32 {
    -2 - key_hash(tenant) / 2
}

/// Returns the tenant in a job's headers.
pub(crate) fn of_job(headers: &Headers) -> Option<&[u8]> {
    headers.get_all(TENANT).next().flatten().filter(|tenant| !tenant.is_empty())
}

/// Conditions that hold if `:tenant` is null, or names the tenant of a timer or of the row `d`. Bind [`filter`].
///
/// A job has its tenant only in a header if its handler had none when it was submitted.
pub(crate) const OF_TENANT: Fragments = &[
    ("has_tenant_header", "({position headers, :tenant} > 0 OR {position headers, :named_tenant} > 0)"),
    ("is_timer_of_tenant", "(:tenant::bytea IS NULL OR {has_tenant_header})"),
    (
        "is_of_tenant",
        "(:tenant::bytea IS NULL OR d.tenant IN (substr(:tenant, 15), substr(:named_tenant::bytea, 15))
          OR d.tenant IS NULL AND d.source = 'apply' AND {has_tenant_header})",
    ),
];

/// Returns `:tenant` and `:named_tenant`: the encoded headers of the tenants that an operator's text [names](key_names).
pub(crate) fn filter(text: Option<&str>) -> (Option<Vec<u8>>, Option<Vec<u8>>) {
    let header =
        |tenant: &[u8]| Message::builder().header(TENANT, tenant).build().headers().as_encoded().to_vec();
    (text.map(str::as_bytes).map(header), text.and_then(key_names::named_by).as_deref().map(header))
}

/// One tenant's unfinished work in one consumer, without its timers.
#[derive(Clone, Debug)]
pub struct TenantBacklog {
    pub consumer: String,
    pub tenant: Vec<u8>,
    /// The rows that are due, and wait for a turn, a limit or their key.
    pub waiting: i64,
    pub running: i64,
    /// The rows that have failed, and will be retried.
    pub retrying: i64,
    /// The rows that no worker runs by itself.
    pub parked: i64,
    /// How long the first waiting row has been due.
    pub waited_seconds: Option<i64>,
}

impl FromRow for TenantBacklog {
    fn from_row<DB: Dialect>(row: &Row<DB>) -> sqlx::Result<Self> {
        Ok(Self {
            consumer: row.get("name")?,
            tenant: row.get("tenant")?,
            waiting: row.get("waiting")?,
            running: row.get("running")?,
            retrying: row.get("retrying")?,
            parked: row.get("parked")?,
            waited_seconds: row.get("waited")?,
        })
    }
}

/// Returns the tenants that have waited longest, first. It scans the backlog, because an index would slow every job.
pub async fn longest_waiting<DB: TransactionStore>(
    pool: &Pool<DB>,
    consumer: Option<&str>,
    limit: u32,
) -> Result<Vec<TenantBacklog>, Failure> {
    let statement = sql("
        -- :consumer, :limit
        SELECT c.name, d.tenant, count(*) FILTER (WHERE replay_at <= {now}) AS waiting,
               count(*) FILTER (WHERE replay_at > {now} AND taken > 0) AS running,
               count(*) FILTER (WHERE replay_at > {now} AND taken = 0 AND attempts + replays > 0) AS retrying,
               count(*) FILTER (WHERE replay_at IS NULL) AS parked,
               {unix {now} - min(replay_at) FILTER (WHERE replay_at <= {now})} AS waited
        FROM handstamp.dead_letters d JOIN handstamp.consumers c ON c.id = d.consumer
        WHERE d.tenant IS NOT NULL AND d.closed_at IS NULL AND (:consumer::text IS NULL OR c.name = :consumer)
        GROUP BY c.name, d.tenant ORDER BY waited DESC NULLS LAST, count(*) DESC, c.name, d.tenant LIMIT :limit");
    let statement = statement.persistent(false).bind(consumer).bind(i64::from(limit));
    let read = async {
        let mut transaction = begin_reading(pool).await?;
        let tenants: Vec<TenantBacklog> = statement.fetch_all(&mut *transaction).await?;
        transaction.commit().await.map(|()| tenants)
    };
    read.timed_by(HOUSEKEEPING, "reading tenants").await
}
