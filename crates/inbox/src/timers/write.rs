//! Sets and cancels timers.

use std::time::Duration;

use sha2::{Digest as _, Sha256};
use sqlx::Pool;
use uuid::Uuid;

use super::timing::{Due, DueTime, Recipient, Timing, invalid};
use super::{TimerName, named_jobs};
use crate::calls;
use crate::db::{Fragments, REPEATS, Session, Syntax, Template, Timed as _, Value, id_sequences, sql};
use crate::failure::Failure;
use crate::jobs::{JobCancellation, JobState, submit, unattended};
use crate::outbox::publish::EventOrigin;
use crate::transaction::{HOUSEKEEPING, Transaction, TransactionStore};
use crate::waiting::{self, WaitingRow, tenants, transitions};
use handstamp_core::message::{Message, Period};
use handstamp_core::record::{EVENT_ID, NewEvent};
use handstamp_schedule::Occurrence;

/// A timer to write.
pub(super) struct NewTimer<'a> {
    pub(super) origin: EventOrigin<'a>,
    pub(super) recipient: &'a Recipient,
    pub(super) event: NewEvent,
    pub(super) timing: &'a Timing,
    /// For the schedule of an attribute, how long no other may replace it.
    pub(super) declared_for: Option<Duration>,
}

/// Sets a timer, which replaces one with the same recipient and name. Returns the id of its next job or event.
pub(crate) async fn set(
    session: &mut dyn Session,
    origin: EventOrigin<'_>,
    recipient: &Recipient,
    event: NewEvent,
    timing: &Timing,
) -> sqlx::Result<String> {
    if let (Due::Repeats(_), Recipient::Consumer(consumer)) = (&timing.due, recipient) {
        check_key(session, consumer).await?;
    }
    let id = NewTimer { origin, recipient, event, timing, declared_for: None }.write(session).await?;
    if let Recipient::Consumer(consumer) = recipient {
        unattended::check(session, consumer).await?;
    }
    Ok(id)
}

/// Refuses a consumer whose idempotency key cannot tell one period from the next.
pub(super) async fn check_key(session: &mut dyn Session, consumer: &str) -> sqlx::Result<()> {
    if let Syntax::Sqlite = session.syntax() {
        // Takes the write lock, which SQLite may refuse after a read.
        session.fetch("UPDATE handstamp.timers SET turn = 0 WHERE false RETURNING ''", &[]).await?;
    }
    let select = "SELECT key_definition FROM handstamp.consumers WHERE name = $1";
    let key = session.fetch(select, &[consumer.into()]).await?.pop();
    let Some(key) = key.filter(|key| !may_differ_by_period(key)) else { return Ok(()) };
    Err(invalid(format!(
        "the key of `{consumer}` is {key}, which cannot tell the periods of a repeating timer apart; use a handler \
         with `key = job_id`"
    )))
}

/// Two headers identify a period, and a key function may read them.
fn may_differ_by_period(key_definition: &str) -> bool {
    // `http_header` ignores case.
    let key = key_definition.to_ascii_lowercase();
    key.contains("with(")
        || [EVENT_ID, Period::DUE].iter().any(|name| key.contains(&format!("header({name:?})")))
}

/// A repeating timer `t` keeps its next period if its schedule is the same, that period is due, or a new interval would
/// postpone it.
const PERIOD_STAYS: &str = "
    t.due_ms = {repeats} AND excluded.due_ms = {repeats}
    AND (t.schedule = excluded.schedule OR t.next_ms <= {unix_ms}
         OR (excluded.schedule LIKE 'every%' AND t.next_ms <= excluded.next_ms))";

