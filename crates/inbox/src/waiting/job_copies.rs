//! Finds a job by its id.
//!
//! A job usually has one row or one timer. It has several *copies* if it was submitted again while it was a timer, or by a
//! program of 0.1. The inbox applies only one of them.
//!
//! No unique index can rule copies out. Timers have their own table, `mode = upsert` runs each of an id's payloads, and a timer
//! that fires must not wait for an open transaction that has submitted its id.

use super::job_state::{JOB_STATE, JobState};
use super::job_status::JobStatus;
use crate::db::{Fragments, Session, Syntax, Value, expand};
use crate::failure::Reason;
use crate::keys::{ProcessedAt, layout};
use handstamp_core::key::{Key, KeyShape};

/// Whether a consumer's key is its jobs' id. With another key, jobs that share an id may all apply.
pub(crate) const KEYED_BY_ID: Fragments =
    &[("is_keyed_by_id", r#"(key_definition LIKE '%header("event_id")%' AND key_definition NOT LIKE '(%')"#)];

/// The counterparts of PostgreSQL's routines `job_rows` and `job_timers`. Only an external call changes a row's event key, and
/// SQLite has none.
pub(crate) const COPIES_ON_SQLITE: Fragments = &[
    (
        "job_rows owner",
        "(SELECT * FROM handstamp.dead_letters {indexed dead_letters_job}
          WHERE consumer = {owner} AND event_key = :event_key AND source = 'apply' AND length(event_key) > 0
            AND (reason = 'stored' OR was_stored AND reason <> 'collision'))",
    ),
    (
        "job_timers",
        "(SELECT * FROM handstamp.timers {indexed timers_job}
          WHERE event_id = :id AND consumer = :owner AND consumer <> 0 AND schedule IS NULL)",
    ),
    ("array", "json_array"),
];
const COPIES_ON_POSTGRES: Fragments = &[
    ("job_rows owner", "handstamp.job_rows({owner}, :event_key, :inbox_key)"),
    ("job_timers", "handstamp.job_timers(:owner, :id)"),
    ("array", "json_build_array"),
];

/// One snapshot covers both tables, because a job moves between them.
const READ: &str = "
    -- :owner, :event_key, :inbox_key, :id
    SELECT CAST({array}(state, row_id, timer_id, attempts, reason, error, failure_job,
                        (SELECT count(*) FROM handstamp.leases
                         WHERE consumer = :owner AND event_key = :inbox_key AND (open_calls > 0 OR confirmed))) AS TEXT)
    FROM (SELECT {row_state} AS state, id AS row_id, NULL AS timer_id, attempts + replays AS attempts, reason, failure_job,
                 nullif(coalesce(nullif(replay_error, 'stopped by an operator'), error), '') AS error
          FROM {job_rows :owner} AS d
          UNION ALL
          SELECT {timer_state}, NULL, id, attempts, 'stored', NULL, NULL FROM {job_timers} AS t) AS copies";

/// The columns of [`READ`].
type Columns = (String, Option<i64>, Option<String>, u32, String, Option<String>, Option<String>, u32);

/// A job's status, and the copy that it describes.
#[derive(Clone, Debug)]
pub struct FoundJob {
    pub status: JobStatus,
    /// Its row number. `None` if it is a timer, or has applied.
    pub row: Option<i64>,
    /// Its timer's id, while it is delayed or postponed.
    pub timer: Option<String>,
    /// When it applied, if the inbox has its key.
    pub applied_at: Option<ProcessedAt>,
}

/// The keys under which a job is stored.
pub(crate) struct JobKeys {
    owner: i64,
    pub(super) id: String,
    /// The key with which its row is inserted.
    event_key: Vec<u8>,
    /// The key that its handler reads, which differs with `uuid(…)`.
    inbox_key: Vec<u8>,
}

impl JobKeys {
    /// Returns `None` if the consumer is unknown, or its key is not the id. An invalid id matches no job.
    pub(crate) async fn read(
        session: &mut dyn Session,
        consumer: &str,
        id: &str,
    ) -> sqlx::Result<Option<Self>> {
        let found = Self::read_any(session, consumer, id).await?;
        Ok(found.and_then(|(keys, is_keyed)| is_keyed.then_some(keys)))
    }

