//! A worker and its group: waiting, standing by, fenced.

use handstamp::Notice;

use handstamp_tests::Running;

use crate::fixture::{OffsetsFixture, SOON, ids, until_started};
use crate::ledger::{Gate, ledger};
use crate::log;
use crate::member::Member;

#[tokio::test]
async fn a_standby_member_is_reported() {
    let fixture = OffsetsFixture::new(1).await;
    let mut first = Running::start(fixture.worker());
    until_started(&mut first, 1).await;
    let second = Running::start(fixture.worker());
    log::says(&fixture.prefix, "the group has assigned no partitions to this worker: standing by", SOON)
        .await;
    first.stop().await.expect("a clean stop");
    second.stop().await.expect("a clean stop");
}

/// To the group a process that died is one that does not answer.
#[tokio::test]
async fn a_start_delayed_by_a_dead_member_is_reported() {
    let fixture = OffsetsFixture::new(1).await;
    fixture.produce(0, ids("e", 0..1)).await;
    let mut dead = Member::join(&fixture, &[]).await;
    dead.go_silent();
    let mut running = Running::start(fixture.worker());
    let line = log::says(&fixture.prefix, "no partitions yet", SOON).await;
    assert!(line.contains("15 seconds") && line.contains("session.timeout.ms"), "{line}");
    assert!(line.contains("WARN") && line.contains("group_instance_id"), "{line}");
    drop(dead);
    running.until_done(1).await;
    running.stop().await.expect("a clean stop");
}

/// Its client is beyond repair then, and every commit of it would be refused.
#[tokio::test]
async fn a_fenced_static_member_recreates_its_client() {
    let fixture = OffsetsFixture::new(1).await;
    let kafka = fixture.kafka().group_instance_id("the same");
    let builder = fixture.builder(kafka).state(Gate::open());
    let mut running = Running::start(builder.consume::<ledger>(fixture.topic.name()));
    fixture.produce(0, ids("e", 0..3)).await;
    running.until_done(3).await;
    fixture.until_at(0, 3).await;

    let usurper = Member::join(&fixture, &[("group.instance.id", "the same")]).await;
    running.next(SOON, |notice| matches!(notice, Notice::ClientRebuilt { .. })).await;
    until_started(&mut running, 1).await;
    fixture.produce(0, ids("f", 0..3)).await;
    running.until_done(3).await;
    fixture.until_at(0, 6).await;
    assert_eq!(fixture.applied().await, [ids("e", 0..3), ids("f", 0..3)].concat());
    running.stop().await.expect("a clean stop");
    drop(usurper);
}