/// Sets the timer whose values are `{new …}`. Another schedule resets `local_ms`, because it may be on another zone's clock.
const UPSERT: &str = "
     INSERT INTO handstamp.timers AS t
         (name, consumer, destination, topic, id, due_ms, publisher, event_id, message_key, payload, headers, cluster, turn,
          schedule, next_ms, local_ms, declared_until)
     SELECT {new name}, id, {new destination}, {new topic}, {new id}, {greatest {unix_ms} + {new delay_ms}, {new at_ms}},
            {new publisher}, {new event_id}, {new key}, {new payload}, {new headers}, {new cluster},
            CASE WHEN has_tenants AND {new key_hash} >= 64 THEN {new key_hash} / 64 ELSE {new key_hash} % 64 END,
            {new schedule}, {new next_ms}, {new local_ms}, {new declared_until}
     FROM (SELECT id, has_tenants FROM handstamp.consumers WHERE name = {new consumer}
           UNION ALL SELECT 0, false WHERE {new consumer} IS NULL) AS recipient
     WHERE true
     ON CONFLICT (name, consumer, destination, topic) WHERE name IS NOT NULL DO UPDATE SET
         id = CASE WHEN {period_stays} THEN t.id ELSE excluded.id END,
         event_id = CASE WHEN {period_stays} THEN t.event_id ELSE excluded.event_id END,
         next_ms = CASE WHEN {period_stays} THEN t.next_ms ELSE excluded.next_ms END,
         ahead_ms = CASE WHEN {period_stays} THEN t.ahead_ms ELSE excluded.ahead_ms END,
         local_ms = CASE WHEN {period_stays} THEN CASE WHEN t.schedule = excluded.schedule THEN t.local_ms ELSE 0 END
                         ELSE excluded.local_ms END,
         due_ms = excluded.due_ms, publisher = excluded.publisher, message_key = excluded.message_key,
         payload = excluded.payload, headers = excluded.headers, cluster = excluded.cluster, turn = excluded.turn,
         schedule = excluded.schedule, declared_until = excluded.declared_until
     WHERE {new if_absent} = 0 AND (t.declared_until < {unix_ms} OR t.schedule = excluded.schedule)";

pub(super) const SET_TIMER: Fragments = &[("upsert", UPSERT), ("period_stays", PERIOD_STAYS)];

static SET_ONE: Template = Template::new(
    "-- :name, :consumer, :destination, :topic, :id, :delay_ms, :at_ms, :publisher, :event_id, :key, :payload, :headers,
     -- :cluster, :key_hash, :schedule, :next_ms, :local_ms, :declared_until, :if_absent
     {upsert} RETURNING event_id",
    &[SET_TIMER, &[("new field", ":{field}")]],
);

/// A timer, with the values that follow from its timing.
pub(super) struct ResolvedTimer<'a> {
    timer: NewTimer<'a>,
    id: String,
    due: DueTime,
    /// The group of its key, plus 64 times that of its tenant. Only the database knows whether its consumer has tenants.
    key_hash: i32,
    schedule: Option<String>,
    next: Occurrence,
    declared_until: i64,
}

impl ResolvedTimer<'_> {
    /// Returns the parameters of [`SET_ONE`].
    pub(super) fn values(&self) -> [Value<'_>; 19] {
        let NewTimer { origin, recipient, event, timing, .. } = &self.timer;
        let [consumer, destination, topic] = columns(recipient);
        [
            Value::Text(timing.name.as_deref()),
            consumer,
            destination,
            topic,
            self.id.as_str().into(),
            Value::Integer(self.due.delay_ms),
            Value::Integer(self.due.unix_ms),
            Value::Integer(origin.consumer.0.into()),
            event.event_id.as_str().into(),
            Value::Bytes(event.key.as_deref()),
            Value::Bytes(event.payload.as_deref()),
            event.headers.as_encoded().into(),
            Value::Text(origin.cluster),
            Value::Integer(self.key_hash.into()),
            Value::Text(self.schedule.as_deref()),
            Value::Integer(self.next.at),
            Value::Integer(self.next.local),
            Value::Integer(self.declared_until),
            Value::Integer(timing.if_absent.into()),
        ]
    }
}

