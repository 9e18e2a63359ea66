//! Lists and cancels timers for operators.

use std::collections::BTreeMap;
use std::time::Duration;

use serde_json::json;
use sqlx::Pool;

use crate::calls::jobs_in_doubt;
use crate::db::{Dialect, Fragments, FromRow, Row, SqlxSession, Timed as _, audit, expand, sql};
use crate::dead_letters::failure_jobs::{self, FailureJobCounts};
use crate::failure::Failure;
use crate::jobs::{JobRef, JobState, by_id};
use crate::keys::key_names;
use crate::transaction::{HOUSEKEEPING, Transaction, TransactionStore, begin_reading};
use crate::waiting::job_copies::KEYED_BY_ID;
use crate::waiting::tenants::{self, OF_TENANT};
use crate::waiting::versions::VersionStore;
use handstamp_core::duration;
use handstamp_schedule::Schedule;

/// How long after its due time a timer is reported as overdue.
pub const OVERDUE_MS: i64 = 60_000;
/// The most timers that one transaction cancels.
const BATCH_SIZE: u32 = 1_000;
/// SQLite's longest sleep between a waiting writer's attempts.
const WRITER_PAUSE: Duration = Duration::from_millis(100);

/// Selects the timers that match every field that is set.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct TimerFilter {
    pub ids: Vec<String>,
    pub name: Option<String>,
    /// The consumer of a job.
    pub consumer: Option<String>,
    /// The job key or message key.
    pub key: Option<String>,
    pub tenant: Option<String>,
    /// The id of its job or event.
    pub event_id: Option<String>,
    /// The topic of an event.
    pub topic: Option<String>,
    pub overdue_only: bool,
}

/// A waiting timer, without its contents.
#[derive(Clone, Debug)]
pub struct TimerEntry {
    pub id: String,
    pub name: Option<String>,
    /// `None` for an event, or if the job's consumer was deleted.
    pub consumer: Option<String>,
    /// The destination and topic of an event.
    pub route: Option<(String, String)>,
    pub event_id: String,
    pub payload_bytes: i64,
    /// Unix milliseconds.
    pub due_ms: i64,
    /// Negative once it is due, by the database's clock.
    pub remaining_ms: i64,
    /// A description of its schedule, if it repeats.
    pub schedule: Option<String>,
    /// Whether a running worker declares it in an attribute. It then cannot be cancelled.
    pub is_declared: bool,
}

/// Describes a stored schedule for people.
#[must_use]
pub fn describe_schedule(stored: &str) -> String {
    Schedule::decode(stored).map_or_else(|_| stored.to_owned(), |schedule| schedule.describe(duration::exact))
}

impl TimerEntry {
    #[must_use]
    pub fn is_overdue(&self) -> bool {
        self.remaining_ms <= -OVERDUE_MS
    }

    /// Returns the consumer that gets a failure job if an operator cancels the timer. See [`failure_jobs::handlers`].
    #[must_use]
    pub fn failure_handler<'a>(&self, handlers: &'a BTreeMap<String, String>) -> Option<&'a String> {
        handlers.get(self.consumer.as_ref()?).filter(|_| self.schedule.is_none())
    }
}

impl FromRow for TimerEntry {
    fn from_row<DB: Dialect>(row: &Row<DB>) -> sqlx::Result<Self> {
        let route = (row.get("destination")?, row.get("topic")?);
        Ok(Self {
            id: row.get("id")?,
            name: row.get::<Option<String>>("name")?.filter(|name| !name.is_empty()),
            consumer: row.get("recipient")?,
            route: (row.get::<i16>("consumer")? == 0).then_some(route),
            event_id: row.get("event_id")?,
            payload_bytes: row.get("payload_bytes")?,
            due_ms: row.get("fires_ms")?,
            remaining_ms: row.get("remaining_ms")?,
            schedule: row.get::<Option<String>>("schedule")?.as_deref().map(describe_schedule),
            is_declared: row.get("is_declared")?,
        })
    }
}

/// The timers that were cancelled, or would be.
#[derive(Clone, Debug, Default)]
pub struct Cancellation {
    pub count: usize,
    /// The ids of the first 1,000.
    pub ids: Vec<String>,
    /// How many matching schedules stay, because workers declare them.
    pub declared: usize,
    /// The idempotency keys of the matching jobs' calls that may have taken effect, if the role can read them.
    pub in_doubt: Option<Vec<String>>,
    /// `None` in a preview for a role that may not read the failure handlers.
    pub failure_jobs: Option<FailureJobCounts>,
}

/// Returns the matching timers that are due first.
pub async fn list<DB: TransactionStore>(
    pool: &Pool<DB>,
    filter: &TimerFilter,
    limit: u32,
) -> Result<Vec<TimerEntry>, Failure> {
    page(pool, filter, None, limit).await
}

