//! Declares a handler's options to the programs that submit its jobs.

use sqlx::Pool;

use super::HandlerSpec;
use super::handler::{Handler, OnCollision, Options};
use crate::db::ConsumerId;
use crate::failure::Failure;
use crate::jobs::options::{self, JobOptions};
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
    let job_options = JobOptions {
        is_ordered: spec.options.order != Order::None,
        has_tenants: spec.options.tenant.is_some(),
        has_sequence: spec.versions.is_some_and(|guard| matches!(guard.versions, Versions::Sequence { .. })),
        takes_period: spec.takes_period,
        on_reuse: on_reuse(&spec.options),
        volatile: serde_json::json!(spec.options.volatile).to_string(),
    };
    options::record(pool, id, job_options).await
}

/// Returns what becomes of a submission that reuses an id with other contents.
fn on_reuse(options: &Options) -> &'static str {
    match options.on_collision {
        _ if options.upsert => "run",
        OnCollision::Park => "refuse",
        OnCollision::Skip | OnCollision::Off => "skip",
    }
}
