//! Typed jobs: their headers, hooks with state, and postponement.

use std::collections::HashMap;
use std::sync::{Arc, Mutex};

use handstamp::testing::{enqueued, parked, published, register};
use handstamp::{
    BoxError, EventId, Inbox, Job, Json, Message, Next, Position, Record, State, Timer, Worker, idempotent,
    postpone,
};
use handstamp_inbox::apply::Consumer;
use handstamp_tests::Running;
use opentelemetry::propagation::TextMapPropagator as _;
use opentelemetry_sdk::propagation::TraceContextPropagator;

use super::handlers::record;
use super::timers::{HOUR, OUTBOX, job, note, prepared, skip_an_hour};
use super::{Connection, Store, effects, new_database, until_count};
use crate::database::Database;
use crate::messages::{Assigned, TOPIC};

/// Joins the values of a header.
pub fn header(message: &Message, name: &str) -> String {
    message.headers().get_all(name).flatten().map(String::from_utf8_lossy).collect()
}

pub async fn submit(database: &Database<Store>, job: Job) -> String {
    OUTBOX.submit(&mut *database.pool.acquire().await.unwrap(), job).await.unwrap()
}

#[idempotent(consumer = "forwards", key = header("event_id"), forward = ["tenant"])]
async fn forwards(inbox: &mut Inbox<Store>) -> sqlx::Result<()> {
    inbox.submit(job("")).await?;
    inbox.submit(job("").header("tenant", "own")).await?;
    inbox.schedule(Timer::after(HOUR, job(""))).await?;
    inbox.publish(Record::to("events")).await.map(drop)
}

#[tokio::test]
async fn follow_up_work_inherits_the_listed_headers_of_its_own_message() {
    let (database, consumer) = (prepared().await, Consumer::of::<forwards>(&()));
    let batch = [(0, "tenant", "a"), (1, "locale", "de"), (2, "tenant", "b")].map(|(offset, name, value)| {
        Message::builder()
            .header("event_id", value)
            .header(name, value)
            .position(Position::new(TOPIC, 0, offset))
            .build()
    });
    Assigned::new(&database.pool, &consumer).await.run_batch(&consumer, batch, 3).await.unwrap();
    skip_an_hour(&database).await;
    let inherited = |message: &Message| [header(message, "tenant"), header(message, "locale")].concat();
    let jobs = enqueued::<note>(&database.pool).await.unwrap();
    assert_eq!(
        jobs.iter().map(inherited).collect::<Vec<_>>(),
        ["a", "own", "", "own", "b", "own", "a", "", "b"]
    );
    let events = published(&database.pool).await.unwrap();
    assert_eq!(events.iter().map(|event| inherited(&event.message)).collect::<Vec<_>>(), ["a", "", "b"]);
}

#[tokio::test]
async fn jobs_and_timers_carry_the_trace_context() {
    const PARENT: &str = "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01";
    let database = prepared().await;
    opentelemetry::global::set_text_map_propagator(TraceContextPropagator::new());
    let carrier = HashMap::from([("traceparent".to_owned(), PARENT.to_owned())]);
    let context = TraceContextPropagator::new().extract(&carrier).attach();
    submit(&database, job("")).await;
    OUTBOX.schedule(&mut *database.pool.acquire().await.unwrap(), Timer::after(HOUR, job(""))).await.unwrap();
    drop(context);
    skip_an_hour(&database).await;
    let jobs = enqueued::<note>(&database.pool).await.unwrap();
    assert_eq!(jobs.iter().map(|job| header(job, "traceparent")).collect::<Vec<_>>(), [PARENT; 2]);
}

pub type Calls = Arc<Mutex<Vec<String>>>;

/// Records a call, and returns how many there have been.
pub fn called(calls: &Calls, text: String) -> usize {
    let mut calls = calls.lock().unwrap();
    calls.push(text);
    calls.len()
}

