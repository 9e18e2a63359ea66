//! Several handlers on one topic, each for its own kind of message.

use handstamp::Disposition::{Applied, Filtered, Parked};
use handstamp::{EventId, consumers, idempotent};
use handstamp_tests::{Record, Running};
use sqlx::PgConnection;

use crate::credit::write_effect;
use crate::fixture::{WorkerFixture, count, event};

#[idempotent(consumer = "deposits", key = header("event_id"), when = header("type") == "deposit")]
async fn deposit(EventId(event): EventId, conn: &mut PgConnection) -> sqlx::Result<()> {
    write_effect(conn, &format!("deposit {event}"), 1).await
}

#[idempotent(consumer = "refunds", key = header("event_id"), when = header("type") == "refund")]
async fn refund(EventId(event): EventId, conn: &mut PgConnection) -> sqlx::Result<()> {
    write_effect(conn, &format!("refund {event}"), 1).await
}

fn of(kind: &str, id: &str) -> Record {
    event(id).header("type", kind)
}

#[tokio::test]
async fn handlers_share_a_topic_and_filtered_records_advance() {
    let fixture = WorkerFixture::new(1).await;
    let records = [of("deposit", "evt-1"), of("refund", "evt-2"), of("deposit", "evt-3"), of("fee", "evt-4")];
    fixture.topic.produce_all(records).await;
    let topic = fixture.topic.name();
    let mut worker =
        Running::start(fixture.worker().consumers(consumers![deposit => topic, refund => [topic]]));
    let done = worker.until_done(8).await;
    worker.until_committed(0, 4).await;
    worker.stop().await.expect("a clean stop");
    assert_eq!((count(&done, Applied), count(&done, Filtered)), (3, 5));
    let mut effects = fixture.effects().await;
    effects.sort();
    assert_eq!(effects, ["deposit evt-1", "deposit evt-3", "refund evt-2"]);
    assert_eq!(fixture.committed(0).await, Some(4));
}

#[tokio::test]
async fn a_fully_filtered_topic_is_not_read_again() {
    let fixture = WorkerFixture::new(1).await;
    fixture.topic.produce_all((0..50).map(|number| of("fee", &format!("evt-{number}")))).await;
    let mut worker = Running::start(fixture.worker().consume::<deposit>(fixture.topic.name()));
    assert_eq!(count(&worker.until_done(50).await, Filtered), 50);
    worker.until_committed(0, 50).await;
    worker.stop().await.expect("a clean stop");
    fixture.topic.produce(of("deposit", "evt-50")).await;
    let mut worker = Running::start(fixture.worker().consume::<deposit>(fixture.topic.name()));
    assert_eq!(count(&worker.until_done(1).await, Applied), 1);
    worker.stop().await.expect("a clean stop");
    assert_eq!(fixture.retained().await, 1);
}

#[tokio::test]
async fn an_ambiguous_filter_header_is_parked() {
    let fixture = WorkerFixture::new(1).await;
    fixture
        .topic
        .produce_all([of("deposit", "evt-1").header("type", "refund"), of("deposit", "evt-2")])
        .await;
    let mut worker = Running::start(fixture.worker().consume::<deposit>(fixture.topic.name()));
    let done = worker.until_done(2).await;
    worker.until_committed(0, 2).await;
    worker.stop().await.expect("a clean stop");
    assert_eq!((count(&done, Parked), count(&done, Applied)), (1, 1));
    assert_eq!(fixture.effects().await, ["deposit evt-2"]);
}
