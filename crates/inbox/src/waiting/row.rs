//! Decodes a row of `dead_letters`.

use std::time::Duration;

use bytes::Bytes;
use uuid::Uuid;

use super::STOPPED;
use super::job_state::{IS_JOB, IS_STOPPED, JobState, ROW_STATE};
use crate::db::{Dialect, Fragments, FromRow, Row};
use crate::failure::Reason;
use handstamp_core::message::{Headers, Message, Period, Position};
use handstamp_flow::waiting::{LeasedRow, WaitingColumns, WaitingState};

/// How much of a payload a list reads.
pub const SUMMARY_BYTES: usize = 512;

/// Selects the columns of a [`WaitingRow`] from the rows `d`, with their consumers `c`.
pub(crate) const ROW: Fragments = &[
    ("select_rows", "SELECT d.payload, {other_columns}"),
    // For lists, whose memory must not depend on the payloads. The length is `SUMMARY_BYTES`.
    ("select_summaries", "SELECT substr(d.payload, 1, 512) AS payload, {other_columns}"),
    (
        "other_columns",
        r#"d.id, c.name, d.reason, d.error, d.attempts, d.topic, d.topic_id, d.partition, d."offset", d.source,
              d.event_key, d.order_key, d.taken, d.message_id, d.message_key, d.headers, d.timestamp_ms,
              {unix d.parked_at} AS parked_at,
              {unix d.closed_at} AS closed_at, d.outcome, {unix d.erased_at} AS erased_at,
              {unix d.replay_at} AS replay_at, d.replays, d.replay_error, d.relay_error,
              {unix {now} - d.retrying_since} AS retried_for, coalesce(d.replay_at <= {now}, false) AS is_due,
              coalesce(d.partition, d.unit) AS unit, d.overtaken, d.turn, d.tenant, d.entity, d.version, d.failure_job, d.failed_build IS NOT NULL AS awaits_deploy,
              d.timer_name IS NOT NULL AS is_named,
              CASE WHEN {is_job} THEN {row_state} END AS job_state
       FROM handstamp.dead_letters d JOIN handstamp.consumers c ON c.id = d.consumer"#,
    ),
    IS_JOB,
    ROW_STATE,
    IS_STOPPED,
];

/// A row of `dead_letters`: a job, a stored message, or a dead letter. A closed one is kept for operators.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct WaitingRow {
    pub id: i64,
    pub consumer: String,
    /// The reason, as returned by [`Reason::as_str`].
    pub reason: String,
    /// What it waits for.
    pub state: WaitingState,
    pub error: String,
    /// The number of attempts.
    pub attempts: i32,
    /// The topic, for messages with a position.
    pub topic: Option<String>,
    /// The topic's id; all zeros where the broker has none.
    pub topic_id: Option<Uuid>,
    pub partition: Option<i32>,
    pub offset: Option<i64>,
    /// Where it came from, for messages without a position.
    pub source: Option<String>,
    /// The stored form of the idempotency key.
    pub event_key: Option<Bytes>,
    /// The id that a queue broker gave the message.
    pub message_id: Option<String>,
    /// The Kafka message key.
    pub message_key: Option<Bytes>,
    /// The payload; `None` for a tombstone, or if it was erased.
    pub payload: Option<Bytes>,
    pub headers: Headers,
    /// The record's time in Unix milliseconds.
    pub timestamp: Option<i64>,
    /// When the message was parked, in Unix seconds.
    pub parked_at: i64,
    /// When it was closed.
    pub closed_at: Option<i64>,
    /// When its contents were erased.
    pub erased_at: Option<i64>,
    /// How it was closed.
    pub outcome: Option<String>,
    /// When its replay is due, in Unix seconds, if one is scheduled.
    pub replay_at: Option<i64>,
    /// The time since its automatic retries began, if they did. They have ended if no replay is scheduled.
    pub retried_for: Option<Duration>,
    /// Rows with the same order key are processed in order.
    pub order_key: Option<Vec<u8>>,
    /// How many workers in a row leased it and reported no outcome.
    pub crashes: u32,
    /// The number of failed replays.
    pub replays: i32,
    /// The error of the last failed replay.
    pub replay_error: Option<String>,
    /// Whether its replay is scheduled for now or earlier.
    pub is_due: bool,
    /// Its partition, or a hash of its ordering unit at a queue broker. `NO_UNIT` if it has none, and `None` if unknown.
    pub unit: Option<i32>,
    /// A hash of its tenant, or of its key if that only selects a round-robin share.
    pub key_hash: Option<i32>,
    /// Its tenant, if its handler had the option when it was written.
    pub tenant: Option<Vec<u8>>,
    /// Above 0 if later messages with its key may have run while it held none.
    pub overtaken: i32,
    /// Its entity and version, if it belongs to a sequence.
    pub sequence: Option<(Vec<u8>, i64)>,
    /// The error of the last failed attempt to forward it to Kafka.
    pub relay_error: Option<String>,
    /// The id of the job that `on_dead` submitted for it.
    pub failure_job: Option<String>,
    /// Its state, if it was submitted as a job.
    pub job_state: Option<JobState>,
    /// Whether another build is to try it.
    pub awaits_deploy: bool,
    /// Whether it is the job of a named timer.
    is_named: bool,
}

