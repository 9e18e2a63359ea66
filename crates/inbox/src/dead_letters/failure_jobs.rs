//! Tells an operator about the jobs of `on_dead`, and keeps a replay from running beside one.

use std::collections::BTreeMap;
use std::fmt::{self, Display, Formatter};

use sqlx::Pool;

use super::replay_plan::ReplayPlan;
use crate::db::{Dialect, FromRow, Row, Timed as _, acquire, expand, sql};
use crate::failure::{Failure, FailureKind, unless_denied};
use crate::transaction::{HOUSEKEEPING, TransactionStore};
use crate::waiting::job_state::{JOB_STATE, JobState};
pub use crate::waiting::transitions::FailureJobCounts;

const STEP: &str = "reading failure jobs";

/// A failure job that was submitted. It displays as a clause with its id and its state.
#[derive(Clone, Debug)]
pub struct FailureJob {
    pub id: String,
    pub state: JobState,
    /// Its row number, unless it is a timer or has applied.
    pub row: Option<i64>,
    consumer: String,
}

impl FailureJob {
    /// Returns the command that ends it without running it, or `None` if it has ended.
    pub fn cancel_command(&self) -> Option<String> {
        let Self { id, consumer, .. } = self;
        Some(match (self.state, self.row) {
            (JobState::Applied | JobState::Cancelled, _) => return None,
            (JobState::Failed | JobState::Stopped, Some(row)) => format!("handstamp dlq drop {row} --yes"),
            (_, Some(row)) => format!("handstamp jobs cancel {row} --yes"),
            (_, None) => format!("handstamp jobs cancel --consumer {consumer} --id {id} --yes"),
        })
    }
}

impl Display for FailureJob {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        let verb = match self.state {
            JobState::Applied | JobState::Failed => "has",
            JobState::Cancelled | JobState::Stopped => "was",
            _ => "is",
        };
        write!(f, "{} {verb} {}", self.id, self.state.as_str())
    }
}

impl FromRow for FailureJob {
    fn from_row<DB: Dialect>(row: &Row<DB>) -> sqlx::Result<Self> {
        let state = JobState::decode(&row.at::<String>(1)?)?;
        Ok(Self { id: row.at(0)?, state, row: row.at(2)?, consumer: row.at(3)? })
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
    const LACKS_ONE: &str =
        "closed_at IS NULL AND {is_job} AND failure_job IS NULL AND reason <> 'collision'";
    count(pool, expand!(COUNT, JOB_STATE, &[("is_counted", LACKS_ONE)]), rows).await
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

/// Looks up the failure job with this id. Returns `None` to a role that may not read timers.
pub async fn find<DB: TransactionStore>(pool: &Pool<DB>, id: &str) -> Result<Option<FailureJob>, Failure> {
    let found = find_all::<DB>(&mut *acquire(pool).await?, vec![id.to_owned()]).await;
    Ok(unless_denied(found)?.and_then(|mut found| found.pop()))
}

/// Returns a job for each id. This scans the rows of all consumers, because the failure handler may have any key, and `on_dead`
/// may have changed. One statement reads both tables, because a postponed job moves between them.
async fn find_all<DB: TransactionStore>(
    connection: &mut DB::Connection,
    ids: Vec<String>,
) -> Result<Vec<FailureJob>, Failure> {
    const FIND: &str = "
        SELECT {job_id}, {row_state}, d.id, c.name FROM handstamp.dead_letters d JOIN handstamp.consumers c ON c.id = d.consumer
        WHERE {is_job} AND {job_id} {in $1}
        UNION ALL
        SELECT event_id, {timer_state}, NULL, c.name FROM handstamp.timers t JOIN handstamp.consumers c ON c.id = t.consumer
        WHERE event_id {in $1} AND t.consumer <> 0 AND schedule IS NULL";
    // A failure job's first header is its id, which is a UUID.
    let copies: Vec<FailureJob> =
        sql(expand!(FIND, JOB_STATE, &[("job_id", "encode(substr(d.headers, 17, 36), 'escape')")]))
            .sqlite(expand!(FIND, JOB_STATE, &[("job_id", "CAST(substr(d.headers, 17, 36) AS TEXT)")]))
            .bind_list(&ids)
            .fetch_all(connection)
            .timed_by(HOUSEKEEPING, STEP)
            .await?;
    let jobs = ids.into_iter().map(|id| {
        let copy = copies.iter().filter(|copy| copy.id == id).min_by_key(|copy| copy.state.precedence());
        // Applying a job deletes its row.
        copy.cloned().unwrap_or(FailureJob {
            id,
            state: JobState::Applied,
            row: None,
            consumer: String::new(),
        })
    });
    Ok(jobs.collect())
}

/// Refuses the replay of a job whose failure job could still run, so that a payout and its refund never both happen
/// unannounced. Once that job has ended, the replay needs the operator's confirmation.
pub(super) async fn check_replay<DB: TransactionStore>(
    connection: &mut DB::Connection,
    rows: &[i64],
    is_confirmed: bool,
) -> Result<(), Failure> {
    let followed: Vec<(i64, bool, String)> = sql("
        SELECT id, closed_at IS NULL, failure_job FROM handstamp.dead_letters
        WHERE id {in $1} AND failure_job IS NOT NULL ORDER BY id")
    .bind_list(rows)
    .fetch_all(&mut *connection)
    .timed::<DB>(STEP)
    .await?;
    let Some((first_row, ..)) = followed.first() else { return Ok(()) };
    let jobs = find_all::<DB>(connection, followed.iter().map(|(.., id)| id.clone()).collect()).await?;
    let mut open = followed.iter().zip(&jobs).filter(|((_, is_open, _), _)| *is_open);
    let unfinished = open.find_map(|((row, ..), job)| Some((row, job, job.cancel_command()?)));
    let text = match (unfinished, jobs.first()) {
        (Some((row, job, command)), _) => format!(
            "nothing was scheduled, because job {row} would run beside its failure job: {job}. Let that finish, or end it \
             with `{command}`, then replay with --despite-failure-job"
        ),
        (None, Some(job)) if !is_confirmed => format!(
            "nothing was scheduled, because job {first_row} has a failure job: {job}. Undo anything that it did, such as a \
             refund, then add --despite-failure-job{}",
            if jobs.len() > 1 { ". Check the other jobs too" } else { "" }
        ),
        _ => return Ok(()),
    };
    Err(Failure::new(FailureKind::Configuration, text))
}
