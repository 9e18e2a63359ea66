//! Records the options of a handler that programs without it need, such as those that submit its jobs.

use sqlx::Pool;

use crate::db::{ConsumerId, Timed as _, acquire, sql};
use crate::failure::Failure;
use crate::transaction::TransactionStore;

#[expect(clippy::struct_excessive_bools, reason = "they are independent options")]
pub(crate) struct JobOptions {
    pub(crate) is_ordered: bool,
    pub(crate) has_tenants: bool,
    pub(crate) has_sequence: bool,
    pub(crate) takes_period: bool,
    pub(crate) on_reuse: &'static str,
    /// A JSON array of pointers.
    pub(crate) volatile: String,
}

pub(crate) async fn record<DB: TransactionStore>(
    pool: &Pool<DB>,
    id: ConsumerId,
    options: JobOptions,
) -> Result<(), Failure> {
    let JobOptions { is_ordered, has_tenants, has_sequence, takes_period, on_reuse, volatile } = options;
    let step = "registering the consumer";
    let connection = &mut *acquire(pool).await?;
    let (was_ordered, had_tenants, is_current): (bool, bool, bool) = sql("
        SELECT orders_jobs, has_tenants,
               coalesce(has_sequence, false) = $2 AND coalesce(takes_period, false) = $3
               AND coalesce(on_reuse, '') = $4 AND coalesce(volatile, '[]') = $5
        FROM handstamp.consumers LEFT JOIN handstamp.job_options ON consumer = id WHERE id = $1")
    .bind(id.0)
    .bind(has_sequence)
    .bind(takes_period)
    .bind(on_reuse)
    .bind(&*volatile)
    .fetch_one(connection)
    .timed::<DB>(step)
    .await?;
    // A write would wait for SQLite's writer even if it changed nothing.
    if (was_ordered, had_tenants) != (is_ordered, has_tenants) {
        let update =
            sql("UPDATE handstamp.consumers SET orders_jobs = $2, has_tenants = $3 WHERE id = $1").bind(id.0);
        update.bind(is_ordered).bind(has_tenants).execute(connection).timed::<DB>(step).await?;
    }
    if !is_current {
        sql("
            INSERT INTO handstamp.job_options (consumer, has_sequence, takes_period, on_reuse, volatile)
            VALUES ($1, $2, $3, $4, $5)
            ON CONFLICT (consumer) DO UPDATE SET has_sequence = $2, takes_period = $3, on_reuse = $4, volatile = $5")
        .bind(id.0)
        .bind(has_sequence)
        .bind(takes_period)
        .bind(on_reuse)
        .bind(&*volatile)
        .execute(connection)
        .timed::<DB>(step)
        .await?;
    }
    Ok(())
}