impl WaitingRow {
    #[must_use]
    pub fn has_reason(&self, reason: Reason) -> bool {
        self.reason == reason.as_str()
    }

    /// Returns whether it was enqueued, and has not been parked.
    #[must_use]
    pub fn is_job(&self) -> bool {
        self.has_reason(Reason::Stored) && self.began_as_job()
    }

    /// Returns whether it was enqueued, even if it has since been parked.
    #[must_use]
    pub fn began_as_job(&self) -> bool {
        self.job_state.is_some()
    }

    /// Returns whether a job stays in this table while it is postponed.
    #[must_use]
    pub fn keeps_its_row(&self) -> bool {
        self.order_key.is_some() || self.is_named || self.is_period()
    }

    /// Returns whether it is a run of a schedule.
    #[must_use]
    pub fn is_period(&self) -> bool {
        self.headers.get_all(Period::DUE).next().is_some()
    }

    /// Returns whether an operator has replaced its payload.
    #[must_use]
    pub fn is_corrected(&self) -> bool {
        self.headers.get_all(super::CORRECTED).next().is_some()
    }

    /// Returns its `replays`, if an operator can correct it. A correction raises that, and so ends the attempts that are running.
    pub(crate) fn revision(&self) -> Option<i32> {
        self.has_failed().then_some(self.replays)
    }

    /// Returns the id that `submit` returned, unless it is no job or was erased.
    #[must_use]
    pub fn job_id(&self) -> Option<&str> {
        let id = self.headers.get_all(handstamp_core::record::EVENT_ID).flatten().next()?;
        str::from_utf8(id).ok().filter(|_| self.began_as_job())
    }

    /// Returns its message key, unless that is empty.
    pub(crate) fn ordering_key(&self) -> Option<&[u8]> {
        self.message_key.as_deref().filter(|key| !key.is_empty())
    }

    /// Returns its topic or queue, or [`DIRECT_SOURCE`](super::DIRECT_SOURCE).
    #[must_use]
    pub fn source_name(&self) -> &str {
        self.topic.as_deref().or(self.source.as_deref()).unwrap_or_default()
    }

    /// Returns whether it was parked for a failure of its own, and not merely to wait.
    #[must_use]
    pub fn has_failed(&self) -> bool {
        ![Reason::Stored, Reason::Blocked, Reason::Early].into_iter().any(|reason| self.has_reason(reason))
    }

    #[must_use]
    pub fn was_tried(&self) -> bool {
        self.attempts > 0 || self.replays > 0
    }

    /// Returns whether it is leased in its tenant's turns.
    #[must_use]
    pub fn takes_turns(&self) -> bool {
        self.key_hash.is_some_and(|turn| turn < -1)
    }