impl<'a> NewTimer<'a> {
    /// Only a repeating timer uses `now`, the database's time.
    pub(super) fn resolve(mut self, now: i64) -> sqlx::Result<ResolvedTimer<'a>> {
        let (mut schedule, mut next, mut declared_until) = (None, Occurrence::default(), 0);
        let (due, key_hash) = match &self.timing.due {
            Due::Once(due) => (
                *due,
                key_hash(self.event.key.as_deref()) + 64 * key_hash(tenants::of_job(&self.event.headers)),
            ),
            Due::Repeats(repeats) => {
                let calendar = repeats.calendar().map_err(|error| sqlx::Error::Encode(error.into()))?;
                (schedule, next) = (Some(repeats.encode()), calendar.after(now));
                declared_until = self.declared_for.map_or(0, |lease| now + DueTime::after(lease).delay_ms);
                self.event.event_id = period_id(self.timing.name.as_deref().unwrap_or_default(), next.at);
                // It has no round-robin share among the other timers.
                (DueTime { delay_ms: 0, unix_ms: REPEATS }, -1)
            }
        };
        let id = Uuid::now_v7().to_string();
        Ok(ResolvedTimer { timer: self, id, due, key_hash, schedule, next, declared_until })
    }

    pub(super) async fn write(self, session: &mut dyn Session) -> sqlx::Result<String> {
        let (recipient, timing) = (self.recipient, self.timing);
        let now = if self.timing.repeats() { now(session).await? } else { 0 };
        let resolved = self.resolve(now)?;
        let values = resolved.values();
        let find = match session.syntax() {
            Syntax::Postgres => "SELECT * FROM handstamp.find_timer($1, $2, $3, $4)",
            Syntax::Sqlite => {
                "SELECT event_id FROM handstamp.timers WHERE name = $1 AND destination = $3 AND topic = $4
                   AND consumer = iif($2 IS NULL, 0, (SELECT id FROM handstamp.consumers WHERE name = $2))"
            }
        };
        // The consumer may be registered between the statements.
        for _ in 0..2 {
            if let Some(event_id) = session.fetch(SET_ONE.text(), &values).await?.pop() {
                let name = timing.name.as_deref().filter(|name| !name.is_empty());
                let (Recipient::Consumer(consumer), Some(name)) = (recipient, name) else {
                    return Ok(event_id);
                };
                let waiting = named_jobs::withdraw(session, consumer, name, Some(timing)).await?.pop();
                return Ok(waiting.filter(|_| timing.if_absent).unwrap_or(event_id));
            }
            if let Some(event_id) = session.fetch(find, &values[..4]).await?.pop() {
                return Ok(event_id);
            }
            if let Recipient::Consumer(consumer) = recipient {
                submit::require_consumer(session, consumer).await?;
            }
        }
        Err(id_sequences::unwritten("timers"))
    }
}

/// Reads the database's clock. That reads no table, so SQLite allows a write afterwards.
pub(super) async fn now(session: &mut dyn Session) -> sqlx::Result<i64> {
    let now = session.fetch("SELECT CAST({unix_ms} AS TEXT)", &[]).await?.concat();
    now.parse().map_err(|error| sqlx::Error::Decode(Box::new(error)))
}

/// Returns the id of a period's job: a version 7 UUID with its due time. A timer that is set again cannot repeat it.
pub(super) fn period_id(name: &str, due_ms: i64) -> String {
    let hash = Sha256::digest(name).first_chunk().copied().unwrap_or_default();
    uuid::Builder::from_unix_timestamp_millis(due_ms.unsigned_abs(), &hash).into_uuid().to_string()
}

