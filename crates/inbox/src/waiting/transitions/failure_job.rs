//! Submits the job that `on_dead` names, in the transaction that gives up on a job.
//!
//! The database knows each consumer's failure handler, so the CLI submits it too. The row records the submission. That keeps
//! a job from getting a second failure job, and from running again without an operator's decision.

use std::collections::BTreeMap;

use serde::Serialize;
use uuid::Uuid;

use super::{Closer, close_job, drop_rows};
use crate::db::{ConsumerId, SqlxSession, Syntax, Timed as _, expand, sql};
use crate::failure::{Failure, Reason};
use crate::transaction::{Connections, HOUSEKEEPING, Transaction, TransactionStore};
use crate::waiting::job_copies::JobKeys;
use crate::waiting::job_state::{JOB_STATE, JobState};
use crate::waiting::{DIRECT_SOURCE, NO_UNIT, NewRow, ROW, WaitingRow, park};
use handstamp_core::error::BoxError;
use handstamp_core::key::Key;
use handstamp_core::message::{FromMessage, Message};
use handstamp_core::record::EVENT_ID;

const STEP: &str = "submitting a failure job";
const ID: &str = "failed_job_id";
const REASON: &str = "failed_job_reason";
const ERROR: &str = "failed_job_error";
const MAY_HAVE_ACTED: &str = "failed_job_may_have_acted";

/// Why a job ended without applying. The handler that `on_dead` names can take it as an argument.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct JobFailure {
    /// The id of the job that failed.
    pub id: String,
    /// Its dead letter's reason, such as `failed`, `rejected`, `crashed` or `unknown`. It is `cancelled` if an operator
    /// cancelled or dropped it.
    pub reason: String,
    /// The error of its last attempt, or an empty string.
    pub error: String,
    /// Whether it may have taken effect all the same. Ask the provider before you compensate for such a job.
    pub may_have_acted: bool,
}

impl FromMessage for JobFailure {
    fn from_message(message: &Message, _: &Key) -> Result<Self, BoxError> {
        let headers = message.headers();
        let text = |name: &str| {
            let value = headers.get_all(name).flatten().next();
            value.map(|value| String::from_utf8_lossy(value).into_owned()).ok_or_else(|| {
                format!("`JobFailure` needs the header `{name}`, which only the jobs of `on_dead` have")
            })
        };
        let may_have_acted = text(MAY_HAVE_ACTED)? != "false";
        Ok(Self { id: text(ID)?, reason: text(REASON)?, error: text(ERROR)?, may_have_acted })
    }
}

impl JobFailure {
    /// Returns a message with the failed job's payload, key and headers.
    fn message(&self, own_id: &str, failed: &WaitingRow) -> Message {
        let own = [
            (EVENT_ID, own_id),
            (ID, self.id.as_str()),
            (REASON, self.reason.as_str()),
            (ERROR, self.error.as_str()),
            (MAY_HAVE_ACTED, if self.may_have_acted { "true" } else { "false" }),
        ];
        let mut message = Message::builder().payload(failed.payload.as_deref().unwrap_or_default());
        if let Some(key) = &failed.message_key {
            message = message.key(key);
        }
        for (name, value) in own {
            message = message.header(name, value);
        }
        for (name, value) in &failed.headers {
            if own.iter().all(|(taken, _)| taken.as_bytes() != name) {
                message = message.header(name, value.unwrap_or_default());
            }
        }
        message.build()
    }
}

/// How many failure jobs each consumer gets.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub struct FailureJobCounts(pub BTreeMap<String, u64>);

impl Extend<(String, u64)> for FailureJobCounts {
    fn extend<I: IntoIterator<Item = (String, u64)>>(&mut self, counts: I) {
        for (consumer, jobs) in counts {
            *self.0.entry(consumer).or_default() += jobs;
        }
    }
}

impl FromIterator<(String, u64)> for FailureJobCounts {
    fn from_iter<I: IntoIterator<Item = (String, u64)>>(counts: I) -> Self {
        let mut all = Self::default();
        all.extend(counts);
        all
    }
}