async fn as_tenant(
    message: &Message,
    mut next: Next<'_, Store>,
    State(region): State<String>,
) -> Result<(), BoxError> {
    record(&format!("{region} {}", header(message, "tenant")), next.connection()).await?;
    Ok(next.run().await?)
}

#[idempotent(consumer = "hooked", key = header("event_id"), around = as_tenant(State<String>))]
async fn hooked(Json(cents): Json<u32>, conn: &mut Connection) -> sqlx::Result<()> {
    record(&cents.to_string(), conn).await
}

#[tokio::test]
async fn a_hook_gets_its_state_and_the_jobs_headers() {
    let database = new_database().await;
    register::<hooked>(&database.pool).await.unwrap();
    submit(&database, Job::new::<hooked>(&5).header("tenant", "a")).await;
    let worker = Running::start(
        Worker::builder(database.pool.clone()).state("eu".to_owned()).consume_enqueued::<hooked>(),
    );
    until_count(&database, "effect", 2).await;
    worker.stop().await.unwrap();
    assert_eq!(effects(&database).await, ["eu a", "5"]);
}

#[idempotent(consumer = "polls", key = header("event_id"), attempts = 2, retry_for = off, breaker = off)]
async fn polls(
    EventId(id): EventId,
    message: Message,
    State(calls): State<Calls>,
    inbox: &mut Inbox<Store>,
) -> Result<(), BoxError> {
    record(&format!("{id} {} {}", header(&message, "tenant"), message.json::<u32>()?), inbox).await?;
    match called(&calls, inbox.attempt().to_string()) {
        1 | 3 => Err(postpone(HOUR).into()),
        2 => Err("no".into()),
        _ => Ok(()),
    }
}

#[tokio::test]
async fn a_postponed_job_keeps_its_contents_and_attempts_across_restarts() {
    let (database, calls) = (new_database().await, Calls::default());
    register::<polls>(&database.pool).await.unwrap();
    let id = submit(&database, Job::untyped("polls", &5).header("tenant", "a")).await;
    for table in ["{timers}", "{timers}", "effect"] {
        let worker = Running::start(
            Worker::builder(database.pool.clone()).state(Arc::clone(&calls)).consume_enqueued::<polls>(),
        );
        until_count(&database, table, 1).await;
        worker.stop().await.unwrap();
        assert!(enqueued::<polls>(&database.pool).await.unwrap().is_empty());
        skip_an_hour(&database).await;
    }
    assert_eq!(effects(&database).await, [format!("{id} a 5")]);
    assert_eq!(*calls.lock().unwrap(), ["1", "1", "2", "2"]);
}

#[idempotent(consumer = "batches", key = header("event_id"), attempts = 1, retry_for = off, breaker = off)]
async fn one(Json(index): Json<u32>, conn: &mut Connection) -> Result<(), BoxError> {
    record(&index.to_string(), conn).await?;
    if index % 10 == 7 { Err(postpone(HOUR).into()) } else { Ok(()) }
}

#[idempotent(consumer = "bulk", key = header("event_id"), attempts = 1, retry_for = off, breaker = off)]
async fn many(indexes: Vec<Json<u32>>, conn: &mut Connection) -> Result<(), BoxError> {
    for index in indexes {
        one(index, conn).await?;
    }
    Ok(())
}

#[tokio::test]
async fn a_postponed_job_does_not_take_its_batch_along() {
    let database = new_database().await;
    register::<one>(&database.pool).await.unwrap();
    register::<many>(&database.pool).await.unwrap();
    for index in 0..20 {
        submit(&database, Job::new::<one>(&index)).await;
        submit(&database, Job::new::<many>(&index)).await;
    }
    let worker = Running::start(
        Worker::builder(database.pool.clone()).consume_enqueued::<one>().consume_enqueued::<many>(),
    );
    until_count(&database, "effect", 36).await;
    until_count(&database, "{timers}", 4).await;
    worker.stop().await.unwrap();
    assert!(parked(&database.pool).await.unwrap().is_empty());
}
