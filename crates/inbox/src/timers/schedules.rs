//! Fires repeating timers. One transaction moves a timer to its next period, and submits the job of the due one.

use std::collections::{BTreeMap, HashMap, HashSet};

use sqlx::Pool;

use super::admin::OVERDUE_MS;
use super::fire::{MAX_BYTES, MAX_TIMERS};
use super::overlap;
use super::write::period_id;
use crate::db::{ConsumerId, Dialect, FromRow, Row, SqlxSession, Timed as _, prepare_search, sql};
use crate::failure::Failure;
use crate::jobs::Submitter;
use crate::jobs::submit::{NewJob, NewJobs};
use crate::transaction::{HOUSEKEEPING, Transaction, TransactionStore, begin_reading};
use handstamp_core::message::{Headers, Message, Period};
use handstamp_core::record::NewEvent;
use handstamp_schedule::{Firing, InvalidSchedule, Occurrence, Schedule};

const STEP: &str = "firing schedules";
/// The request that set a timer is not the parent of every later run.
const DROPPED_HEADERS: [&str; 4] = ["traceparent", "tracestate", Period::DUE, Period::MISSED];

/// The stored schedules that this program cannot follow, each with the reason. Another program may.
pub type Unreadable = BTreeMap<String, InvalidSchedule>;

/// The result of one batch.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Fired {
    pub jobs: usize,
    pub missed: u64,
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

