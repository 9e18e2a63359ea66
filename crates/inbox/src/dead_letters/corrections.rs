//! Replaces the payload of a dead letter. The row keeps its id, and so its place in its key's order.

use serde_json::json;
use sqlx::Pool;

use super::replay_plan::{ReplayLimits, ReplayPlan};
use super::{Selection, replays};
use crate::db::{Timed as _, audit, expand, sql};
use crate::failure::{Failure, FailureKind, Reason};
use crate::transaction::{HOUSEKEEPING, Transaction, TransactionStore};
use crate::waiting::job_state::DOUBT;
use crate::waiting::{ROW, WaitingRow, transitions};

/// What [`correct`] has done.
#[derive(Debug)]
pub struct Correction {
    /// The closed row that keeps the replaced payload. `None` if the dead letter already had the new one.
    pub original: Option<i64>,
    pub plan: ReplayPlan,
}

/// Checks that a dead letter's payload may be replaced, as far as its row tells.
fn check(letter: &WaitingRow) -> Result<(), Failure> {
    let has_reason = |reasons: [Reason; 2]| reasons.into_iter().any(|reason| letter.has_reason(reason));
    let obstacle = if letter.closed_at.is_some() {
        "is closed"
    } else if !letter.has_failed() {
        "has not failed, and only waits"
    } else if letter.crashes > 0 && letter.replay_at.is_some() {
        "is being retried; repeat the command when that attempt has ended"
    } else if has_reason([Reason::Unknown, Reason::TransactionEnded]) {
        MAY_HAVE_ACTED
    } else if has_reason([Reason::Collision, Reason::Resent]) {
        "has the event key of a message that has already had its answer; publish it with a new id"
    } else if letter.failure_job.is_some() {
        "has a failure job, which may have undone it; submit a new job"
    } else {
        return Ok(());
    };
    Err(refusal(letter.id, obstacle))
}

const MAY_HAVE_ACTED: &str = "may have taken effect with its present payload; replay or drop it as it is";

fn refusal(id: i64, obstacle: &str) -> Failure {
    Failure::new(
        FailureKind::Configuration,
        format!("nothing was corrected, because dead letter {id} {obstacle}"),
    )
}

/// Replaces a dead letter's payload, and schedules its replay. Unless `is_confirmed`, it only checks, and returns `None`.
///
/// # Errors
/// `Configuration` if the dead letter may not be corrected. After another error, repeating the call is safe.
pub async fn correct<DB: TransactionStore>(
    pool: &Pool<DB>,
    id: i64,
    payload: &[u8],
    is_confirmed: bool,
) -> Result<Option<Correction>, Failure> {
    let mut transaction = Transaction::begin(pool, HOUSEKEEPING).await?;
    let connection = transaction.connection();
    if is_confirmed {
        transitions::lock_for_closing::<DB>(connection, &[id]).await?;
    }
    let select = sql(expand!("{select_rows} WHERE d.id = $1", ROW)).persistent(false).bind(id);
    let letter: Option<WaitingRow> =
        select.fetch_optional(connection).timed::<DB>("reading the dead letters").await?;
    let letter = letter.ok_or_else(|| refusal(id, "does not exist"))?;
    check(&letter)?;
    let doubt =
        sql(expand!("SELECT ({is_in_doubt}) IS TRUE FROM handstamp.dead_letters d WHERE id = $1", DOUBT));
    if doubt.persistent(false).bind(id).fetch_one::<bool, _>(connection).timed::<DB>("reading leases").await?
    {
        return Err(refusal(id, MAY_HAVE_ACTED));
    }
    if !is_confirmed {
        return transaction.commit().await.map(|()| None);
    }
    let mut original = None;
    if letter.payload.as_deref() != Some(payload) {
        original = Some(transitions::replace_payload::<DB>(connection, &letter, payload).await?);
        let details = json!({ "letters": [id], "original": original });
        audit::record::<DB>(connection, "dlq correct", Some(&letter.consumer), &details).await?;
    }
    let selection = Selection { letters: vec![id], ..Selection::default() };
    let plan = replays::request_on::<DB>(connection, &selection, ReplayLimits::default()).await?;
    transaction.commit().await.map(|()| Some(Correction { original, plan }))
}