    /// Returns what the dispatcher needs to know about it.
    #[must_use]
    pub fn as_leased(&self) -> LeasedRow<'_> {
        LeasedRow {
            id: self.id,
            tenant: self.tenant.as_deref().filter(|_| self.takes_turns()),
            order_key: self.order_key.as_deref(),
            key_hash: self.key_hash,
            attempts: self.attempts.unsigned_abs(),
            was_tried: self.was_tried(),
            is_stored: self.has_reason(Reason::Stored),
            was_parked: self.has_failed(),
            was_abandoned: self.crashes > 0,
        }
    }

    /// Returns when it is retried automatically, in Unix seconds.
    #[must_use]
    pub fn retry_at(&self) -> Option<i64> {
        self.retried_for.and(self.replay_at)
    }

    /// Returns whether it stays parked until an operator replays or drops it.
    #[must_use]
    pub fn needs_operator(&self) -> bool {
        self.state.needs_operator()
    }

    /// Reconstructs the original message.
    #[must_use]
    pub fn message(&self) -> Message {
        let mut message = Message::builder();
        if let Some(id) = &self.message_id {
            message = message.id(id);
        }
        if let Some(key) = &self.message_key {
            message = message.key(key);
        }
        if let Some(payload) = &self.payload {
            message = message.payload(payload);
        }
        for (name, value) in &self.headers {
            message = match value {
                Some(value) => message.header(name, value),
                None => message.null_header(name),
            };
        }
        if let (Some(topic), Some(partition), Some(offset)) = (&self.topic, self.partition, self.offset) {
            let position = Position::new(topic.as_str(), partition, offset);
            message = message.position(match self.topic_id.filter(|id| !id.is_nil()) {
                Some(topic_id) => position.with_topic_id(topic_id),
                None => position,
            });
        }
        if let Some(milliseconds) = self.timestamp {
            message = message.timestamp(milliseconds);
        }
        message.build()
    }
}

impl FromRow for WaitingRow {
    fn from_row<DB: Dialect>(row: &Row<DB>) -> sqlx::Result<Self> {
        let bytes = |column| row.get::<Option<Vec<u8>>>(column).map(|bytes| bytes.map(Bytes::from));
        let mut replay_error: Option<String> = row.get("replay_error")?;
        let is_stopped = replay_error.take_if(|error| error == STOPPED).is_some();
        let retried_for: Option<i64> = row.get("retried_for")?;
        let id = row.get("id")?;
        let reason: String = row.get("reason")?;
        let closed_at: Option<i64> = row.get("closed_at")?;
        let replay_at: Option<i64> = row.get("replay_at")?;
        let is_due = row.get("is_due")?;
        let crashes = row.get::<i32>("taken")?.unsigned_abs();
        let state = WaitingState::of(WaitingColumns {
            reason: &reason,
            is_closed: closed_at.is_some(),
            is_scheduled: replay_at.is_some(),
            is_due,
            is_taken: crashes > 0,
            has_retry_schedule: retried_for.is_some(),
            is_stopped,
        });
        Ok(Self {
            id,
            consumer: row.get("name")?,
            reason,
            state,
            message_id: bytes("message_id")?.map(|id| String::from_utf8_lossy(&id).into_owned()),
            order_key: row.get("order_key")?,
            crashes,
            error: row.get("error")?,
            attempts: row.get("attempts")?,
            topic: row.get("topic")?,
            topic_id: row.get("topic_id")?,
            partition: row.get("partition")?,
            offset: row.get("offset")?,
            source: row.get("source")?,
            event_key: bytes("event_key")?,
            message_key: bytes("message_key")?,
            payload: bytes("payload")?,
            headers: Headers::from_encoded(bytes("headers")?.unwrap_or_default()),
            timestamp: row.get("timestamp_ms")?,
            parked_at: row.get("parked_at")?,
            closed_at,
            erased_at: row.get("erased_at")?,
            outcome: row.get("outcome")?,
            replay_at,
            retried_for: retried_for.map(|seconds| Duration::from_secs(seconds.try_into().unwrap_or(0))),
            replays: row.get("replays")?,
            replay_error,
            is_due,
            unit: row.get("unit")?,
            key_hash: row.get("turn")?,
            tenant: row.get("tenant")?,
            overtaken: row.get("overtaken")?,
            sequence: row.get::<Option<_>>("entity")?.zip(row.get("version")?),
            relay_error: row.get("relay_error")?,
            failure_job: row.get("failure_job")?,
            awaits_deploy: row.get("awaits_deploy")?,
            is_named: row.get("is_named")?,
            job_state: row
                .get::<Option<String>>("job_state")?
                .as_deref()
                .map(JobState::decode)
                .transpose()?,
        })
    }
}
