//! A batch writes the events, jobs, timers and results of its `Effects` together.

use std::future::pending;

use handstamp::{
    BoxError, Effects, EventId, FailureKind, Inbox, Job, Record, Schedule, Timer, TimerName, apply,
    idempotent,
};
use handstamp_inbox::apply::{Batch, BatchFailure, Consumer, Origin, Task};
use handstamp_inbox::transaction::Connections;
use handstamp_tests::Proxy;
use sqlx::Postgres;
use tracing::Dispatch;
use tracing::instrument::WithSubscriber as _;
use tracing::subscriber::NoSubscriber;

use super::both::number;
use super::both::timers::{HOUR, job, prepared};
use super::effects;
use crate::database::{Database, WAIT_TIMEOUT, server};
use crate::messages::{Assigned, message_at};

fn record(event: &str) -> Record {
    Record::to("orders").key("k").payload(event)
}

fn timers(event: &str) -> [Timer; 6] {
    [
        Timer::after(HOUR, record(event).header("a", [0_u8])),
        Timer::after(HOUR, job(event)).name("the last stays"),
        Timer::after(HOUR, job(event)).name("the first stays").if_absent(),
        Timer::after(HOUR, record(event)).name("cancelled before").if_absent(),
        Timer::after(HOUR, record(event)).name("cancelled after"),
        Timer::repeating(format!("é\"{event}"), Schedule::every(HOUR), job(event)),
    ]
}

#[idempotent(consumer = "outputs", key = header("event_id"))]
fn recording(EventId(event): EventId, fx: &mut Effects) -> Result<(), BoxError> {
    fx.publish(record(&event));
    fx.submit(job(&event));
    fx.cancel_timer(TimerName::event("orders", "cancelled before"));
    for timer in timers(&event) {
        fx.schedule(timer);
    }
    fx.cancel_timer(TimerName::event("orders", "cancelled after"));
    match event.as_str() {
        "empty id" => fx.publish(record("").event_id("")),
        "NUL in an event" => fx.publish(Record::to("\0")),
        "NUL in a timer" => fx.schedule(Timer::after(HOUR, Record::to("\0"))),
        "empty name" => fx.cancel_timer(TimerName::event("orders", "")),
        "unknown consumer" => fx.schedule(Timer::after(HOUR, Job::untyped("absent", &0))),
        "observer" => {
            let insert = "INSERT INTO effect (event)
                          SELECT format($1, count(*), (SELECT count(*) FROM handstamp.outbox)) FROM handstamp.results";
            fx.execute(insert, ("%s results, %s events".to_owned(),));
        }
        _ => {}
    }
    Ok(fx.store_result(&event)?)
}

#[idempotent(consumer = "outputs", key = header("event_id"))]
async fn writing(EventId(event): EventId, inbox: &mut Inbox<Postgres>) -> Result<(), BoxError> {
    inbox.publish(record(&event)).await?;
    inbox.submit(job(&event)).await?;
    let _ = inbox.cancel_timer(TimerName::event("orders", "cancelled before")).await?;
    for timer in timers(&event) {
        inbox.schedule(timer).await?;
    }
    let _ = inbox.cancel_timer(TimerName::event("orders", "cancelled after")).await?;
    Ok(inbox.store_result(&event).await?)
}

/// Runs the batches of `recording` on one connection.
struct Lane {
    proxy: Proxy,
    consumer: Consumer<Postgres>,
    assigned: Assigned<Postgres>,
    connections: Connections<Postgres>,
    next: i64,
}

impl Lane {
    async fn new(database: &Database<Postgres>) -> Self {
        let proxy = Proxy::to(&server()).await;
        let pool = database.pool_as(|options| proxy.route(options)).await;
        let consumer = Consumer::of::<recording>(&());
        let assigned = Assigned::new(&database.pool, &consumer).await;
        Self { proxy, consumer, assigned, connections: Connections::keeping(&pool), next: 0 }
    }