async fn fire_on<DB: TransactionStore>(
    connection: &mut DB::Connection,
    consumer: ConsumerId,
    from: i64,
    declares_schedule: bool,
    unreadable: &mut Unreadable,
) -> sqlx::Result<Fired> {
    prepare_search::<DB>(connection).await?;
    let due: Vec<DueTimer> = sql("
        SELECT t.id, t.name, t.schedule, t.next_ms, t.local_ms, t.ahead_ms, {unix_ms} AS now_ms, t.attempts::int8 AS unreported,
               coalesce(length(t.payload), 0)::int8 + length(t.headers) AS bytes
        FROM handstamp.timers t {indexed timers_repeating}
        WHERE t.consumer = $1 AND t.due_ms = {repeats} AND t.next_ms BETWEEN $2 AND {unix_ms} AND NOT t.schedule {in $3}
          AND ($5 OR t.name <> '' OR t.declared_until >= {unix_ms})
          AND EXISTS (SELECT 1 FROM handstamp.consumers WHERE id = $1 AND paused IS NULL)
        ORDER BY t.next_ms, t.id LIMIT $4 {FOR UPDATE SKIP LOCKED}")
    .bind(consumer.0)
    .bind(from)
    .bind_list(unreadable.keys().map(String::as_str).collect::<Vec<_>>())
    .bind(MAX_TIMERS)
    .bind(declares_schedule)
    .fetch_all(connection)
    .await?;
    let mut periods = periods(&due, unreadable);
    let names: Vec<_> =
        due.iter().filter(|timer| timer.skips_overlap()).map(|timer| timer.name.as_str()).collect();
    let skipped = overlap::unfinished::<DB>(connection, consumer, names).await?;
    for (timer, firing) in &mut periods {
        firing.missed += i64::from(skipped.contains(timer.name.as_str()));
    }
    let runs: Vec<_> = periods.iter().filter(|(timer, _)| !skipped.contains(timer.name.as_str())).collect();
    let fired = Fired {
        jobs: runs.len(),
        missed: periods.iter().map(|(_, firing)| firing.missed.unsigned_abs()).sum(),
        has_more: periods.len() < due.len() || i64::try_from(due.len()) == Ok(MAX_TIMERS),
        oldest: due.first().map(|timer| timer.next_ms),
    };
    if periods.is_empty() {
        return Ok(fired);
    }
    let mut contents = advance::<DB>(connection, &periods, &skipped).await?;
    let mut jobs = NewJobs::default();
    for (timer, firing) in runs {
        let Contents { recipient, key, payload, headers, .. } =
            contents.remove(&timer.id).ok_or(sqlx::Error::RowNotFound)?;
        let (event_id, headers) = (
            period_id(&timer.name, firing.due),
            with_period(&headers, firing.due, timer.unreported + firing.missed),
        );
        jobs.push(
            recipient,
            NewJob::new(NewEvent { event_id, topic: String::new(), key, payload, headers }, 0)?,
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
        let firing = known
            .entry((&timer.schedule, next, now_ms))
            .or_insert_with(|| Ok(Schedule::decode(&timer.schedule)?.calendar()?.fire(next, now_ms)));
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
    skipped: &HashSet<&str>,
) -> sqlx::Result<HashMap<String, Contents>> {
    let unreported: Vec<i32> = periods
        .iter()
        .map(
            |(timer, firing)| {
                if skipped.contains(timer.name.as_str()) { timer.unreported + firing.missed } else { 0 }
            },
        )
        .map(|missed| i32::try_from(missed).unwrap_or(i32::MAX))
        .collect();
    let contents: Vec<Contents> = sql("
        UPDATE handstamp.timers t
        SET next_ms = ($2::int8[])[array_position($1, t.id)] - ahead_ms,
            local_ms = ($5::int8[])[array_position($1, t.id)],
            missed = missed + ($3::int8[])[array_position($1, t.id)],
            event_id = ($4::text[])[array_position($1, t.id)],
            attempts = ($6::int4[])[array_position($1, t.id)]
        WHERE t.id = ANY ($1::text[])
        RETURNING id, message_key, payload, headers,
            (SELECT c.name FROM handstamp.consumers c WHERE c.id = consumer) AS recipient")
    .sqlite(
        "UPDATE handstamp.timers
         SET next_ms = ($2 ->> place) - ahead_ms, local_ms = $5 ->> place,
             missed = missed + ($3 ->> place), event_id = $4 ->> place,
             attempts = $6 ->> place
         FROM (SELECT key AS place, value AS wanted FROM json_each($1)) WHERE id = wanted
         RETURNING id, message_key, payload, headers,
             (SELECT c.name FROM handstamp.consumers c WHERE c.id = consumer) AS recipient",
    )
    .bind_list(periods.iter().map(|(timer, _)| timer.id.as_str()).collect::<Vec<_>>())
    .bind_list(periods.iter().map(|(_, firing)| firing.next.at).collect::<Vec<_>>())
    .bind_list(periods.iter().map(|(_, firing)| firing.missed).collect::<Vec<_>>())
    .bind_list(
        periods.iter().map(|(timer, firing)| period_id(&timer.name, firing.next.at)).collect::<Vec<_>>(),
    )
    .bind_list(periods.iter().map(|(_, firing)| firing.next.local).collect::<Vec<_>>())
    .bind_list(unreported)
    .fetch_all(connection)
    .await?;
    Ok(contents.into_iter().map(|contents| (contents.id.clone(), contents)).collect())
}

pub(super) fn with_period(headers: &Headers, due: i64, missed: i64) -> Headers {
    let own =
        headers.iter().filter(|(name, _)| DROPPED_HEADERS.iter().all(|dropped| dropped.as_bytes() != *name));
    let period = Message::builder().header(Period::DUE, due.to_string());
    let period = period.header(Period::MISSED, missed.to_string());
    own.fold(period, |all, (name, value)| all.header(name, value.unwrap_or_default())).build().headers()
}

/// Returns the consumers that are not paused and have an overdue schedule, each with the delay in milliseconds.
pub async fn overdue<DB: TransactionStore>(pool: &Pool<DB>) -> Result<Vec<(String, i64)>, Failure> {
    let statement = sql("
        SELECT name, delay FROM (
            SELECT c.name, {unix_ms} - (SELECT t.next_ms FROM handstamp.timers t {indexed timers_repeating}
                                        WHERE t.consumer = c.id AND t.due_ms = {repeats} ORDER BY t.next_ms LIMIT 1) AS delay
            FROM handstamp.consumers c WHERE c.paused IS NULL
        ) AS delays WHERE delay >= $1 ORDER BY name");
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
    /// The periods missed since its last run, which the next run reports.
    unreported: i64,
    bytes: i64,
}

impl DueTimer {
    fn skips_overlap(&self) -> bool {
        Schedule::decode(&self.schedule).is_ok_and(|schedule| schedule.skips_overlap())
    }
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
            unreported: row.get("unreported")?,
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
