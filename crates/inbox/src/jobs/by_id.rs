//! Reads and cancels a job by the id that `submit` returned.

use sqlx::Pool;

use super::submit::{NewJob, require_consumer};
use super::{FoundJob, JobState, JobStatus, comparison, insert};
use crate::db::hints::{self, WorkKind};
use crate::db::{Session, SqlxSession, Syntax, Timed as _, acquire};
use crate::dead_letters::Selection;
use crate::dead_letters::replays::{self, DroppedRows};
use crate::failure::{Failure, FailureKind, unless_denied};
use crate::transaction::{HOUSEKEEPING, Transaction, TransactionStore};
use crate::waiting::job_copies::JobKeys;
use crate::waiting::transitions::{Closer, close_job};
use crate::waiting::versions::VersionStore;
use handstamp_core::message::Headers;
use handstamp_core::record::NewEvent;

const STEP: &str = "looking up a job";

/// Identifies a job by its consumer, and the id that `submit` or `schedule` returned.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct JobRef {
    consumer: String,
    id: String,
}

/// Whether the cancellation of a job or a timer came in time.
#[derive(Clone, Debug, PartialEq, Eq)]
#[must_use = "the job may have run, or may still run"]
pub enum JobCancellation {
    /// The job has had no effect, and has none if the transaction commits.
    Cancelled,
    /// The job is unchanged. It has applied, may have taken effect, has a failure job, or was already cancelled.
    TooLate(JobStatus),
    /// No such job has committed, or it applied and its key was pruned. A timer is not found once it has done its work.
    NotFound,
}

impl JobRef {
    /// Identifies a job for a consumer whose handler this program cannot name.
    pub fn untyped(consumer: &str, id: impl Into<String>) -> Self {
        Self { consumer: consumer.to_owned(), id: id.into() }
    }

    async fn keys(&self, session: &mut dyn Session) -> sqlx::Result<JobKeys> {
        if let Some(keys) = JobKeys::read(session, &self.consumer, &self.id).await? {
            return Ok(keys);
        }
        require_consumer(session, &self.consumer).await?;
        Err(sqlx::Error::Configuration(self.other_key().into()))
    }

    /// Only the handler can read a waiting job's version, so a cancellation cannot skip that version.
    async fn sequence_refusal(&self, session: &mut dyn Session) -> sqlx::Result<Option<Failure>> {
        let select = "SELECT name FROM handstamp.consumers JOIN handstamp.job_options ON consumer = id
                      WHERE name = $1 AND has_sequence";
        let names = session.fetch(select, &[self.consumer.as_str().into()]).await?;
        Ok(names.first().map(|name| {
            let text = format!(
                "`{name}` has `sequence`, so later versions would wait forever for a cancelled job. Have its handler \
                 return `Ok` without acting, or cancel the job by its row number or timer and skip its version with \
                 `handstamp set-version`"
            );
            Failure::new(FailureKind::Configuration, text)
        }))
    }

    fn other_key(&self) -> Failure {
        let text = format!(
            "an id identifies a job only if its handler has `key = job_id`, and `{}` has another key",
            self.consumer
        );
        Failure::new(FailureKind::Configuration, text)
    }
}

/// Reads a job for the application.
pub async fn status(session: &mut dyn Session, job: &JobRef) -> sqlx::Result<Option<JobStatus>> {
    let keys = job.keys(session).await?;
    Ok(keys.find(session).await?.map(|found| found.status))
}

/// Cancels a job for the application.
pub async fn cancel(session: &mut dyn Session, job: &JobRef) -> sqlx::Result<JobCancellation> {
    if let Syntax::Sqlite = session.syntax() {
        // Takes the write lock, which SQLite may refuse after a read.
        session.fetch("UPDATE handstamp.timers SET turn = 0 WHERE false RETURNING ''", &[]).await?;
    }
    let keys = job.keys(session).await?;
    let Some(FoundJob { status, .. }) = keys.find(session).await? else {
        return Ok(JobCancellation::NotFound);
    };
    if status.state == JobState::Applied || status.may_have_acted || status.failure_job.is_some() {
        return Ok(JobCancellation::TooLate(status));
    }
    if let Some(refusal) = job.sequence_refusal(session).await? {
        return Err(sqlx::Error::Configuration(refusal.into()));
    }
    let closed = close_job(session, &keys, Closer::Application).await?;
    // A copy may have applied while that waited for its lock.
    Ok(match keys.find(session).await? {
        Some(found) if found.status.state == JobState::Cancelled && !closed.is_empty() => {
            JobCancellation::Cancelled
        }
        Some(found) => JobCancellation::TooLate(found.status),
        None => JobCancellation::NotFound,
    })
}

