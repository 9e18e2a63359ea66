//! Shows one timer to an operator, runs it early, and runs a schedule's past period.

use serde_json::json;
use sqlx::Pool;
use uuid::Uuid;

use super::fire;
use super::schedules::{idle, with_period};
use super::write::period_id;
use crate::db::{Dialect, FromRow, REPEATS, Row, SqlxSession, Timed as _, audit, expand, sql};
use crate::failure::{Failure, FailureKind};
use crate::jobs::submit::{NewJob, NewJobs};
use crate::jobs::{JobRef, JobState, JobStatus, Submitter, by_id};
use crate::keys::ProcessedAt;
use crate::transaction::{HOUSEKEEPING, Transaction, TransactionStore, begin_reading};
use handstamp_core::key::{Key, uuid_timestamp};
use handstamp_core::record::NewEvent;
use handstamp_core::utc::utc;
use handstamp_schedule::Schedule;

const STEP: &str = "running a timer";

const SELECT: &str =
    "SELECT name, due_ms, {unix_ms} AS now_ms, event_id, topic, message_key, payload, headers,
            schedule, next_ms + ahead_ms AS next_period,
            (SELECT c.name FROM handstamp.consumers c WHERE c.id = t.consumer) AS recipient
     FROM handstamp.timers t WHERE id = $1";

struct StoredTimer {
    name: Option<String>,
    repeats: bool,
    now_ms: i64,
    schedule: Option<String>,
    /// The first period that has not fired, by the schedule's clock.
    next_period: i64,
    consumer: Option<String>,
    event: NewEvent,
}

impl FromRow for StoredTimer {
    fn from_row<DB: Dialect>(row: &Row<DB>) -> sqlx::Result<Self> {
        Ok(Self {
            name: row.get("name")?,
            repeats: row.get::<i64>("due_ms")? == REPEATS,
            now_ms: row.get("now_ms")?,
            schedule: row.get("schedule")?,
            next_period: row.get("next_period")?,
            consumer: row.get("recipient")?,
            event: fire::read_event(row)?,
        })
    }
}

/// Returns the job or event of a waiting timer.
pub async fn contents<DB: TransactionStore>(pool: &Pool<DB>, id: &str) -> Result<Option<NewEvent>, Failure> {
    let read = async {
        let mut transaction = begin_reading(pool).await?;
        let timer: Option<StoredTimer> =
            sql(SELECT).persistent(false).bind(id).fetch_optional(&mut *transaction).await?;
        transaction.commit().await.map(|()| timer)
    };
    let timer = read.timed_by(HOUSEKEEPING, "reading timers").await?;
    Ok(timer.map(|timer| timer.event))
}

/// Makes a timer due. A repeating timer keeps its schedule, and submits one more job for the time in `run`, so
/// repeating the call repeats no work. Returns `false` if the timer is gone.
///
/// # Errors
/// `Configuration` if a repeating timer has an unfinished run.
pub async fn run_now<DB: TransactionStore>(pool: &Pool<DB>, id: &str, run: Uuid) -> Result<bool, Failure> {
    let mut transaction = Transaction::begin(pool, HOUSEKEEPING).await?;
    let connection = transaction.connection();
    let Some(timer) = lock::<DB>(connection, id).await? else {
        return transaction.commit().await.map(|()| false);
    };
    let consumer = timer.consumer.clone();
    let event_id = if let (true, Some(consumer)) = (timer.repeats, &consumer) {
        require_idle::<DB>(connection, id).await?;
        let due = Key::uuid(run).ok().as_ref().and_then(uuid_timestamp).unwrap_or(timer.now_ms);
        submit::<DB>(connection, consumer, timer, due).await?
    } else {
        sql("UPDATE handstamp.timers SET due_ms = {unix_ms} WHERE id = $1 AND due_ms > {unix_ms} AND due_ms < {repeats}")
            .persistent(false)
            .bind(id)
            .execute(connection)
            .timed::<DB>(STEP)
            .await?;
        timer.event.event_id
    };
    record::<DB>(connection, consumer.as_deref(), id, &event_id).await?;
    transaction.commit().await.map(|()| true)
}

