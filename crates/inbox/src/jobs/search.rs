//! Counts and searches unfinished jobs for operators. A search scans the backlog, because an index would slow every job.

use sqlx::Pool;

use super::{JobRow, JobState};
use crate::db::{Dialect, Fragments, FromRow, Row, Statement, Timed as _, expand, sql};
use crate::failure::{Failure, unless_denied};
use crate::keys::key_names;
use crate::transaction::{HOUSEKEEPING, TransactionStore, begin_reading};
use crate::waiting::job_state::JOB_STATE;
use crate::waiting::tenants::{self, OF_TENANT};
use crate::waiting::{ROW, WaitingRow};
use handstamp_core::message::Message;
use handstamp_core::record::EVENT_ID;

/// The states that a search finds.
pub const STATES: [JobState; 5] =
    [JobState::Waiting, JobState::Running, JobState::Retrying, JobState::Stopped, JobState::Failed];

const JOBS: Fragments = &[
    ("parameters", "-- :consumer, :key, :named_key, :id, :id_header, :states, :tenant, :named_tenant, :limit, :after_timer, :after_row"),
    (
        "rows",
        "SELECT '' AS timer_id, id AS row_id, consumer, message_key, {row_state} AS state
         FROM handstamp.dead_letters d
         WHERE closed_at IS NULL AND {is_job} AND (:id::text IS NULL OR {position headers, :id_header} > 0)
           AND {is_of_tenant}",
    ),
    (
        "rows_and_timers",
        "{rows} UNION ALL SELECT id, 0::int8, consumer, message_key, {timer_state} FROM handstamp.timers t
         WHERE consumer <> 0 AND schedule IS NULL AND (:id::text IS NULL OR event_id = :id) AND {is_timer_of_tenant}",
    ),
    (
        "matches",
        "(:consumer::text IS NULL OR consumer = (SELECT c.id FROM handstamp.consumers c WHERE c.name = :consumer))
         AND (:key::bytea IS NULL OR message_key IN (:key, :named_key))
         AND state {in :states}",
    ),
];
const COUNT: &str = "{parameters}
    SELECT state, count(*) FROM ({rows_and_timers}) AS jobs WHERE {matches} GROUP BY state";
const COUNT_ROWS: &str = "{parameters}
    SELECT state, count(*) FROM ({rows}) AS jobs WHERE {matches} GROUP BY state";
const PAGE: &str = "{parameters}
    SELECT timer_id, row_id FROM ({rows_and_timers}) AS jobs
    WHERE {matches} AND (timer_id, row_id) > (:after_timer, :after_row) ORDER BY timer_id, row_id LIMIT :limit";
const PAGE_ROWS: &str = "{parameters}
    SELECT timer_id, row_id FROM ({rows}) AS jobs
    WHERE {matches} AND (timer_id, row_id) > (:after_timer, :after_row) ORDER BY row_id LIMIT :limit";
const LAST: &str = "{parameters}
    SELECT timer_id, row_id FROM ({rows_and_timers}) AS jobs
    WHERE {matches} ORDER BY timer_id DESC, row_id DESC LIMIT :limit";
const READ_TIMERS: &str = "
    SELECT t.id, c.name, event_id, message_key, substr(payload, 1, 512) AS payload, attempts, due_ms,
           {timer_state} AS state
    FROM handstamp.timers t JOIN handstamp.consumers c ON c.id = t.consumer WHERE t.id {in $1} ORDER BY t.id";

/// Selects the jobs that match every field that is set.
#[derive(Clone, Copy, Debug)]
pub struct JobSearch<'a> {
    pub consumer: Option<&'a str>,
    pub key: Option<&'a str>,
    pub tenant: Option<&'a str>,
    /// The id that `submit` returned.
    pub id: Option<&'a str>,
    /// Whether `count` and `page` leave out delayed jobs, and so need no privilege on the timers.
    pub rows_only: bool,
}

/// Where a job waits.
#[derive(Clone, Debug)]
pub enum JobLocation {
    Row(i64),
    Timer(String),
}

/// The number of jobs in each state.
#[derive(Debug)]
pub struct JobCounts(Vec<StateCount>);

#[derive(Debug)]
struct StateCount {
    state: JobState,
    jobs: i64,
}

/// A job that waits in a timer, because it was delayed or postponed.
#[derive(Debug)]
pub struct DelayedJob {
    pub timer: String,
    pub consumer: String,
    pub id: String,
    pub key: Option<Vec<u8>>,
    pub payload: Option<Vec<u8>>,
    pub state: JobState,
    pub attempts: i32,
    /// Unix milliseconds.
    pub due_ms: i64,
}

