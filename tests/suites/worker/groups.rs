//! Several handlers: what they share and what they do not.

use handstamp::Disposition::Applied;
use handstamp::{EventId, Notice, idempotent};
use handstamp_tests::Running;
use sqlx::PgConnection;

use crate::credit::{credit, write_effect};
use crate::fixture::{SOON, WorkerFixture, count, event};
use crate::gate::{Gate, gated};

#[idempotent(consumer = "email-receipts", key = header("event_id"))]
async fn send_receipt(EventId(event): EventId, conn: &mut PgConnection) -> sqlx::Result<()> {
    write_effect(conn, &format!("receipt of {event}"), 1).await
}

#[tokio::test]
async fn a_group_commits_its_slowest_handlers_offset() {
    let fixture = WorkerFixture::new(1).await;
    let mut gate = Gate::close(&fixture).await;
    fixture.topic.produce_all([event("evt-0"), gated("evt-1"), event("evt-2")]).await;
    let worker = fixture
        .worker()
        .consume::<credit>(fixture.topic.name())
        .consume::<send_receipt>(fixture.topic.name());
    let mut worker = Running::start(worker);
    gate.wait_for_handlers(1).await;
    worker.until_done(4).await;
    worker.until_committed(0, 1).await;
    let all_receipts = fixture.effects().await.iter().filter(|event| event.starts_with("receipt")).count();
    assert_eq!((all_receipts, fixture.committed(0).await), (3, Some(1)));
    gate.open().await;
    worker.until_done(2).await;
    worker.until_committed(0, 3).await;
    worker.stop().await.expect("a clean stop");
}

#[tokio::test]
async fn c23_two_consumers_of_one_topic_and_one_database_both_apply_a_message() {
    let fixture = WorkerFixture::new(1).await;
    fixture.topic.produce(event("evt-1")).await;
    let credits = fixture.worker().group(format!("{}-credits", fixture.group));
    let receipts = fixture.worker().group(format!("{}-receipts", fixture.group));
    let mut credits = Running::start(credits.consume::<credit>(fixture.topic.name()));
    let mut receipts = Running::start(receipts.consume::<send_receipt>(fixture.topic.name()));
    let done = [credits.until_done(1).await, receipts.until_done(1).await].concat();
    credits.stop().await.expect("a clean stop");
    receipts.stop().await.expect("a clean stop");
    assert_eq!((count(&done, Applied), fixture.retained().await), (2, 2));
    let mut effects = fixture.effects().await;
    effects.sort();
    assert_eq!(effects, ["evt-1", "receipt of evt-1"]);
}

#[tokio::test]
async fn a_fatal_consumer_error_stops_the_others_gracefully() {
    let fixture = WorkerFixture::new(1).await;
    let mut gate = Gate::close(&fixture).await;
    fixture.topic.produce(gated("evt-0")).await;
    let worker = fixture.worker().consume::<credit>(fixture.topic.name());
    let worker =
        worker.group(format!("{}-ending", fixture.group)).consume::<end_transaction>(fixture.topic.name());
    let mut worker = Running::start(worker);
    gate.wait_for_handlers(1).await;
    worker.next(SOON, |notice| matches!(notice, Notice::Failed { consumer: "ending", .. })).await;
    gate.open().await;
    worker.ended().await.expect_err("it stops");
    assert_eq!(fixture.effects().await, ["evt-0"]);
    assert_eq!(fixture.committed(0).await, Some(1));
}

#[idempotent(consumer = "ending", key = header("event_id"))]
async fn end_transaction(conn: &mut PgConnection) -> sqlx::Result<()> {
    sqlx::raw_sql("ROLLBACK").execute(conn).await.map(drop)
}
