//! Fires repeating timers. One transaction moves a timer to its next period, and submits the job of the due one.
//!
//! A timer stays due while it has an unfinished run. So runs never overlap, and a catch-up submits one job at a time.

use std::collections::{BTreeMap, HashMap};

use sqlx::Pool;

use super::admin::OVERDUE_MS;
use super::fire::{MAX_BYTES, MAX_TIMERS};
use super::write::period_id;
use crate::db::{
    ConsumerId, Dialect, Fragments, FromRow, Row, SqlxSession, Timed as _, expand, prepare_search, sql,
};
use crate::failure::Failure;
use crate::jobs::Submitter;
use crate::jobs::submit::{NewJob, NewJobs};
use crate::transaction::{HOUSEKEEPING, Transaction, TransactionStore, begin_reading};
use crate::waiting::job_state::IS_PERIOD;
use handstamp_core::message::{Headers, Message, Period};
use handstamp_core::record::NewEvent;
use handstamp_schedule::{Firing, InvalidSchedule, Occurrence, Schedule};

const STEP: &str = "firing schedules";
/// The request that set a timer is not the parent of every later run.
const DROPPED_HEADERS: [&str; 3] = ["traceparent", "tracestate", Period::DUE];

/// The waiting, running, retrying and postponed jobs of the timer `t`. One with no retry left counts as finished.
///
/// The ids of a timer's periods share their last 22 characters, even after its job has changed. See `dead_letters_series`.
const UNFINISHED: &str = "
    SELECT true FROM handstamp.dead_letters d {indexed dead_letters_series}
    WHERE d.consumer = t.consumer AND substr(headers, 31, 22) = {series}
      AND replay_at IS NOT NULL AND {is_period}";
const IS_IDLE: &str = "({unfinished} LIMIT 1) IS NULL";
pub(super) const ON_POSTGRES: Fragments = &[
    IS_PERIOD,
    ("is_idle", IS_IDLE),
    ("unfinished", UNFINISHED),
    ("series", "convert_to(substr(t.event_id, 15), 'UTF8')"),
];
pub(super) const ON_SQLITE: Fragments = &[
    IS_PERIOD,
    ("is_idle", IS_IDLE),
    ("unfinished", UNFINISHED),
    ("series", "CAST(substr(t.event_id, 15) AS BLOB)"),
];

/// The stored schedules that this program cannot follow, each with the reason. Another program may.
pub type Unreadable = BTreeMap<String, InvalidSchedule>;

/// The result of one batch.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Fired {
    pub jobs: usize,
    /// Whether more may be due.
    pub has_more: bool,
    /// The earliest due time among those that it found.
    pub oldest: Option<i64>,
}

/// Fires a batch of a consumer's repeating timers that became due at `from` or later, unless the consumer is paused.
///
/// A schedule whose declaration has expired may have been removed from the code, so it fires only if `declares_schedule`.
pub async fn fire<DB: TransactionStore>(
    pool: &Pool<DB>,
    consumer: ConsumerId,
    from: i64,
    declares_schedule: bool,
    unreadable: &mut Unreadable,
) -> Result<Fired, Failure> {
    let mut transaction = Transaction::begin(pool, HOUSEKEEPING).await?;
    let fired = fire_on::<DB>(transaction.connection(), consumer, from, declares_schedule, unreadable)
        .timed::<DB>(STEP)
        .await?;
    transaction.commit().await.map(|()| fired)
}

const LOCK_DUE: &str = "
    SELECT t.id, t.name, t.schedule, t.next_ms, t.local_ms, t.ahead_ms, {unix_ms} AS now_ms,
           coalesce((SELECT takes_period FROM handstamp.job_options WHERE consumer = $1), false) AS takes_period,
           coalesce(length(t.payload), 0)::int8 + length(t.headers) AS bytes
    FROM handstamp.timers t {indexed timers_repeating}
    WHERE t.consumer = $1 AND t.due_ms = {repeats} AND t.next_ms BETWEEN $2 AND {unix_ms} AND NOT t.schedule {in $3}
      AND ($5 OR t.name <> '' OR t.declared_until >= {unix_ms})
      AND EXISTS (SELECT 1 FROM handstamp.consumers WHERE id = $1 AND paused IS NULL) AND {is_idle}
    ORDER BY t.next_ms, t.id LIMIT $4 {FOR UPDATE SKIP LOCKED}";