/// Cancels the matching timers in audited batches, which stay cancelled if a later one fails. It skips a timer that has
/// been fired for the last time or replaced meanwhile.
pub async fn cancel<DB: VersionStore>(
    pool: &Pool<DB>,
    filter: &TimerFilter,
    is_preview: bool,
) -> Result<Cancellation, Failure> {
    // A schedule is overdue whenever its consumer is paused or down, which is no reason to end it.
    let ends_schedules = !filter.ids.is_empty()
        || [&filter.name, &filter.consumer, &filter.tenant].iter().any(|it| it.is_some());
    let mut done = Cancellation { in_doubt: Some(Vec::new()), ..Cancellation::default() };
    let handlers = failure_jobs::handlers(pool).await?;
    let (mut batch, mut submitted) = (Vec::new(), FailureJobCounts::default());
    loop {
        batch = page(pool, filter, batch.last(), BATCH_SIZE).await?;
        let cancelled =
            batch.iter().filter(|timer| !timer.is_declared && (ends_schedules || timer.schedule.is_none()));
        let mut ids: Vec<_> = cancelled.map(|timer| timer.id.clone()).collect();
        done.declared += batch.iter().filter(|timer| timer.is_declared).count();
        let jobs: Vec<(&str, &str)> = batch
            .iter()
            .filter_map(|timer| Some((timer.consumer.as_deref()?, timer.event_id.as_str())))
            .collect();
        let in_doubt = jobs_in_doubt(pool, &jobs).await?;
        done.in_doubt = done.in_doubt.zip(in_doubt).map(|(mut all, new)| {
            all.extend(new);
            all
        });
        if is_preview {
            let expected = batch.iter().filter_map(|timer| timer.failure_handler(handlers.as_ref()?));
            submitted.extend(expected.map(|handler| (handler.clone(), 1)));
        } else if !ids.is_empty() {
            ids = delete(pool, ids, filter, &mut submitted).await?;
        }
        done.count += ids.len();
        done.ids.append(&mut ids);
        done.ids.truncate(BATCH_SIZE as usize);
        if batch.len() < BATCH_SIZE as usize {
            return Ok(Cancellation { failure_jobs: handlers.and(Some(submitted)), ..done });
        }
        if !is_preview && DB::WRITERS == 1 {
            tokio::time::sleep(WRITER_PAUSE).await;
        }
    }
}

/// Selects a page of the timers that fire once, and of those that repeat.
const PAGE: &str = "
    -- :ids, :name, :consumer, :key, :named_key, :topic, :within_ms, :after_ms, :after_id, :limit, :tenant, :named_tenant,
    -- :event_id
    SELECT * FROM ({select due_ms, <, NULL::text AS schedule}) AS page
    UNION ALL SELECT * FROM ({select next_ms, =, schedule}) AS page
    ORDER BY fires_ms, id LIMIT :limit";
const SELECT: Fragments = &[(
    "select fires, compared, schedule",
    "SELECT id, name, consumer, destination, topic, event_id, {fires} AS fires_ms, {fires} - {unix_ms} AS remaining_ms,
            coalesce(length(payload), 0)::int8 AS payload_bytes, {schedule},
            declared_until >= {unix_ms} AS is_declared,
            (SELECT c.name FROM handstamp.consumers c WHERE c.id = t.consumer) AS recipient
     FROM handstamp.timers t WHERE {is_named} AND due_ms {compared} {repeats}
       AND (:consumer::text IS NULL OR consumer = (SELECT c.id FROM handstamp.consumers c WHERE c.name = :consumer))
       AND (:key::bytea IS NULL OR message_key IN (:key, :named_key)) AND {is_timer_of_tenant}
       AND (:event_id::text IS NULL OR event_id = :event_id)
       AND (:topic::text IS NULL OR (topic = :topic AND consumer = 0))
       AND {fires} <= {unix_ms} + :within_ms AND ({fires}, id) > (:after_ms, :after_id)
     ORDER BY {fires}, id LIMIT :limit",
)];