/// Deletes a timer, and its job while that waits.
pub(crate) async fn cancel(session: &mut dyn Session, timer: &TimerName) -> sqlx::Result<JobCancellation> {
    let delete = match session.syntax() {
        Syntax::Postgres => "SELECT * FROM handstamp.cancel_timer($1, $2, $3, $4)",
        Syntax::Sqlite => {
            "DELETE FROM handstamp.timers WHERE name = $1 AND destination = $3 AND topic = $4
               AND consumer = iif($2 IS NULL, 0, (SELECT id FROM handstamp.consumers WHERE name = $2)) RETURNING ''"
        }
    };
    let [consumer, destination, topic] = columns(&timer.recipient);
    let mut was_waiting =
        session.has_rows(delete, &[timer.name.as_str().into(), consumer, destination, topic]).await?;
    if let Recipient::Consumer(consumer) = &timer.recipient {
        was_waiting |= !named_jobs::withdraw(session, consumer, &timer.name, None).await?.is_empty();
        let left = named_jobs::unfinished(session, consumer, &timer.name).await?;
        // The failure of an earlier job with the name must not keep its successor from being cancelled.
        if let Some(status) = left.filter(|status| !was_waiting || status.state != JobState::Failed) {
            return Ok(JobCancellation::TooLate(status));
        }
    }
    Ok(if was_waiting { JobCancellation::Cancelled } else { JobCancellation::NotFound })
}

/// Spreads a recipient's tenants, or else its keys, over a few groups, so that a search can visit them all.
fn key_hash(key: Option<&[u8]>) -> i32 {
    key.map_or(0, |key| 1 + waiting::key_hash(key) % 63)
}

pub(super) fn columns(recipient: &Recipient) -> [Value<'_>; 3] {
    match recipient {
        Recipient::Consumer(name) => [name.as_str(), "", ""].map(Value::from),
        Recipient::Topic { destination, topic } => {
            [Value::Text(None), destination.as_str().into(), topic.as_str().into()]
        }
    }
}

/// Turns a job into a timer, unless an operator or another worker has ended it. A job stays if its key, its name or its
/// call must find it. See [`WaitingRow::is_job`].
pub async fn postpone<DB: TransactionStore>(
    pool: &Pool<DB>,
    job: &WaitingRow,
    delay: Duration,
) -> Result<(), Failure> {
    if job.keeps_its_row()
        || calls::rows_in_doubt(pool, &[job.id]).await?.is_some_and(|rows| !rows.is_empty())
    {
        return transitions::postpone(pool, job.id, delay).await;
    }
    let event_id =
        String::from_utf8_lossy(job.headers.get_all(EVENT_ID).flatten().next().unwrap_or_default());
    let headers = job.headers.iter().filter(|(name, _)| *name != EVENT_ID.as_bytes());
    let headers = headers
        .fold(Message::builder(), |all, (name, value)| all.header(name, value.unwrap_or_default()))
        .build()
        .headers();
    let mut transaction = Transaction::begin(pool, HOUSEKEEPING).await?;
    let connection = transaction.connection();
    let moved = async {
        let copied = sql("
            -- :job, :timer, :delay_ms, :event_id, :headers, :key_hash
            INSERT INTO handstamp.timers
                (id, due_ms, event_id, headers, consumer, publisher, attempts, payload, destination,
                topic, message_key, turn)
            SELECT :timer, {unix_ms} + :delay_ms, :event_id, :headers, consumer, consumer, attempts,
                payload, '', '', message_key, :key_hash
            FROM handstamp.dead_letters
            WHERE id = :job
              AND (reason = 'stored' AND replay_at IS NOT NULL AND closed_at IS NULL) IS TRUE {FOR UPDATE}")
        .persistent(false)
        .bind(job.id)
        .bind(Uuid::now_v7().to_string())
        .bind(DueTime::after(delay).delay_ms)
        .bind(&*event_id)
        .bind(headers.as_encoded())
        .bind(key_hash(job.tenant.as_deref().or(job.message_key.as_deref())))
        .execute(connection)
        .await?;
        if copied == 1 {
            transitions::remove::<DB>(connection, job.id).await?;
        }
        Ok(())
    };
    moved.timed::<DB>("postponing a job").await?;
    transaction.commit().await
}