/// Submits the failure jobs of those rows that are `Failed` or `Cancelled`. The transaction has just parked or dropped them.
/// `on_dead` overrides the handler that the database has recorded.
pub(crate) async fn submit_failure_jobs<DB: TransactionStore>(
    connection: &mut DB::Connection,
    ids: &[i64],
    on_dead: Option<ConsumerId>,
) -> Result<FailureJobCounts, Failure> {
    let ended: Vec<(i64, Option<i16>, Option<String>)> = sql(expand!(
        "SELECT d.id, f.handler, (SELECT name FROM handstamp.consumers c WHERE c.id = f.handler)
         FROM handstamp.dead_letters d LEFT JOIN handstamp.failure_handlers f ON f.consumer = d.consumer
         WHERE d.id {in $1} AND ({row_state} IN ('failed', 'cancelled') AND d.failure_job IS NULL AND d.reason <> 'collision') IS TRUE
         ORDER BY d.id",
        JOB_STATE
    ))
    .persistent(false)
    .bind_list(ids)
    .fetch_all(connection)
    .timed::<DB>(STEP)
    .await?;
    let mut submitted = FailureJobCounts::default();
    for (id, handler, name) in ended {
        if let Some(handler) = on_dead.or(handler.map(ConsumerId))
            && Box::pin(submit::<DB>(connection, id, handler)).timed::<DB>(STEP).await?
        {
            submitted.extend(name.map(|name| (name, 1)));
        }
    }
    Ok(submitted)
}

/// Returns whether the job needed a failure job.
async fn submit<DB: TransactionStore>(
    connection: &mut DB::Connection,
    row_id: i64,
    handler: ConsumerId,
) -> sqlx::Result<bool> {
    let read = sql(expand!("{select_rows} WHERE d.id = $1", ROW)).persistent(false).bind(row_id);
    let row: WaitingRow = read.fetch_one(connection).await?;
    let Some(failure) = end_job::<DB>(connection, &row).await? else { return Ok(false) };
    let id = Uuid::now_v7().to_string();
    let key = Key::text(&id).map_err(|error| sqlx::Error::Encode(error.into()))?.stored();
    let message = failure.message(&id, &row);
    let job = NewRow {
        consumer: handler,
        reason: Reason::Stored,
        error: "",
        attempts: 0,
        message: &message,
        key: Some(&key),
        order_key: None,
        sequence: None,
        position: None,
        source: DIRECT_SOURCE,
        unit: NO_UNIT,
        retry_in: None,
    };
    park::<DB>(connection, &job).await?;
    // Without the start of its retries, no deploy with a longer `retry_for` resumes them.
    sql("UPDATE handstamp.dead_letters SET failure_job = $2, retrying_since = NULL WHERE id = $1")
        .persistent(false)
        .bind(row_id)
        .bind(id.as_str())
        .execute(connection)
        .await
        .map(|_| true)
}

/// Closes the job's other copies, which could otherwise apply after its failure job. Returns `None` if it needs no such job.
async fn end_job<DB: TransactionStore>(
    connection: &mut DB::Connection,
    row: &WaitingRow,
) -> sqlx::Result<Option<JobFailure>> {
    let session = &mut SqlxSession::<DB>(connection);
    let Some(id) = row.job_id() else { return Ok(None) };
    let Some(job) = JobKeys::read(session, &row.consumer, id).await? else { return Ok(None) };
    close_job(session, &job, Closer::Failure(row.id)).await?;
    let status = job.find(session).await?.map(|found| found.status);
    // A copy that is making its call stays open, and its own end decides.
    let status = status.filter(|status| {
        matches!(status.state, JobState::Failed | JobState::Cancelled) && status.failure_job.is_none()
    });
    Ok(status.map(|status| JobFailure {
        id: id.to_owned(),
        reason: if row.closed_at.is_some() { "cancelled".to_owned() } else { row.reason.clone() },
        error: status.last_error.unwrap_or_default(),
        may_have_acted: status.may_have_acted,
    }))
}

/// Drops those of these rows whose job already has a failure job. A submission cannot refuse every such copy, because it may
/// commit after the job was given up, or read from an older snapshot.
pub(crate) async fn drop_late_copies<DB: TransactionStore>(
    connections: &Connections<DB>,
    ids: &[i64],
) -> Result<(), Failure> {
    // SQLite has one writer.
    let Syntax::Postgres = DB::SYNTAX else { return Ok(()) };
    let mut connection = connections.acquire().await?;
    let late: Result<Vec<i64>, Failure> = sql("SELECT * FROM handstamp.late_copies($1)")
        .bind_list(ids)
        .fetch_all(&mut **connection)
        .timed::<DB>("looking for failure jobs")
        .await;
    match late {
        Ok(late) if late.is_empty() => {
            connections.give_back(connection);
            Ok(())
        }
        Ok(late) => {
            let mut transaction = Transaction::begin_on(connection, connections, HOUSEKEEPING).await?;
            let dropped = drop_rows::<DB>(transaction.connection(), &late).await?;
            transaction.commit().await?;
            for letter in dropped {
                tracing::warn!(
                    letter,
                    "refused a job, because its id already has a failure job; submit it with a new id"
                );
            }
            Ok(())
        }
        Err(failure) => {
            connections.uncached().give_back(connection);
            Err(failure)
        }
    }
}
