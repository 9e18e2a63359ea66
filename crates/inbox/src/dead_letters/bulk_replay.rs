//! Replays dead letters that an operator selected as a group, without inspecting each.

use serde_json::json;
use sqlx::Pool;

use super::replay_plan::{ReplayCandidate, ReplayPlan};
use super::replays;
use crate::db::{acquire, audit};
use crate::failure::Failure;
use crate::transaction::{HOUSEKEEPING, Transaction, TransactionStore};
use crate::waiting::transitions;

/// Predicts what [`request`] does with any subset of some dead letters.
pub struct BulkPreview(Vec<ReplayCandidate>);

impl BulkPreview {
    pub async fn load<DB: TransactionStore>(pool: &Pool<DB>, ids: &[i64]) -> Result<Self, Failure> {
        replays::candidates::<DB>(&mut *acquire(pool).await?, ids).await.map(Self)
    }

    pub fn plan(&self, ids: &[i64]) -> ReplayPlan {
        ReplayPlan::of(&ids.iter().copied().collect(), &self.0, false)
    }
}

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
    let plan = BulkPreview(replays::candidates::<DB>(connection, ids).await?).plan(ids);
    if !plan.letters.is_empty() {
        transitions::schedule_now::<DB>(connection, &plan.letters).await?;
        audit::record::<DB>(connection, "dlq replay", None, &json!({ "letters": plan.letters })).await?;
    }
    transaction.commit().await?;
    Ok(plan)
}
