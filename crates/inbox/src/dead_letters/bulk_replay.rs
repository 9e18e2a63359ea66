//! Replays dead letters that an operator selected as a group, without inspecting each.

use serde_json::json;
use sqlx::Pool;

use super::replay_plan::ReplayPlan;
use super::replays;
use crate::db::audit;
use crate::failure::Failure;
use crate::transaction::{HOUSEKEEPING, Transaction, TransactionStore};
use crate::waiting::transitions;

/// Requests a replay of the open dead letters among `ids`.
///
/// [`replays::request`] takes an explicit ID as permission to repeat an effect that may
/// already have happened. This function does not.
///
/// # Errors
/// `Environment` or `CommitUnknown`; repeating the request is harmless.
pub async fn request<DB: TransactionStore>(pool: &Pool<DB>, ids: &[i64]) -> Result<ReplayPlan, Failure> {
    let mut transaction = Transaction::begin(pool, HOUSEKEEPING).await?;
    let connection = transaction.connection();
    let open = replays::candidates::<DB>(connection, ids, replays::FOLLOWERS).await?;
    let plan = ReplayPlan::of(&ids.iter().copied().collect(), &open, false);
    if !plan.letters.is_empty() {
        let (taking, keys) = plan.taking(&open, false);
        keys.block::<DB>(connection).await?;
        transitions::schedule_now::<DB>(connection, &plan.letters).await?;
        transitions::take_keys::<DB>(connection, &taking).await?;
        keys.release::<DB>(connection).await?;
        audit::record::<DB>(connection, "dlq replay", None, &json!({ "letters": plan.letters })).await?;
    }
    transaction.commit().await?;
    Ok(plan)
}