    /// Returns the batch's round trips.
    async fn run(&mut self, events: &[impl AsRef<str>]) -> Result<usize, BatchFailure> {
        let messages: Vec<_> =
            (self.next..).zip(events).map(|(offset, event)| message_at(event.as_ref(), offset)).collect();
        let messages: Vec<_> = messages.iter().collect();
        self.next += i64::try_from(events.len()).unwrap();
        let origin = Origin::Log(vec![self.assigned.tracking(self.next)]);
        let batch = Batch { coordination: None, attempt: 1, origin, task: Task::Apply, ..Batch::direct() };
        let attempts = async {
            loop {
                let before = self.proxy.round_trips();
                match self.consumer.run(&self.connections, &messages, &batch, Box::pin(pending())).await {
                    // On a busy machine the batch can outlast its lock timeout before a probe connects.
                    Err(failed) if failed.failure.to_string().contains("no second connection") => {}
                    ended => return ended.map(|_| self.proxy.round_trips() - before),
                }
            }
        };
        tokio::time::timeout(WAIT_TIMEOUT, Box::pin(attempts)).await.unwrap()
    }
}

/// Describes the stored output in its order, without what depends on the time.
async fn output(database: &Database<Postgres>) -> Vec<String> {
    let select = "
        SELECT ARRAY(SELECT (shard, event_id, topic, message_key, payload, headers)::text FROM handstamp.outbox ORDER BY id)
            || ARRAY(SELECT (event_key, payload, headers)::text FROM handstamp.dead_letters ORDER BY id)
            || ARRAY(SELECT (name, consumer, publisher, destination, topic, coalesce(schedule, event_id), message_key, payload,
                             headers, turn, due_ms > extract(epoch FROM now()) * 1000, next_ms > 1e12)::text
                     FROM handstamp.timers ORDER BY id)
            || ARRAY(SELECT (key, result)::text FROM handstamp.results JOIN handstamp.inbox USING (consumer, at)
                     WHERE key = event_key ORDER BY key)";
    sqlx::query_scalar(select).fetch_one(&database.pool).await.unwrap()
}

#[tokio::test]
async fn a_batchs_output_equals_that_of_single_statements() {
    let (together, singly) = (prepared().await, prepared().await);
    let events = ["d", "a", "c", "b"];
    Lane::new(&together).await.run(&events).await.unwrap();
    for event in events {
        apply::<writing>(&singly.pool, &crate::messages::message(event)).await.unwrap();
    }
    let expected = output(&singly).await;
    assert_eq!(expected.len(), 5 * events.len() + 3);
    assert_eq!(output(&together).await, expected);
}

#[tokio::test]
async fn a_batchs_output_costs_the_same_round_trips_whatever_its_size() {
    let database = prepared().await;
    let mut lane = Lane::new(&database).await;
    // Unlike `Dispatch::none`, a registered subscriber cannot disable the callsites of other tests.
    for subscriber in [Dispatch::new(NoSubscriber::new()), Dispatch::new(tracing_subscriber::registry())] {
        let mut costs = Vec::<(usize, usize)>::new();
        // Some batches also prepare statements or make a periodic check.
        while !costs.iter().any(|&(large, small)| large == small && small > 0) {
            assert!(costs.len() < 10, "the round trips of 40 and of 4 messages: {costs:?}");
            let events: Vec<_> = (lane.next..lane.next + 44).map(|offset| format!("e-{offset}")).collect();
            let large = lane.run(&events[..40]).with_subscriber(subscriber.clone()).await.unwrap();
            let small = lane.run(&events[40..]).with_subscriber(subscriber.clone()).await.unwrap();
            costs.push((large, small));
        }
    }
    assert_eq!(number(&database, "SELECT count(*) FROM {outbox}").await, lane.next);
}

#[tokio::test]
async fn invalid_output_fails_the_handler_and_blames_no_other_message() {
    let database = prepared().await;
    let mut lane = Lane::new(&database).await;
    for event in ["empty id", "NUL in an event", "NUL in a timer", "empty name", "unknown consumer"] {
        let failed = lane.run(&["a", event, "b"]).await.expect_err(event);
        assert!(failed.in_handler && failed.culprit.is_none(), "{event}: {failed:?}");
        if event == "unknown consumer" {
            assert!(failed.failure.to_string().contains("`absent`"), "{failed:?}");
        } else {
            assert_eq!(failed.failure.kind(), FailureKind::Handler, "{event}: {failed:?}");
        }
    }
    assert!(output(&database).await.is_empty());
}

#[tokio::test]
async fn statements_run_after_the_results_and_before_the_events() {
    let database = prepared().await;
    Lane::new(&database).await.run(&["a", "observer", "b", "c"]).await.unwrap();
    assert_eq!(effects(&database).await, ["4 results, 0 events"]);
    assert_eq!(number(&database, "SELECT count(*) FROM {outbox}").await, 4);
}