/// Runs a job again for the application, if it has failed or was cancelled.
pub async fn retry(session: &mut dyn Session, job: &JobRef) -> sqlx::Result<bool> {
    let is_due = if let Syntax::Postgres = session.syntax() {
        job.keys(session).await?;
        let retry = "SELECT '' WHERE handstamp.retry_job($1, $2)";
        session.has_rows(retry, &[job.consumer.as_str().into(), job.id.as_str().into()]).await?
    } else {
        let headers = Headers::from_encoded(bytes::Bytes::new());
        let event =
            NewEvent { event_id: job.id.clone(), topic: String::new(), key: None, payload: None, headers };
        let row = comparison::ended_row(session, &job.consumer, NewJob::new(event, 0)?).await?;
        job.keys(session).await?;
        if let Some(row) = row { insert::reopen(session, row).await? } else { false }
    };
    hints::send(WorkKind::Due, &job.consumer, false);
    Ok(is_due)
}

/// Looks up a job of a registered consumer for an operator. Fails with `Configuration` if that has another key than the id.
pub async fn find<DB: TransactionStore>(pool: &Pool<DB>, job: &JobRef) -> Result<Option<FoundJob>, Failure> {
    let mut connection = acquire(pool).await?;
    let session = &mut SqlxSession::<DB>(&mut connection);
    let keys = JobKeys::read(session, &job.consumer, &job.id).timed::<DB>(STEP).await?;
    let keys = keys.ok_or_else(|| job.other_key())?;
    keys.find(session).timed::<DB>(STEP).await
}

/// Returns whether a submission of this id would be refused, as far as the role can tell.
pub async fn is_refused<DB: TransactionStore>(pool: &Pool<DB>, job: &JobRef) -> Result<bool, Failure> {
    let found = match find(pool, job).await {
        Err(other_key) if other_key.kind() == FailureKind::Configuration => None,
        found => unless_denied(found)?.flatten(),
    };
    Ok(found.is_some_and(|FoundJob { status, .. }| {
        matches!(status.state, JobState::Stopped | JobState::Failed) || status.failure_job.is_some()
    }))
}

/// Fails with `Configuration` if the job's handler has `sequence`.
pub async fn check_cancellable<DB: TransactionStore>(pool: &Pool<DB>, job: &JobRef) -> Result<(), Failure> {
    let mut connection = acquire(pool).await?;
    job.sequence_refusal(&mut SqlxSession::<DB>(&mut connection)).timed::<DB>(STEP).await?.map_or(Ok(()), Err)
}

/// Cancels a job for an operator, and submits its failure job. Returns the rows that it has closed, which are none if the job
/// has ended or is making an external call. Fails with `Configuration` if its handler has `sequence`.
pub async fn cancel_as_operator<DB: VersionStore>(
    pool: &Pool<DB>,
    job: &JobRef,
) -> Result<DroppedRows, Failure> {
    check_cancellable(pool, job).await?;
    let mut transaction = Transaction::begin(pool, HOUSEKEEPING).await?;
    let connection = transaction.connection();
    let dropped = drop_job::<DB>(connection, job).await?;
    if !dropped.ids.is_empty() {
        replays::record::<DB>(connection, "dlq drop", &Selection::default(), &dropped.ids).await?;
    }
    transaction.commit().await.map(|()| dropped)
}

pub(crate) async fn drop_job<DB: VersionStore>(
    connection: &mut DB::Connection,
    job: &JobRef,
) -> Result<DroppedRows, Failure> {
    let session = &mut SqlxSession::<DB>(&mut *connection);
    let keys = job.keys(session).timed::<DB>(STEP).await?;
    let ids = close_job(session, &keys, Closer::Operator).timed::<DB>("cancelling a job").await?;
    replays::finish_drop::<DB>(connection, ids).await
}
