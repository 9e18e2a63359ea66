//! Submits the job that `on_dead` names, in the transaction that gives up on a job.
//!
//! The database knows each consumer's failure handler, so the CLI submits it too. The row records the submission. That keeps
//! a job from getting a second failure job, and from running again without an operator's decision.

use std::collections::BTreeMap;

use serde::Serialize;
use uuid::Uuid;

use super::{Closer, close_job, drop_rows, give_up_keys, wake_head};
use crate::db::{ConsumerId, SqlxSession, Syntax, Timed as _, expand, sql};
use crate::failure::{Failure, Reason};
use crate::keys::layout::BY_DAY;
use crate::outbox;
use crate::transaction::{Connections, HOUSEKEEPING, Transaction, TransactionStore};
use crate::waiting::job_copies::JobKeys;
use crate::waiting::job_state::DOUBT;
use crate::waiting::job_state::{JOB_STATE, JobState};
use crate::waiting::{DIRECT_SOURCE, NO_UNIT, NewRow, ROW, WaitingRow, order_keys, park};
use handstamp_core::error::BoxError;
use handstamp_core::key::Key;
use handstamp_core::message::{FromMessage, Message};
use handstamp_core::record::EVENT_ID;

const STEP: &str = "submitting a failure job";
const ID: &str = "failed_job_id";
const REASON: &str = "failed_job_reason";
const ERROR: &str = "failed_job_error";
/// The row of the job that failed.
const ROW_ID: &str = "failed_job_row";
/// Is true in the failure jobs that 0.1 submitted for jobs in doubt.
const MAY_HAVE_ACTED: &str = "failed_job_may_have_acted";

/// Why a job ended without taking effect. The handler that `on_dead` names can take it as an argument.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct JobFailure {
    /// The id of the job that failed.
    pub id: String,
    /// Its dead letter's reason, such as `failed`, `rejected` or `crashed`. It is `cancelled` if an operator
    /// cancelled or dropped it.
    pub reason: String,
    /// The error of its last attempt, or an empty string.
    pub error: String,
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
        Ok(Self { id: text(ID)?, reason: text(REASON)?, error: text(ERROR)? })
    }
}

impl JobFailure {
    /// Returns a message with the failed job's payload, key and headers.
    fn message(&self, own_id: &str, failed: &WaitingRow) -> Message {
        let row_id = failed.id.to_string();
        let own = [
            (EVENT_ID, own_id),
            (ID, self.id.as_str()),
            (REASON, self.reason.as_str()),
            (ERROR, self.error.as_str()),
            (ROW_ID, row_id.as_str()),
        ];
        let mut message = Message::builder().payload(failed.payload.as_deref().unwrap_or_default());
        if let Some(key) = &failed.message_key {
            message = message.key(key);
        }
        for (name, value) in own {
            message = message.header(name, value);
        }
        for (name, value) in &failed.headers {
            if name != MAY_HAVE_ACTED.as_bytes() && own.iter().all(|(taken, _)| taken.as_bytes() != name) {
                message = message.header(name, value.unwrap_or_default());
            }
        }
        message.build()
    }
}

/// Returns whether this is the failure job of a job that may have taken effect.
pub(crate) fn follows_doubt(job: &WaitingRow) -> bool {
    job.began_as_job() && job.headers.get_all(MAY_HAVE_ACTED).flatten().next() == Some(b"true")
}

/// Returns the row whose failure job this is, if that may hold its key.
pub(crate) fn failed_row(job: &WaitingRow) -> Option<i64> {
    job.message_key.as_ref().filter(|_| job.began_as_job())?;
    str::from_utf8(job.headers.get_all(ROW_ID).flatten().next()?).ok()?.parse().ok()
}