/// Submits the job of a schedule's past period, which is due within this Unix second. Unless `is_confirmed`, it only checks.
/// Returns `false` if the timer is gone.
///
/// # Errors
/// `Configuration` if the schedule has no such period, has an unfinished run, or may have run it.
pub async fn run_period<DB: TransactionStore>(
    pool: &Pool<DB>,
    id: &str,
    second: i64,
    is_confirmed: bool,
) -> Result<bool, Failure> {
    let mut transaction = Transaction::begin(pool, HOUSEKEEPING).await?;
    let connection = transaction.connection();
    let Some(timer) = lock::<DB>(connection, id).await? else {
        return transaction.commit().await.map(|()| false);
    };
    let (Some(consumer), Some(schedule)) = (timer.consumer.clone(), &timer.schedule) else {
        return Err(refusal(
            "the timer does not repeat, so it has no periods; run it without --due".to_owned(),
        ));
    };
    let calendar = Schedule::decode(schedule).and_then(|schedule| schedule.calendar());
    let due =
        calendar.map_err(|error| refusal(error.to_string()))?.first_from(second * 1000, timer.next_period);
    let (asked, found) = (utc(second), utc(due.div_euclid(1000)));
    if found != asked {
        return Err(refusal(format!(
            "the schedule has no period at {asked}; its next one after that is at {found}"
        )));
    }
    if due >= timer.next_period {
        return Err(refusal(format!("the period at {asked} has not fired yet, and will run by itself")));
    }
    // A timer gets a new id with a new schedule, which may have run the same work at other times.
    let set_at = Uuid::try_parse(id).ok().and_then(|id| uuid_timestamp(&Key::uuid(id).ok()?));
    if let Some(set_at) = set_at.filter(|set_at| due < *set_at) {
        let set_at = utc(set_at / 1000);
        return Err(refusal(format!(
            "the schedule was set or changed at {set_at}, so it has no period at {asked}"
        )));
    }
    let sweep: Option<(Option<i64>, Option<i32>)> = sql("
        SELECT window_seconds, forgotten_before FROM handstamp.sweeps
        WHERE consumer = (SELECT id FROM handstamp.consumers WHERE name = $1)")
    .persistent(false)
    .bind(&consumer)
    .fetch_optional(connection)
    .timed::<DB>(STEP)
    .await?;
    let kept_from = sweep.and_then(|(window, pruned_before)| {
        window.map(|window| timer.now_ms / 1000 - window).max(pruned_before.map(|at| ProcessedAt(at).unix()))
    });
    if kept_from.is_some_and(|kept_from| second < kept_from) {
        return Err(refusal(format!(
            "the period at {asked} is older than the handler's `retention`, so the inbox cannot tell whether it has run"
        )));
    }
    let job = JobRef::untyped(&consumer, period_id(timer.name.as_deref().unwrap_or_default(), due));
    let status = by_id::status(&mut SqlxSession::<DB>(connection), &job).timed::<DB>(STEP).await?;
    let is_over = |status: &JobStatus| status.state == JobState::Cancelled && !status.may_have_acted;
    if let Some(status) = status.filter(|status| !is_over(status)) {
        return Err(refusal(format!(
            "the period at {asked} already has a job, whose state is `{}`",
            status.state.as_str()
        )));
    }
    require_idle::<DB>(connection, id).await?;
    if is_confirmed {
        let event_id = submit::<DB>(connection, &consumer, timer, due).await?;
        record::<DB>(connection, Some(&consumer), id, &event_id).await?;
    }
    transaction.commit().await.map(|()| true)
}

fn refusal(text: String) -> Failure {
    Failure::new(FailureKind::Configuration, text)
}

async fn lock<DB: TransactionStore>(
    connection: &mut DB::Connection,
    id: &str,
) -> Result<Option<StoredTimer>, Failure> {
    let select = sql(expand!("{select} {FOR UPDATE}", &[("select", SELECT)])).persistent(false).bind(id);
    select.fetch_optional(connection).timed::<DB>(STEP).await
}

async fn require_idle<DB: TransactionStore>(
    connection: &mut DB::Connection,
    id: &str,
) -> Result<(), Failure> {
    if idle::<DB>(connection, vec![id]).timed::<DB>(STEP).await?.is_empty() {
        return Err(refusal(
            "the schedule has an unfinished run, and runs never overlap; see `handstamp jobs list`"
                .to_owned(),
        ));
    }
    Ok(())
}

/// Submits a repeating timer's job for the time `due`, and returns its id.
async fn submit<DB: TransactionStore>(
    connection: &mut DB::Connection,
    consumer: &str,
    StoredTimer { name, mut event, .. }: StoredTimer,
    due: i64,
) -> Result<String, Failure> {
    let name = name.unwrap_or_default();
    let event_id = period_id(&name, due);
    (event.event_id, event.headers) = (event_id.clone(), with_period(&event.headers, due));
    let mut jobs = NewJobs::default();
    jobs.push(
        consumer.to_owned(),
        NewJob::new(event, 0).map_err(|error| Failure::environment(STEP, error))?.named(&name),
    );
    jobs.submit(&mut SqlxSession::<DB>(connection), Submitter::Timer).timed::<DB>(STEP).await?;
    Ok(event_id)
}

async fn record<DB: TransactionStore>(
    connection: &mut DB::Connection,
    consumer: Option<&str>,
    id: &str,
    event_id: &str,
) -> Result<(), Failure> {
    let details = json!({ "timers": [{ "id": id, "event_id": event_id }] });
    audit::record::<DB>(connection, "timers run", consumer, &details).await
}