impl JobSearch<'_> {
    pub async fn count<DB: TransactionStore>(self, pool: &Pool<DB>) -> Result<JobCounts, Failure> {
        let text = if self.rows_only {
            expand!(COUNT_ROWS, JOBS, JOB_STATE, OF_TENANT)
        } else {
            expand!(COUNT, JOBS, JOB_STATE, OF_TENANT)
        };
        fetch(pool, self.statement(text, &STATES)).await.map(JobCounts)
    }

    /// Returns the jobs that follow `after`: the rows and then the timers, each oldest first.
    pub async fn page<DB: TransactionStore>(
        self,
        pool: &Pool<DB>,
        states: &[JobState],
        after: &JobLocation,
        limit: u16,
    ) -> Result<Vec<JobLocation>, Failure> {
        let (timer, row) = match after {
            JobLocation::Row(row) => ("", *row),
            JobLocation::Timer(timer) => (timer.as_str(), 0),
        };
        let text = if self.rows_only {
            expand!(PAGE_ROWS, JOBS, JOB_STATE, OF_TENANT)
        } else {
            expand!(PAGE, JOBS, JOB_STATE, OF_TENANT)
        };
        let statement = self.statement::<DB>(text, states);
        fetch(pool, statement.bind(i64::from(limit)).bind(timer).bind(row)).await
    }

    /// Returns the jobs at the end of that order, in reverse.
    pub async fn last<DB: TransactionStore>(
        self,
        pool: &Pool<DB>,
        states: &[JobState],
        limit: u16,
    ) -> Result<Vec<JobLocation>, Failure> {
        fetch(
            pool,
            self.statement::<DB>(expand!(LAST, JOBS, JOB_STATE, OF_TENANT), states).bind(i64::from(limit)),
        )
        .await
    }

    fn statement<DB: Dialect>(self, text: &'static str, states: &[JobState]) -> Statement<DB> {
        let id_header = Message::builder().header(EVENT_ID, self.id.unwrap_or_default()).build().headers();
        let names: Vec<_> = states.iter().map(|state| state.as_str().to_owned()).collect();
        let (tenant, named_tenant) = tenants::filter(self.tenant);
        sql(text)
            .bind(self.consumer)
            .bind(self.key.map(str::as_bytes))
            .bind(self.key.and_then(key_names::named_by))
            .bind(self.id)
            .bind(id_header.as_encoded().to_vec())
            .bind_list(names)
            .bind(tenant)
            .bind(named_tenant)
    }
}

impl JobLocation {
    /// Returns the row numbers and the timers' ids.
    pub fn split(locations: &[Self]) -> (Vec<i64>, Vec<String>) {
        let (mut rows, mut timers) = (Vec::new(), Vec::new());
        for location in locations {
            match location {
                Self::Row(row) => rows.push(*row),
                Self::Timer(timer) => timers.push(timer.clone()),
            }
        }
        (rows, timers)
    }
}

impl JobCounts {
    /// Returns how many jobs are in any of these states.
    pub fn of(&self, states: &[JobState]) -> i64 {
        self.0.iter().filter(|count| states.contains(&count.state)).map(|count| count.jobs).sum()
    }
}

/// Reads the jobs that are still at these locations, each with the start of its payload.
pub async fn read<DB: TransactionStore>(
    pool: &Pool<DB>,
    locations: &[JobLocation],
) -> Result<(Vec<JobRow>, Vec<DelayedJob>), Failure> {
    let (rows, timers) = JobLocation::split(locations);
    let select = sql(expand!("{select_summaries} WHERE d.id {in $1} ORDER BY d.id", ROW));
    let rows: Vec<WaitingRow> = fetch(pool, select.bind_list(rows)).await?;
    let delayed: Vec<DelayedJob> = if timers.is_empty() {
        Vec::new()
    } else {
        fetch(pool, sql(expand!(READ_TIMERS, JOB_STATE)).bind_list(timers)).await?
    };
    Ok((rows.into_iter().filter_map(JobRow::of).collect(), delayed))
}

/// A role that submits jobs may read their rows, but only insert timers.
pub async fn can_read_timers<DB: TransactionStore>(pool: &Pool<DB>) -> Result<bool, Failure> {
    let read = fetch::<DB, i64>(pool, sql("SELECT due_ms FROM handstamp.timers LIMIT 0")).await;
    Ok(unless_denied(read)?.is_some())
}

async fn fetch<DB: TransactionStore, T: FromRow + Send>(
    pool: &Pool<DB>,
    statement: Statement<DB>,
) -> Result<Vec<T>, Failure> {
    let read = async {
        let mut transaction = begin_reading(pool).await?;
        let found: Vec<T> = statement.persistent(false).fetch_all(&mut *transaction).await?;
        transaction.commit().await.map(|()| found)
    };
    read.timed_by(HOUSEKEEPING, "searching jobs").await
}

impl FromRow for StateCount {
    fn from_row<DB: Dialect>(row: &Row<DB>) -> sqlx::Result<Self> {
        Ok(Self { state: JobState::decode(&row.at::<String>(0)?)?, jobs: row.at(1)? })
    }
}

impl FromRow for JobLocation {
    fn from_row<DB: Dialect>(row: &Row<DB>) -> sqlx::Result<Self> {
        let timer: String = row.get("timer_id")?;
        Ok(if timer.is_empty() { Self::Row(row.get("row_id")?) } else { Self::Timer(timer) })
    }
}

impl FromRow for DelayedJob {
    fn from_row<DB: Dialect>(row: &Row<DB>) -> sqlx::Result<Self> {
        Ok(Self {
            timer: row.get("id")?,
            consumer: row.get("name")?,
            id: row.get("event_id")?,
            key: row.get("message_key")?,
            payload: row.get("payload")?,
            state: JobState::decode(&row.get::<String>("state")?)?,
            attempts: row.get("attempts")?,
            due_ms: row.get("due_ms")?,
        })
    }
}