/// Lets the jobs behind a failed one run, in the transaction that applies its failure job, whose row is `by`.
pub(crate) async fn release_failed_job<DB: TransactionStore>(
    connection: &mut DB::Connection,
    id: i64,
    by: i64,
) -> Result<(), Failure> {
    let step = "releasing a failed job's key";
    let locked = order_keys::lock::<DB>(connection, id).await?;
    let held: Option<(i16, Vec<u8>)> = sql("
        SELECT d.consumer, d.order_key FROM handstamp.dead_letters d, handstamp.dead_letters own
        WHERE d.id = $1 AND own.id = $2
          AND (d.order_key IS NOT NULL AND d.closed_at IS NULL AND d.replay_at IS NULL
               AND d.failure_job IS NOT NULL AND d.message_key = own.message_key) IS TRUE {FOR UPDATE OF d}")
    .persistent(false)
    .bind(id)
    .bind(by)
    .fetch_optional(connection)
    .timed::<DB>(step)
    .await?;
    let Some((consumer, order_key)) = held else { return Ok(()) };
    give_up_keys::<DB>(connection, &[id]).await?;
    wake_head(&mut SqlxSession::<DB>(connection), consumer.into(), &order_key).timed::<DB>(step).await?;
    order_keys::release::<DB>(connection, locked).await
}

/// Reopens those of these dropped jobs whose failure job needs an operator's verdict, as dead letters. Returns the others.
pub(crate) async fn keep_in_doubt<DB: TransactionStore>(
    connection: &mut DB::Connection,
    ids: &[i64],
) -> Result<Vec<i64>, Failure> {
    let kept: Vec<i64> = sql(expand!(
        "UPDATE handstamp.dead_letters AS d
         SET closed_at = NULL, outcome = NULL, was_stored = true, taken = 0, retrying_since = NULL, asked_at = NULL,
             error = CASE WHEN error = '' THEN 'an operator cancelled it after a call that may have taken effect' ELSE error END,
             reason = CASE WHEN reason = 'transaction_ended_by_handler' THEN reason ELSE 'unknown' END
         WHERE id {in $1} AND {needs_verdict} RETURNING id",
        DOUBT,
        JOB_STATE
    ))
    .persistent(false)
    .bind_list(ids)
    .fetch_all(connection)
    .timed::<DB>(STEP)
    .await?;
    Ok(ids.iter().copied().filter(|id| !kept.contains(id)).collect())
}

/// Makes those of these rows that were in doubt ordinary failures.
pub(crate) async fn end_doubt<DB: TransactionStore>(
    connection: &mut DB::Connection,
    ids: &[i64],
) -> Result<(), Failure> {
    sql("
        UPDATE handstamp.dead_letters SET reason = 'failed'
        WHERE id {in $1} AND (closed_at IS NULL AND reason IN ('unknown', 'transaction_ended_by_handler')) IS TRUE")
    .persistent(false)
    .bind_list(ids)
    .execute(connection)
    .timed::<DB>(STEP)
    .await
    .map(drop)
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
    // After a restore, the job must get the same failure job. Daily tables need a time in the id.
    let definition: String = sql("SELECT key_definition FROM handstamp.consumers WHERE id = $1")
        .bind(handler.0)
        .fetch_one(connection)
        .await?;
    let derived = outbox::event_id(&format!("{} failed", row.consumer), failure.id.as_bytes(), 0);
    let id = if definition.ends_with(BY_DAY) { Uuid::now_v7() } else { derived }.to_string();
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
        // The worker that leases it assigns its tenant, if its handler has the option.
        tenant: None,
        unit: NO_UNIT,
        retry_in: None,
        failed_build: None,
        is_set_apart: false,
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

/// Closes the job's other copies, which could otherwise apply after its failure job. Returns `None` if it gets no such job.
async fn end_job<DB: TransactionStore>(
    connection: &mut DB::Connection,
    row: &WaitingRow,
) -> sqlx::Result<Option<JobFailure>> {
    let session = &mut SqlxSession::<DB>(connection);
    let Some(id) = row.job_id() else { return Ok(None) };
    let Some(job) = JobKeys::read(session, &row.consumer, id).await? else { return Ok(None) };
    if job.find(session).await?.is_some_and(|found| found.status.may_have_acted) {
        return Ok(None);
    }
    close_job(session, &job, Closer::Failure(row.id)).await?;
    let status = job.find(session).await?.map(|found| found.status);
    // A copy that is making its call stays open, and its own end decides.
    let status = status.filter(|status| {
        matches!(status.state, JobState::Failed | JobState::Cancelled)
            && status.failure_job.is_none()
            && !status.may_have_acted
    });
    Ok(status.map(|status| JobFailure {
        id: id.to_owned(),
        reason: if row.closed_at.is_some() { "cancelled".to_owned() } else { row.reason.clone() },
        error: status.last_error.unwrap_or_default(),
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
