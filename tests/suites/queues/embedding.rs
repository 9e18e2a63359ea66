//! A worker inside a service that also has an API.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use handstamp::sink::{NewEvent, Sent};
use handstamp::{BoxError, Job, Message, Next, Record, Sink, State, WorkerError, idempotent};
use handstamp_inbox::consumers::pauses;
use handstamp_tests::Running;
use sqlx::{PgConnection, Postgres};
use tokio::sync::{mpsc, oneshot};

use crate::fixture::{QueueFixture, handler, until};

struct Topics(mpsc::UnboundedSender<String>);

impl Sink for Topics {
    async fn send(&mut self, events: &[&NewEvent], _: Duration) -> Result<Vec<Sent>, BoxError> {
        events
            .iter()
            .map(|event| Ok(self.0.send(event.topic.clone()).map(|()| Sent::Acknowledged)?))
            .collect()
    }
}

#[tokio::test]
async fn a_worker_without_handlers_sends_what_the_last_request_published() {
    let (fixture, (sent, mut topics), (stop, stopping)) =
        (QueueFixture::new().await, mpsc::unbounded_channel(), oneshot::channel());
    let mut worker = fixture
        .worker()
        .publish_to("sink", Topics(sent))
        .with_graceful_shutdown(async { stopping.await.unwrap() });
    let (outbox, health, pool) = (worker.outbox(), worker.health(), fixture.pool().clone());
    let running = tokio::spawn(worker.run_with(|shutdown| async move {
        let mut connection = pool.acquire().await?;
        outbox.publish(&mut *connection, Record::to("first").via("sink")).await?;
        shutdown.await;
        tokio::time::sleep(Duration::from_secs(1)).await;
        outbox.publish(&mut *connection, Record::to("last").via("sink")).await.map(drop)
    }));
    assert_eq!(topics.recv().await.unwrap(), "first");
    // The relay can send before startup ends.
    until(async || health.is_serving()).await;
    stop.send(()).unwrap();
    until(async || !health.is_serving()).await;
    running.await.unwrap().unwrap();
    assert_eq!(topics.recv().await.unwrap(), "last");
}

handler!(plain, key = header("event_id"));
handler!(stops, key = header("event_id"), on_failure = stop);

#[tokio::test]
async fn a_failure_of_either_side_stops_the_other() {
    let (fixture, (stopped, was_stopped)) = (QueueFixture::new().await, oneshot::channel());
    let worker = fixture.worker().consume_from::<stops>(fixture.queue.source());
    let health = worker.health();
    let ended = worker.run_with(|_| async move {
        while !health.is_serving() {
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
        Err("the listener broke")
    });
    assert_eq!(ended.await.unwrap_err().to_string(), "the server failed: the listener broke");

    fixture.publish("bad", "a");
    let ended = fixture.worker().consume_from::<stops>(fixture.queue.source()).run_with(|shutdown| async {
        shutdown.await;
        stopped.send(()).map_err(|()| "nobody listens")
    });
    std::assert_matches!(ended.await, Err(WorkerError::MessageFailed { .. }));
    was_stopped.await.unwrap();
}

#[tokio::test]
async fn an_unhealthy_consumer_leaves_the_process_in_service() {
    let fixture = QueueFixture::new().await;
    (0..50).for_each(|number| fixture.publish(&format!("down-{number}"), &number.to_string()));
    let builder = fixture.worker().consume_from::<plain>(fixture.queue.source());
    let health = builder.health();
    assert!(!health.is_serving());
    let worker = Running::start(builder);
    until(async || format!("{:?}", health.report().warnings).contains("a dependency is down")).await;
    assert!(health.is_serving() && !health.is_ready());
    pauses::set(fixture.pool(), "events", Some("maintenance")).await.unwrap();
    until(async || format!("{:?}", health.report().problems).contains("maintenance")).await;
    assert!(health.is_serving());
    worker.stop().await.unwrap();
}

/// The number of running handlers, and its maximum.
type Concurrency = Arc<[AtomicUsize; 2]>;

#[idempotent(consumer = "slow", key = header("event_id"), order = none, batch = 1)]
async fn slow(State(counts): State<Concurrency>, connection: &mut PgConnection) -> sqlx::Result<()> {
    counts[1].fetch_max(counts[0].fetch_add(1, Ordering::SeqCst) + 1, Ordering::SeqCst);
    sqlx::query("SELECT pg_sleep(0.3)").execute(connection).await?;
    counts[0].fetch_sub(1, Ordering::SeqCst);
    Ok(())
}

#[tokio::test]
async fn handlers_leave_connections_to_the_application() {
    for (limit, expected) in [(Some(4), 2), (None, 3)] {
        let (fixture, counts) = (QueueFixture::new().await, Concurrency::default());
        (0..20).for_each(|number| fixture.publish(&number.to_string(), &number.to_string()));
        let pool = sqlx::PgPool::connect_lazy_with((*fixture.pool().connect_options()).clone());
        let worker = handstamp::Worker::builder(pool)
            .state(Arc::clone(&counts))
            .consume_from::<slow>(fixture.queue.source());
        let worker = if let Some(limit) = limit { worker.max_connections(limit) } else { worker };
        let worker = worker.run_with(|_| std::future::pending::<Result<(), BoxError>>());
        tokio::select! {
            ended = worker => panic!("{ended:?}"),
            () = until(async || fixture.queue.is_empty()) => {}
        }
        assert_eq!(counts[1].load(Ordering::SeqCst), expected);
    }
}

async fn audit(_: &Message, mut next: Next<'_, Postgres>) -> Result<(), BoxError> {
    sqlx::query("INSERT INTO effects (event) VALUES ('hook')").execute(next.connection()).await?;
    Ok(next.run().await?)
}

handler!(audited, key = header("event_id"), around = audit);

#[tokio::test]
async fn a_replay_runs_the_hook() {
    let fixture = QueueFixture::new().await;
    fixture.publish("bad", "a");
    let worker = Running::start(fixture.worker().consume_from::<audited>(fixture.queue.source()));
    until(async || fixture.dead_letters().await.len() == 1).await;
    fixture.fix_and_replay().await;
    assert_eq!(fixture.effects(2).await, ["hook", "bad"]);
    worker.stop().await.unwrap();
}

#[tokio::test]
async fn the_outbox_works_while_startup_waits_for_another_broker() {
    let (fixture, (sent, mut topics)) = (QueueFixture::new().await, mpsc::unbounded_channel());
    let worker = fixture.worker().kafka(handstamp::Kafka::new("127.0.0.1:1")).consume::<plain>("events");
    let mut worker =
        worker.state(Concurrency::default()).consume_enqueued::<slow>().publish_to("sink", Topics(sent));
    let (outbox, health) = (worker.outbox(), worker.health());
    let request = async {
        until(async || health.is_serving()).await;
        let mut transaction = fixture.pool().begin().await.unwrap();
        outbox.submit(&mut transaction, Job::untyped("slow", &0)).await.unwrap();
        outbox.publish(&mut transaction, Record::to("mail").via("sink")).await.unwrap();
        transaction.commit().await.unwrap();
        tokio::time::timeout(crate::fixture::SOON, topics.recv()).await
    };
    tokio::select! {
        ended = worker.run_with(|_| std::future::pending::<Result<(), BoxError>>()) => panic!("{ended:?}"),
        topic = request => assert_eq!(topic.unwrap().unwrap(), "mail"),
    }
    assert!(!health.is_ready());
}