/// Returns those of these locked timers that have no unfinished run. The statement that locked them may have missed one that
/// another process had just submitted.
pub(super) async fn idle<DB: TransactionStore>(
    connection: &mut DB::Connection,
    ids: Vec<&str>,
) -> sqlx::Result<Vec<String>> {
    const SELECT: &str = "SELECT id FROM handstamp.timers t WHERE id {in $1} AND {is_idle}";
    if ids.is_empty() {
        return Ok(Vec::new());
    }
    sql(expand!(SELECT, ON_POSTGRES))
        .sqlite(expand!(SELECT, ON_SQLITE))
        .bind_list(ids)
        .fetch_all(connection)
        .await
}

async fn fire_on<DB: TransactionStore>(
    connection: &mut DB::Connection,
    consumer: ConsumerId,
    from: i64,
    declares_schedule: bool,
    unreadable: &mut Unreadable,
) -> sqlx::Result<Fired> {
    prepare_search::<DB>(connection).await?;
    let due: Vec<DueTimer> = sql(expand!(LOCK_DUE, ON_POSTGRES))
        .sqlite(expand!(LOCK_DUE, ON_SQLITE))
        .bind(consumer.0)
        .bind(from)
        .bind_list(unreadable.keys().map(String::as_str).collect::<Vec<_>>())
        .bind(MAX_TIMERS)
        .bind(declares_schedule)
        .fetch_all(connection)
        .await?;
    let mut periods = periods(&due, unreadable);
    let has_more = periods.len() < due.len() || i64::try_from(due.len()) == Ok(MAX_TIMERS);
    let idle = idle::<DB>(connection, periods.iter().map(|(timer, _)| timer.id.as_str()).collect()).await?;
    periods.retain(|(timer, _)| idle.contains(&timer.id));
    let fired = Fired { jobs: periods.len(), has_more, oldest: due.first().map(|timer| timer.next_ms) };
    if periods.is_empty() {
        return Ok(fired);
    }
    let mut contents = advance::<DB>(connection, &periods).await?;
    let mut jobs = NewJobs::default();
    for (timer, firing) in periods {
        let Contents { recipient, key, payload, headers, .. } =
            contents.remove(&timer.id).ok_or(sqlx::Error::RowNotFound)?;
        let (event_id, headers) = (period_id(&timer.name, firing.due), with_period(&headers, firing.due));
        jobs.push(
            recipient,
            NewJob::new(NewEvent { event_id, topic: String::new(), key, payload, headers }, 0)?
                .named(&timer.name),
        );
    }
    jobs.submit(&mut SqlxSession::<DB>(connection), Submitter::Timer).await.map(|()| fired)
}

/// Returns the period of each timer that fits the batch, by its schedule's clock.
fn periods<'a>(due: &'a [DueTimer], unreadable: &mut Unreadable) -> Vec<(&'a DueTimer, Firing)> {
    let (mut periods, mut known, mut bytes) = (Vec::new(), HashMap::new(), 0);
    for timer in due {
        let next = Occurrence { at: timer.next_ms + timer.ahead_ms, local: timer.local_ms };
        let now_ms = timer.now_ms + timer.ahead_ms;
        let firing = known.entry((&timer.schedule, next, now_ms)).or_insert_with(|| {
            let calendar = Schedule::decode(&timer.schedule)?.calendar()?;
            Ok(if timer.takes_period { calendar.fire_first(next) } else { calendar.fire(next, now_ms) })
        });
        match firing.clone() {
            Ok(firing) if bytes < MAX_BYTES => periods.push((timer, firing)),
            Ok(_) => break,
            Err(error) => drop(unreadable.insert(timer.schedule.clone(), error)),
        }
        bytes += timer.bytes;
    }
    periods.sort_by_key(|(_, firing)| firing.due);
    periods
}

