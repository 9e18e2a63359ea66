//! Shows one timer to an operator, and runs it early.

use serde_json::json;
use sqlx::Pool;
use uuid::Uuid;

use super::fire;
use super::schedules::{idle, with_period};
use super::write::period_id;
use crate::db::{Dialect, FromRow, REPEATS, Row, SqlxSession, Timed as _, audit, expand, sql};
use crate::failure::{Failure, FailureKind};
use crate::jobs::Submitter;
use crate::jobs::submit::{NewJob, NewJobs};
use crate::transaction::{HOUSEKEEPING, Transaction, TransactionStore, begin_reading};
use handstamp_core::key::{Key, uuid_timestamp};
use handstamp_core::record::NewEvent;

const STEP: &str = "running a timer";

const SELECT: &str =
    "SELECT name, due_ms, {unix_ms} AS now_ms, event_id, topic, message_key, payload, headers,
            (SELECT c.name FROM handstamp.consumers c WHERE c.id = t.consumer) AS recipient
     FROM handstamp.timers t WHERE id = $1";

struct StoredTimer {
    name: Option<String>,
    repeats: bool,
    now_ms: i64,
    consumer: Option<String>,
    event: NewEvent,
}

impl FromRow for StoredTimer {
    fn from_row<DB: Dialect>(row: &Row<DB>) -> sqlx::Result<Self> {
        Ok(Self {
            name: row.get("name")?,
            repeats: row.get::<i64>("due_ms")? == REPEATS,
            now_ms: row.get("now_ms")?,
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
    let select = sql(expand!("{select} {FOR UPDATE}", &[("select", SELECT)])).persistent(false).bind(id);
    let timer: Option<StoredTimer> = select.fetch_optional(connection).timed::<DB>(STEP).await?;
    let Some(StoredTimer { name, repeats, now_ms, consumer, mut event }) = timer else {
        return transaction.commit().await.map(|()| false);
    };
    let event_id = if let (true, Some(consumer)) = (repeats, &consumer) {
        if idle::<DB>(connection, vec![id]).timed::<DB>(STEP).await?.is_empty() {
            let text =
                "the schedule has an unfinished run, and runs never overlap; see `handstamp jobs list`";
            return Err(Failure::new(FailureKind::Configuration, text));
        }
        let due = Key::uuid(run).ok().as_ref().and_then(uuid_timestamp).unwrap_or(now_ms);
        let name = name.unwrap_or_default();
        let event_id = period_id(&name, due);
        (event.event_id, event.headers) = (event_id.clone(), with_period(&event.headers, due));
        let mut jobs = NewJobs::default();
        jobs.push(
            consumer.clone(),
            NewJob::new(event, 0).map_err(|error| Failure::environment(STEP, error))?.named(&name),
        );
        jobs.submit(&mut SqlxSession::<DB>(connection), Submitter::Timer).timed::<DB>(STEP).await?;
        event_id
    } else {
        sql("UPDATE handstamp.timers SET due_ms = {unix_ms} WHERE id = $1 AND due_ms > {unix_ms} AND due_ms < {repeats}")
            .persistent(false)
            .bind(id)
            .execute(connection)
            .timed::<DB>(STEP)
            .await?;
        event.event_id
    };
    let details = json!({ "timers": [{ "id": id, "event_id": event_id }] });
    audit::record::<DB>(connection, "timers run", consumer.as_deref(), &details).await?;
    transaction.commit().await.map(|()| true)
}
