//! Tells an operator about the jobs of `on_dead`, and keeps a replay from running beside one.

use std::collections::BTreeMap;
use std::fmt::{self, Display, Formatter};

use sqlx::Pool;

use super::replay_plan::ReplayPlan;
use crate::calls::Verdict;
use crate::db::{Fragments, SqlxSession, Timed as _, acquire, expand, sql};
use crate::failure::{Failure, unless_denied};
use crate::transaction::{HOUSEKEEPING, TransactionStore};
use crate::waiting::job_copies::{FoundJob, JobKeys, KEYED_BY_ID};
use crate::waiting::job_state::DOUBT;
use crate::waiting::job_state::{JOB_STATE, JobState};
pub use crate::waiting::transitions::FailureJobCounts;
use handstamp_core::message::Message;
use handstamp_core::record::EVENT_ID;

const STEP: &str = "reading failure jobs";

/// A failure job that was submitted. It displays as a clause with its id and its state.
#[derive(Clone, Debug)]
pub struct FailureJob {
    pub id: String,
    /// `None` if it has ended, and nothing records how.
    pub state: Option<JobState>,
    row: Option<i64>,
    timer: Option<String>,
}

impl FailureJob {
    /// Returns the command that ends it without running it, or `None` if it has ended.
    pub fn cancel_command(&self) -> Option<String> {
        Some(match (self.state?, self.row) {
            (JobState::Applied | JobState::Cancelled, _) => return None,
            (JobState::Failed | JobState::Stopped, Some(row)) => format!("handstamp dlq drop {row} --yes"),
            (_, Some(row)) => format!("handstamp jobs cancel {row} --yes"),
            (_, None) => {
                format!("handstamp timers cancel {} --yes", self.timer.as_deref().unwrap_or_default())
            }
        })
    }
}

impl Display for FailureJob {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        let Some(state) = self.state else {
            return write!(f, "{} has ended, and nothing records whether it applied", self.id);
        };
        let verb = match state {
            JobState::Applied | JobState::Failed => "has",
            JobState::Cancelled | JobState::Stopped => "was",
            _ => "is",
        };
        write!(f, "{} {verb} {}", self.id, state.as_str())
    }
}