/// Moves timers to their next periods, and returns their jobs by id.
async fn advance<DB: TransactionStore>(
    connection: &mut DB::Connection,
    periods: &[(&DueTimer, Firing)],
) -> sqlx::Result<HashMap<String, Contents>> {
    let contents: Vec<Contents> = sql("
        UPDATE handstamp.timers t
        SET next_ms = ($2::int8[])[array_position($1, t.id)] - ahead_ms,
            local_ms = ($3::int8[])[array_position($1, t.id)],
            event_id = ($4::text[])[array_position($1, t.id)]
        WHERE t.id = ANY ($1::text[])
        RETURNING id, message_key, payload, headers,
            (SELECT c.name FROM handstamp.consumers c WHERE c.id = consumer) AS recipient")
    .sqlite(
        "UPDATE handstamp.timers
         SET next_ms = ($2 ->> place) - ahead_ms, local_ms = $3 ->> place, event_id = $4 ->> place
         FROM (SELECT key AS place, value AS wanted FROM json_each($1)) WHERE id = wanted
         RETURNING id, message_key, payload, headers,
             (SELECT c.name FROM handstamp.consumers c WHERE c.id = consumer) AS recipient",
    )
    .bind_list(periods.iter().map(|(timer, _)| timer.id.as_str()).collect::<Vec<_>>())
    .bind_list(periods.iter().map(|(_, firing)| firing.next.at).collect::<Vec<_>>())
    .bind_list(periods.iter().map(|(_, firing)| firing.next.local).collect::<Vec<_>>())
    .bind_list(
        periods.iter().map(|(timer, firing)| period_id(&timer.name, firing.next.at)).collect::<Vec<_>>(),
    )
    .fetch_all(connection)
    .await?;
    Ok(contents.into_iter().map(|contents| (contents.id.clone(), contents)).collect())
}

pub(super) fn with_period(headers: &Headers, due: i64) -> Headers {
    let own =
        headers.iter().filter(|(name, _)| DROPPED_HEADERS.iter().all(|dropped| dropped.as_bytes() != *name));
    let period = Message::builder().header(Period::DUE, due.to_string());
    own.fold(period, |all, (name, value)| all.header(name, value.unwrap_or_default())).build().headers()
}

/// Returns the consumers that are not paused and have an overdue schedule, each with the delay in milliseconds. A schedule
/// that waits for its own run is overdue only once that has failed.
pub async fn overdue<DB: TransactionStore>(pool: &Pool<DB>) -> Result<Vec<(String, i64)>, Failure> {
    const SELECT: &str = "
        SELECT name, delay FROM (
            SELECT c.name, {unix_ms} - (SELECT t.next_ms FROM handstamp.timers t {indexed timers_repeating}
                                        WHERE t.consumer = c.id AND t.due_ms = {repeats}
                                          AND ({unfinished} AND d.reason = 'stored' LIMIT 1) IS NULL
                                        ORDER BY t.next_ms LIMIT 1) AS delay
            FROM handstamp.consumers c WHERE c.paused IS NULL
        ) AS delays WHERE delay >= $1 ORDER BY name";
    let statement = sql(expand!(SELECT, ON_POSTGRES)).sqlite(expand!(SELECT, ON_SQLITE));
    let read = async {
        let mut transaction = begin_reading(pool).await?;
        prepare_search::<DB>(&mut transaction).await?;
        let delays = statement.bind(OVERDUE_MS).fetch_all(&mut *transaction).await?;
        transaction.commit().await.map(|()| delays)
    };
    read.timed_by(HOUSEKEEPING, "reading schedules").await
}

struct DueTimer {
    id: String,
    name: String,
    schedule: String,
    next_ms: i64,
    local_ms: i64,
    ahead_ms: i64,
    now_ms: i64,
    /// Whether its handler needs every period.
    takes_period: bool,
    bytes: i64,
}

impl FromRow for DueTimer {
    fn from_row<DB: Dialect>(row: &Row<DB>) -> sqlx::Result<Self> {
        Ok(Self {
            id: row.get("id")?,
            name: row.get("name")?,
            schedule: row.get("schedule")?,
            next_ms: row.get("next_ms")?,
            local_ms: row.get("local_ms")?,
            ahead_ms: row.get("ahead_ms")?,
            now_ms: row.get("now_ms")?,
            takes_period: row.get("takes_period")?,
            bytes: row.get("bytes")?,
        })
    }
}

/// A timer's job.
struct Contents {
    id: String,
    recipient: String,
    key: Option<Vec<u8>>,
    payload: Option<Vec<u8>>,
    headers: Headers,
}

impl FromRow for Contents {
    fn from_row<DB: Dialect>(row: &Row<DB>) -> sqlx::Result<Self> {
        Ok(Self {
            id: row.get("id")?,
            recipient: row.get("recipient")?,
            key: row.get("message_key")?,
            payload: row.get("payload")?,
            headers: Headers::from_encoded(row.get::<Vec<u8>>("headers")?.into()),
        })
    }
}
