//! Lists jobs for operators.

use sqlx::Pool;

use super::JobRow;
use crate::db::{Timed as _, expand, prepare_search, sql};
use crate::dead_letters;
use crate::failure::{Failure, FailureKind};
use crate::keys::key_names;
use crate::transaction::{HOUSEKEEPING, TransactionStore, begin_reading};
use crate::waiting::tenants::{self, OF_TENANT};
use crate::waiting::{ROW, WaitingRow};

/// Selects the jobs that match every field that is set.
#[derive(Clone, Copy, Debug, Default)]
pub struct JobFilter<'a> {
    pub consumer: Option<&'a str>,
    /// See [`key_names`].
    pub key: Option<&'a str>,
    pub tenant: Option<&'a str>,
}

/// Returns the oldest jobs, including failed ones, with ids above `after`. Each has only the start of its payload.
pub async fn list<DB: TransactionStore>(
    pool: &Pool<DB>,
    filter: JobFilter<'_>,
    after: i64,
    limit: u32,
) -> Result<Vec<JobRow>, Failure> {
    let statement = sql(expand!(
        "-- :consumer, :key, :named_key, :after, :limit, :tenant, :named_tenant
         {select_summaries} WHERE d.id > :after
           AND ({is_job} AND d.closed_at IS NULL AND (:consumer::text IS NULL OR c.name = :consumer)
                AND (:key::bytea IS NULL OR d.message_key IN (:key, :named_key)) AND {is_of_tenant}) IS TRUE
         ORDER BY d.id LIMIT :limit",
        ROW,
        OF_TENANT
    ));
    let (tenant, named_tenant) = tenants::filter(filter.tenant);
    let statement = statement
        .bind(filter.consumer)
        .bind(filter.key.map(str::as_bytes))
        .bind(filter.key.and_then(key_names::named_by))
        .bind(after)
        .bind(i64::from(limit))
        .bind(tenant)
        .bind(named_tenant);
    let read = async {
        let mut transaction = begin_reading(pool).await?;
        prepare_search::<DB>(&mut transaction).await?;
        let rows: Vec<WaitingRow> = statement.fetch_all(&mut *transaction).await?;
        transaction.commit().await.map(|()| rows)
    };
    Ok(read.timed_by(HOUSEKEEPING, "reading jobs").await?.into_iter().filter_map(JobRow::of).collect())
}

/// Looks up a job. Fails with `Configuration` if there is none.
pub async fn show<DB: TransactionStore>(pool: &Pool<DB>, id: i64) -> Result<JobRow, Failure> {
    let text = match dead_letters::show(pool, id).await.map(JobRow::of) {
        Ok(Some(job)) => return Ok(job),
        Ok(None) => format!("{id} is a dead letter or stored message; see `handstamp dlq show {id}`"),
        Err(failure) if failure.kind() == FailureKind::Configuration => {
            format!(
                "there is no job {id}; it may have finished, or been postponed to a timer. That is a row number: \
                 for the id that `submit` returned, use --consumer and --id"
            )
        }
        Err(failure) => return Err(failure),
    };
    Err(Failure::new(FailureKind::Configuration, text))
}