async fn page<DB: TransactionStore>(
    pool: &Pool<DB>,
    filter: &TimerFilter,
    after: Option<&TimerEntry>,
    limit: u32,
) -> Result<Vec<TimerEntry>, Failure> {
    // SQLite uses no index for an optional condition, so each index has its own statement.
    let text = match (filter.ids.is_empty(), &filter.name) {
        (false, _) => {
            expand!(
                PAGE,
                SELECT,
                OF_TENANT,
                &[("is_named", "id {in :ids} AND (:name::text IS NULL OR name = :name)")]
            )
        }
        (true, Some(_)) => {
            expand!(PAGE, SELECT, OF_TENANT, &[("is_named", ":ids::text[] = {empty} AND name = :name")])
        }
        (true, None) => {
            expand!(
                PAGE,
                SELECT,
                OF_TENANT,
                &[("is_named", ":ids::text[] = {empty} AND :name::text IS NULL")]
            )
        }
    };
    let (tenant, named_tenant) = tenants::filter(filter.tenant.as_deref());
    let (due_ms, id) = after.map_or((i64::MIN, ""), |timer| (timer.due_ms, timer.id.as_str()));
    let read = async {
        let mut transaction = begin_reading(pool).await?;
        let timers: Vec<TimerEntry> = sql(text)
            .persistent(false)
            .bind_list(&filter.ids)
            .bind(&filter.name)
            .bind(&filter.consumer)
            .bind(filter.key.as_deref().map(str::as_bytes))
            .bind(filter.key.as_deref().and_then(key_names::named_by))
            .bind(&filter.topic)
            .bind(if filter.overdue_only { -OVERDUE_MS } else { i64::MAX / 2 })
            .bind(due_ms)
            .bind(id)
            .bind(i64::from(limit))
            .bind(tenant)
            .bind(named_tenant)
            .bind(&filter.event_id)
            .fetch_all(&mut *transaction)
            .await?;
        transaction.commit().await.map(|()| timers)
    };
    read.timed_by(HOUSEKEEPING, "reading timers").await
}

async fn delete<DB: VersionStore>(
    pool: &Pool<DB>,
    ids: Vec<String>,
    filter: &TimerFilter,
    submitted: &mut FailureJobCounts,
) -> Result<Vec<String>, Failure> {
    let mut transaction = Transaction::begin(pool, HOUSEKEEPING).await?;
    let connection = transaction.connection();
    let mut dropped = drop_jobs::<DB>(connection, &ids, !filter.ids.is_empty(), submitted).await?;
    let mut deleted: Vec<(i64, String, String)> =
        sql("DELETE FROM handstamp.timers WHERE id {in $1} RETURNING due_ms, id, event_id")
            .persistent(false)
            .bind_list(ids)
            .fetch_all(connection)
            .timed_by(HOUSEKEEPING, "cancelling timers")
            .await?;
    deleted.append(&mut dropped);
    deleted.sort_unstable();
    if !deleted.is_empty() {
        // Names are left out, because they can hold personal data.
        let timers: Vec<_> =
            deleted.iter().map(|(_, id, event_id)| json!({ "id": id, "event_id": event_id })).collect();
        let details = json!({ "timers": timers, "topic": filter.topic });
        audit::record::<DB>(connection, "timers cancel", filter.consumer.as_deref(), &details).await?;
    }
    transaction.commit().await?;
    Ok(deleted.into_iter().map(|(_, id, _)| id).collect())
}

/// Cancels those of these timers whose jobs need a failure job, and those selected by id whose jobs have a status. That takes several
/// statements for each. Returns their due times, ids and event ids.
async fn drop_jobs<DB: VersionStore>(
    connection: &mut DB::Connection,
    ids: &[String],
    is_by_id: bool,
    submitted: &mut FailureJobCounts,
) -> Result<Vec<(i64, String, String)>, Failure> {
    let followed: Vec<(i64, String, String, String)> = sql(expand!("
        SELECT t.due_ms, t.id, t.event_id, c.name FROM handstamp.timers t JOIN handstamp.consumers c ON c.id = t.consumer
        WHERE t.id {in $1} AND t.schedule IS NULL AND (c.id IN (SELECT consumer FROM handstamp.failure_handlers)
            OR $2 AND t.name IS NULL AND {is_keyed_by_id} AND c.id NOT IN (SELECT consumer FROM handstamp.job_options WHERE has_sequence))", KEYED_BY_ID))
    .persistent(false)
    .bind_list(ids)
    .bind(is_by_id)
    .fetch_all(connection)
    .timed_by(HOUSEKEEPING, "cancelling timers")
    .await?;
    let mut dropped = Vec::new();
    for (due_ms, id, event_id, consumer) in followed {
        let job = JobRef::untyped(&consumer, &event_id);
        let session = &mut SqlxSession::<DB>(&mut *connection);
        let status = by_id::status(session, &job);
        // Only `dlq drop` ends a job that awaits an operator, so this copy of it is just deleted.
        let state = status.timed::<DB>("cancelling timers").await?.map(|status| status.state);
        if matches!(state, Some(JobState::Stopped | JobState::Failed)) {
            continue;
        }
        let rows = by_id::drop_job::<DB>(connection, &job).await?;
        submitted.extend(rows.failure_jobs.0);
        if !rows.ids.is_empty() {
            dropped.push((due_ms, id, event_id));
        }
    }
    Ok(dropped)
}
