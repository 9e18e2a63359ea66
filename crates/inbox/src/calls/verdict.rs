//! Records what an operator has found out about calls in doubt.
//!
//! A failure job may refund money. So a job gets one only once it is certain that the job has not acted.

use crate::db::{Fragments, Timed as _, expand, sql};
use crate::failure::{Failure, FailureKind};
use crate::transaction::TransactionStore;
use crate::waiting::job_state::{DOUBT, JOB_STATE};
use crate::waiting::transitions;

const STEP: &str = "resolving external calls";
const CALLS: Fragments = &[(
    "of_rows",
    "WHERE (consumer, event_key) IN (SELECT consumer, event_key FROM handstamp.dead_letters
                                         WHERE id {in $1} AND closed_at IS NULL AND reason <> 'collision')",
)];

/// Whether a message in doubt has taken effect.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Verdict {
    /// It counts as applied, although its handler's statements never run.
    Acted,
    /// It counts as failed.
    NotActed,
}

/// Returns why these rows cannot be closed: one needs a verdict and there is none, or the verdict contradicts what is known.
pub(crate) async fn objection<DB: TransactionStore>(
    connection: &mut DB::Connection,
    ids: &[i64],
    verdict: Option<Verdict>,
) -> Result<Option<String>, Failure> {
    const SELECT: &str =
        "SELECT min(id) FROM handstamp.dead_letters d WHERE id {in $1} AND closed_at IS NULL AND {refuses}";
    const HAS_ACTED: &str = "d.reason <> 'collision' AND (d.consumer, d.event_key) IN (
                                 SELECT consumer, event_key FROM handstamp.leases WHERE confirmed OR succeeded)";
    let (select, problem) = match verdict {
        None => (
            expand!(SELECT, &[("refuses", "{needs_verdict}")], DOUBT, JOB_STATE),
            "may have taken effect, and its failure job depends on that; look it up at the provider, then add --acted or \
             --not-acted",
        ),
        Some(Verdict::Acted) => (
            expand!(SELECT, &[("refuses", "NOT ({is_in_doubt})")], DOUBT),
            "has no call that may have taken effect; drop it without --acted",
        ),
        Some(Verdict::NotActed) => (
            expand!(SELECT, &[("refuses", HAS_ACTED)]),
            "has a call that is known to have succeeded; replay it, or drop it with --acted",
        ),
    };
    let refusing: Option<i64> =
        sql(select).persistent(false).bind_list(ids).fetch_one(connection).timed::<DB>(STEP).await?;
    Ok(refusing.map(|id| format!("dead letter {id} {problem}")))
}

/// Applies a verdict to locked rows that are about to be closed.
///
/// # Errors
/// `Configuration` if there is an [`objection`].
pub(crate) async fn settle<DB: TransactionStore>(
    connection: &mut DB::Connection,
    ids: &[i64],
    verdict: Option<Verdict>,
) -> Result<(), Failure> {
    if let Some(objection) = objection::<DB>(connection, ids, verdict).await? {
        return Err(Failure::new(
            FailureKind::Configuration,
            format!("nothing was dropped, because {objection}"),
        ));
    }
    let record = match verdict {
        None => return Ok(()),
        // A redelivery is then applied without a call.
        Some(Verdict::Acted) => expand!("UPDATE handstamp.leases SET confirmed = true {of_rows}", CALLS),
        Some(Verdict::NotActed) => expand!("DELETE FROM handstamp.leases {of_rows}", CALLS),
    };
    sql(record).persistent(false).bind_list(ids).execute(connection).timed::<DB>(STEP).await?;
    transitions::end_doubt::<DB>(connection, ids).await
}
