//! Several handlers: what they share and what they do not.

use handstamp::Disposition::Applied;
use handstamp::{EventId, Notice, idempotent};
use handstamp_tests::{Running, TestTopic};
use sqlx::PgConnection;

use crate::credit::{credit, write_effect};
use crate::fixture::{SOON, WorkerFixture, count, event, events};
use crate::gate::{Gate, gated};

#[idempotent(consumer = "email-receipts", key = header("event_id"))]
async fn send_receipt(EventId(event): EventId, conn: &mut PgConnection) -> sqlx::Result<()> {
    write_effect(conn, &format!("receipt of {event}"), 1).await
}

#[tokio::test]
async fn two_consumers_of_a_topic_cannot_share_a_group_in_one_worker() {
    let fixture = WorkerFixture::new(1).await;
    let topic = fixture.topic.name();
    for other in [topic.to_owned(), format!("^{topic}$")] {
        let worker =
            fixture.worker().group_for::<credit>("production").group_for::<send_receipt>("production");
        let worker = worker.consume::<credit>(topic).consume::<send_receipt>(other);
        let refusal = Running::start(worker).ended().await.expect_err("a refusal").to_string();
        assert!(refusal.contains("Remove `group_for`"), "{refusal}");
    }
    let worker = fixture.worker().consume::<credit>(topic).group_for::<send_receipt>("production");
    assert!(
        Running::start(worker).ended().await.expect_err("a refusal").to_string().contains("reads no topic")
    );
}

#[tokio::test]
async fn consumers_of_different_topics_can_share_a_group() {
    let (fixture, other) = (WorkerFixture::new(1).await, TestTopic::create(1).await);
    fixture.topic.produce(event("evt-1")).await;
    other.produce(event("evt-2")).await;
    let worker = fixture.worker().group_for::<send_receipt>("credits");
    let mut worker =
        Running::start(worker.consume::<send_receipt>(other.name()).consume::<credit>(fixture.topic.name()));
    worker.until_done(2).await;
    worker.stop().await.expect("a clean stop");
    let mut effects = fixture.effects().await;
    effects.sort();
    assert_eq!(effects, ["evt-1", "receipt of evt-2"]);
    let group = format!("{}credits", fixture.group);
    assert_eq!(
        (fixture.topic.committed_offset(&group, 0).await, other.committed_offset(&group, 0).await),
        (Some(1), Some(1))
    );
}

#[idempotent(consumer = "mails", key = header("event_id"), start_at = latest)]
async fn mail(EventId(event): EventId, conn: &mut PgConnection) -> sqlx::Result<()> {
    write_effect(conn, &format!("mail of {event}"), 1).await
}

#[tokio::test]
async fn a_new_handler_at_latest_gets_nothing_of_another_handlers_backlog() {
    let fixture = WorkerFixture::new(2).await;
    let old = || fixture.worker().consume::<credit>(fixture.topic.name());
    let mut worker = Running::start(old());
    worker.until_committed(0, 0).await;
    worker.stop().await.expect("a clean stop");
    fixture.topic.produce_all(events(200)).await;
    let mut worker = Running::start(old().consume::<mail>(fixture.topic.name()));
    for _ in 0..4 {
        worker.next(SOON, |notice| matches!(notice, Notice::PartitionStarted { .. })).await;
    }
    fixture.topic.produce(event("new")).await;
    fixture.until_effects(202).await;
    worker.stop().await.expect("a clean stop");
    let mails: Vec<_> =
        fixture.effects().await.into_iter().filter(|effect| effect.starts_with("mail")).collect();
    assert_eq!(mails, ["mail of new"]);
}

#[tokio::test]
async fn handlers_of_one_worker_move_to_separate_deployments() {
    let fixture = WorkerFixture::new(2).await;
    let topic = fixture.topic.name();
    let credits = || fixture.worker().group_for::<credit>("production").consume::<credit>(topic);
    fixture.topic.produce_all(events(100)).await;
    let whole = Running::start(credits().consume::<send_receipt>(topic));
    fixture.until_effects(200).await;
    whole.stop().await.expect("a clean stop");
    fixture.topic.produce_all(events(200).skip(100)).await;

    let credits = Running::start(credits());
    fixture.until_effects(300).await;
    let receipts = || fixture.worker().consume::<send_receipt>(topic);
    let refusal = Running::start(receipts().group_for::<send_receipt>("production")).ended().await;
    assert!(refusal.expect_err("a refusal").to_string().contains("Remove `group_for`"));
    let receipts = Running::start(receipts());
    fixture.until_effects(400).await;
    for worker in [credits, receipts] {
        worker.stop().await.expect("a clean stop");
    }
    assert_eq!((fixture.effects().await.len(), fixture.retained().await), (400, 400));
}

#[tokio::test]
async fn c23_two_consumers_of_one_topic_and_one_database_both_apply_a_message() {
    let fixture = WorkerFixture::new(1).await;
    fixture.topic.produce(event("evt-1")).await;
    let credits = fixture.worker().deployed_elsewhere(["email-receipts"]);
    let receipts = fixture.worker().deployed_elsewhere(["credits"]);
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
    let other = TestTopic::create(1).await;
    let mut worker = Running::start(worker.consume::<end_transaction>(other.name()));
    gate.wait_for_handlers(1).await;
    other.produce(gated("evt-1")).await;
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

#[tokio::test]
async fn a_consumer_that_another_deployment_has_named_may_start_after_it() {
    let fixture = WorkerFixture::new(1).await;
    let topic = fixture.topic.name();
    fixture.topic.produce(event("evt-1")).await;
    let receipts =
        Running::start(fixture.worker().deployed_elsewhere(["credits"]).consume::<send_receipt>(topic));
    fixture.until_effects(1).await;
    let credits = Running::start(fixture.worker().consume::<credit>(topic));
    fixture.until_effects(2).await;
    for worker in [credits, receipts] {
        worker.stop().await.expect("a clean stop");
    }
}
