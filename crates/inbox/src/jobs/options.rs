//! Records the options of a handler that programs without it need, such as those that submit its jobs.

use sqlx::Pool;

use crate::api::HandlerSpec;
use crate::api::handler::{Handler, OnCollision, Options};
use crate::db::{ConsumerId, Timed as _, acquire, sql};
use crate::failure::Failure;
use crate::transaction::TransactionStore;
use handstamp_core::message::Arguments;
use handstamp_flow::{Order, Versions};

/// Like [`declare`], for a handler that no worker runs.
pub async fn declare_of<H: Handler<Arguments: Arguments>, DB: TransactionStore>(
    pool: &Pool<DB>,
    id: ConsumerId,
) -> Result<(), Failure> {
    declare(pool, id, &HandlerSpec::of::<H>()).await
}

/// Records a handler's options. They apply to the jobs that are submitted from now on.
pub async fn declare<DB: TransactionStore>(
    pool: &Pool<DB>,
    id: ConsumerId,
    spec: &HandlerSpec,
) -> Result<(), Failure> {
    let (step, is_ordered) = ("registering the consumer", spec.options.order != Order::None);
    let has_sequence = spec.versions.is_some_and(|guard| matches!(guard.versions, Versions::Sequence { .. }));
    let (on_reuse, volatile) =
        (on_reuse(&spec.options), serde_json::json!(spec.options.volatile).to_string());
    let connection = &mut *acquire(pool).await?;
    let (was_ordered, is_current): (bool, bool) = sql("
        SELECT orders_jobs, coalesce(has_sequence, false) = $2 AND coalesce(takes_period, false) = $3
                            AND coalesce(on_reuse, 'refuse') = $4 AND coalesce(volatile, '[]') = $5
        FROM handstamp.consumers LEFT JOIN handstamp.job_options ON consumer = id WHERE id = $1")
    .bind(id.0)
    .bind(has_sequence)
    .bind(spec.takes_period)
    .bind(on_reuse)
    .bind(&*volatile)
    .fetch_one(connection)
    .timed::<DB>(step)
    .await?;
    // A write would wait for SQLite's writer even if it changed nothing.
    if was_ordered != is_ordered {
        let update = sql("UPDATE handstamp.consumers SET orders_jobs = $2 WHERE id = $1").bind(id.0);
        update.bind(is_ordered).execute(connection).timed::<DB>(step).await?;
    }
    if !is_current {
        sql("
            INSERT INTO handstamp.job_options (consumer, has_sequence, takes_period, on_reuse, volatile)
            VALUES ($1, $2, $3, $4, $5)
            ON CONFLICT (consumer) DO UPDATE SET has_sequence = $2, takes_period = $3, on_reuse = $4, volatile = $5")
        .bind(id.0)
        .bind(has_sequence)
        .bind(spec.takes_period)
        .bind(on_reuse)
        .bind(&*volatile)
        .execute(connection)
        .timed::<DB>(step)
        .await?;
    }
    Ok(())
}

/// Returns what becomes of a submission that reuses an id with other contents.
fn on_reuse(options: &Options) -> &'static str {
    match options.on_collision {
        _ if options.upsert => "run",
        OnCollision::Park => "refuse",
        OnCollision::Skip | OnCollision::Off => "skip",
    }
}