    /// Like [`Self::read`], for any consumer. Also returns whether its key is the id.
    pub(crate) async fn read_any(
        session: &mut dyn Session,
        consumer: &str,
        id: &str,
    ) -> sqlx::Result<Option<(Self, bool)>> {
        let select = expand!(
            "SELECT id || CASE WHEN {is_keyed_by_id} THEN ' ' || key_definition ELSE ' ' END FROM handstamp.consumers WHERE name = $1",
            KEYED_BY_ID
        );
        let found = session.fetch(select, &[consumer.into()]).await?.concat();
        let Some((owner, definition)) = found.split_once(' ') else { return Ok(None) };
        let (id, event_key) = Key::text(id).map_or_default(|key| (id, key.stored()));
        let inbox_key = KeyShape::of(layout::split(definition).0).and_then(|shape| shape.key(id).ok());
        let inbox_key = inbox_key.map_or_else(|| event_key.clone(), |key| key.stored());
        Ok(owner
            .parse()
            .ok()
            .map(|owner| (Self { owner, id: id.to_owned(), event_key, inbox_key }, !definition.is_empty())))
    }

    /// Returns `:owner, :event_key, :inbox_key, :id`.
    pub(crate) fn values(&self) -> [Value<'_>; 4] {
        [Value::Integer(self.owner), self.event_key[..].into(), self.inbox_key[..].into(), self.id[..].into()]
    }

    pub(crate) async fn find(&self, session: &mut dyn Session) -> sqlx::Result<Option<FoundJob>> {
        let read = match session.syntax() {
            Syntax::Postgres => expand!(READ, COPIES_ON_POSTGRES, JOB_STATE),
            Syntax::Sqlite => expand!(READ, COPIES_ON_SQLITE, JOB_STATE),
        };
        let (mut copies, mut has_ended_transaction) = (Vec::new(), false);
        let texts = session.fetch(read, &self.values()).await?;
        for text in texts {
            let (name, row, timer, attempts, reason, last_error, failure_job, calls): Columns =
                serde_json::from_str(&text).map_err(|error| sqlx::Error::Decode(error.into()))?;
            let state = JobState::decode(&name)?;
            let is_ended = reason == Reason::TransactionEnded.as_str();
            has_ended_transaction |= is_ended && state != JobState::Applied;
            let may_have_acted = calls > 0 || is_ended || reason == Reason::Unknown.as_str();
            let status = JobStatus { state, attempts, last_error, may_have_acted, failure_job };
            copies.push(FoundJob { status, row, timer, applied_at: None });
        }
        let failure_job = copies.iter().find_map(|copy| copy.status.failure_job.clone());
        let may_have_acted = copies.iter().any(|copy| copy.status.may_have_acted);
        let first = copies.into_iter().min_by_key(|copy| copy.status.state.precedence());
        // The inbox is read last, so a job that applies meanwhile is not missed. A handler that ended its transaction may have
        // committed the key without all of its writes.
        let applied_at = if has_ended_transaction { None } else { self.applied_at(session).await? };
        if applied_at.is_some() || first.as_ref().is_some_and(|copy| copy.status.state == JobState::Applied) {
            let status = JobStatus {
                state: JobState::Applied,
                attempts: 0,
                last_error: None,
                may_have_acted: false,
                failure_job,
            };
            return Ok(Some(FoundJob { status, row: None, timer: None, applied_at }));
        }
        Ok(first.map(|mut copy| {
            (copy.status.may_have_acted, copy.status.failure_job) = (may_have_acted, failure_job);
            copy
        }))
    }

    /// Citus cannot join a distributed inbox with the other tables.
    async fn applied_at(&self, session: &mut dyn Session) -> sqlx::Result<Option<ProcessedAt>> {
        let select = match session.syntax() {
            Syntax::Postgres => {
                "SELECT at::text FROM handstamp.inbox WHERE consumer = $1 AND key = $2
                 UNION ALL SELECT at::text FROM handstamp.inbox_by_day WHERE consumer = $1 AND key = $2"
            }
            Syntax::Sqlite => "SELECT CAST(at AS TEXT) FROM handstamp.inbox WHERE consumer = $1 AND key = $2",
        };
        let at = session.fetch(select, &[Value::Integer(self.owner), self.inbox_key[..].into()]).await?.pop();
        at.map(|at| at.parse().map(ProcessedAt))
            .transpose()
            .map_err(|error| sqlx::Error::Decode(error.into()))
    }
}