/// Returns each consumer's failure handler, or `None` to a role that may not read those.
pub async fn handlers<DB: TransactionStore>(
    pool: &Pool<DB>,
) -> Result<Option<BTreeMap<String, String>>, Failure> {
    let pairs: Result<Vec<(String, String)>, Failure> = sql("
        SELECT c.name, h.name FROM handstamp.failure_handlers f
        JOIN handstamp.consumers c ON c.id = f.consumer JOIN handstamp.consumers h ON h.id = f.handler")
    .fetch_all(&mut *acquire(pool).await?)
    .timed::<DB>(STEP)
    .await;
    Ok(unless_denied(pairs)?.map(BTreeMap::from_iter))
}

/// Counts the failure jobs that these rows get if they are dropped or fail permanently. It also counts a job whose id has
/// applied, which gets none. Returns `None` to a role that may not read the failure handlers.
pub async fn expected<DB: TransactionStore>(
    pool: &Pool<DB>,
    rows: &[i64],
) -> Result<Option<FailureJobCounts>, Failure> {
    expected_with_verdict(pool, rows, None).await
}

/// Like [`expected`], for a drop that settles the calls in doubt.
pub async fn expected_with_verdict<DB: TransactionStore>(
    pool: &Pool<DB>,
    rows: &[i64],
    verdict: Option<Verdict>,
) -> Result<Option<FailureJobCounts>, Failure> {
    const LACKS_ONE: Fragments = &[(
        "is_counted",
        "closed_at IS NULL AND {is_job} AND failure_job IS NULL AND reason <> 'collision' AND NOT ({stays_in_doubt})",
    )];
    let text = if verdict == Some(Verdict::NotActed) {
        expand!(COUNT, JOB_STATE, LACKS_ONE, &[("stays_in_doubt", "false")])
    } else {
        expand!(COUNT, JOB_STATE, LACKS_ONE, DOUBT, &[("stays_in_doubt", "{is_in_doubt}")])
    };
    count(pool, text, rows).await
}

/// Like [`expected`], for a replay that workers may already have run.
pub async fn expected_of_replay<DB: TransactionStore>(
    pool: &Pool<DB>,
    plan: &ReplayPlan,
) -> Result<Option<FailureJobCounts>, Failure> {
    let text = expand!(COUNT, JOB_STATE, &[("is_counted", "{is_job} AND reason <> 'collision'")]);
    count(pool, text, &plan.without_failure_job()).await
}

/// Counts the failure jobs that a replay has caused.
pub async fn submitted_by_replay<DB: TransactionStore>(
    pool: &Pool<DB>,
    plan: &ReplayPlan,
) -> Result<Option<FailureJobCounts>, Failure> {
    count(pool, expand!(COUNT, &[("is_counted", "failure_job IS NOT NULL")]), &plan.without_failure_job())
        .await
}

const COUNT: &str = "
    SELECT h.name, count(*)
    FROM (SELECT DISTINCT consumer, event_key FROM handstamp.dead_letters d WHERE id {in $1} AND {is_counted}) AS jobs
    JOIN handstamp.failure_handlers f ON f.consumer = jobs.consumer JOIN handstamp.consumers h ON h.id = f.handler
    GROUP BY h.name";

async fn count<DB: TransactionStore>(
    pool: &Pool<DB>,
    text: &'static str,
    rows: &[i64],
) -> Result<Option<FailureJobCounts>, Failure> {
    let counts: Result<Vec<(String, i64)>, Failure> =
        sql(text).bind_list(rows).fetch_all(&mut *acquire(pool).await?).timed_by(HOUSEKEEPING, STEP).await;
    let unsigned = |(handler, jobs): (String, i64)| (handler, jobs.unsigned_abs());
    Ok(unless_denied(counts)?.map(|counts| counts.into_iter().map(unsigned).collect()))
}

/// Looks up the failure job with this id.
pub async fn find<DB: TransactionStore>(pool: &Pool<DB>, id: &str) -> Result<FailureJob, Failure> {
    look_up::<DB>(&mut *acquire(pool).await?, id).timed_by(HOUSEKEEPING, STEP).await
}

/// Asks every consumer, because `on_dead` may have changed since.
async fn look_up<DB: TransactionStore>(
    connection: &mut DB::Connection,
    id: &str,
) -> sqlx::Result<FailureJob> {
    let consumers: Vec<String> = sql(expand!(
        "SELECT name FROM handstamp.consumers WHERE {is_keyed_by_id}
         ORDER BY id NOT IN (SELECT handler FROM handstamp.failure_handlers)",
        KEYED_BY_ID
    ))
    .fetch_all(&mut *connection)
    .await?;
    let session = &mut SqlxSession::<DB>(&mut *connection);
    for consumer in consumers {
        if let Some(keys) = JobKeys::read(session, &consumer, id).await?
            && let Some(FoundJob { status, row, timer, .. }) = keys.find(session).await?
        {
            return Ok(FailureJob { id: id.to_owned(), state: Some(status.state), row, timer });
        }
    }
    // No index has the job's id if its handler has another key. One snapshot covers both tables, because a job moves between them.
    let found: Option<(String, Option<i64>, Option<String>)> = sql(expand!(
        "SELECT {row_state}, id, NULL FROM handstamp.dead_letters d
         WHERE consumer IN ({others}) AND closed_at IS NULL AND {is_job} AND {position headers, $2} = 1
         UNION ALL
         SELECT {timer_state}, NULL, id FROM handstamp.timers t WHERE consumer IN ({others}) AND event_id = $1",
        JOB_STATE,
        KEYED_BY_ID,
        &[("others", "SELECT id FROM handstamp.consumers WHERE NOT {is_keyed_by_id}")]
    ))
    .bind(id)
    .bind(Message::builder().header(EVENT_ID, id).build().headers().as_encoded().to_vec())
    .fetch_optional(connection)
    .await?;
    let (state, row, timer) =
        found.map_or((None, None, None), |(state, row, timer)| (Some(state), row, timer));
    Ok(FailureJob {
        id: id.to_owned(),
        state: state.as_deref().map(JobState::decode).transpose()?,
        row,
        timer,
    })
}

/// Returns why a replay of these rows is refused, if it is. A payout and its refund must not both happen unannounced, so a
/// failure job must have ended, and the operator must confirm.
pub(super) async fn replay_refusal<DB: TransactionStore>(
    connection: &mut DB::Connection,
    rows: &[i64],
    is_confirmed: bool,
) -> Result<Option<String>, Failure> {
    let followed: Vec<(i64, bool, String)> = sql("
        SELECT id, closed_at IS NULL, failure_job FROM handstamp.dead_letters
        WHERE id {in $1} AND failure_job IS NOT NULL ORDER BY id")
    .bind_list(rows)
    .fetch_all(&mut *connection)
    .timed::<DB>(STEP)
    .await?;
    let mut unconfirmed = Vec::new();
    for (row, is_open, id) in followed {
        let job = look_up::<DB>(connection, &id).timed_by(HOUSEKEEPING, STEP).await?;
        if let Some(command) = job.cancel_command().filter(|_| is_open) {
            return Ok(Some(format!(
                "job {row} would run beside its failure job: {job}. Let that finish, or end it with `{command}`, then \
                 replay with --despite-failure-job"
            )));
        }
        unconfirmed.extend((!is_confirmed).then(|| format!("job {row} has a failure job: {job}")));
    }
    Ok((!unconfirmed.is_empty()).then(|| {
        let jobs = unconfirmed.join("; ");
        format!("{jobs}. Undo anything that it did, such as a refund, then add --despite-failure-job")
    }))
}
