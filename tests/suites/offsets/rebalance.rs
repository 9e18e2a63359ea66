//! Members that join and leave gracefully, under every protocol.

use std::collections::BTreeSet;

use handstamp::{Disposition, Kafka, Notice};
use handstamp_tests::{Running, TestTopic, eventually, reached};

use crate::fixture::{OffsetsFixture, SOON, event, ids, started, until_started};
use crate::ledger::{Gate, ledger};

const PARTITIONS: usize = 4;

type Configure = fn(&OffsetsFixture, &'static str) -> Kafka;

fn range(fixture: &OffsetsFixture, _: &'static str) -> Kafka {
    fixture.kafka()
}

fn cooperative(fixture: &OffsetsFixture, _: &'static str) -> Kafka {
    fixture.kafka().property("partition.assignment.strategy", "cooperative-sticky")
}

fn with_static_ids(fixture: &OffsetsFixture, member: &'static str) -> Kafka {
    fixture.kafka().group_instance_id(member)
}

/// The broker has the timeouts here, and refuses them from clients.
fn by_the_broker(fixture: &OffsetsFixture, _: &'static str) -> Kafka {
    Kafka::new(&fixture.brokers).property("group.protocol", "consumer")
}

struct Group {
    fixture: OffsetsFixture,
    configure: Configure,
    written: usize,
    heard: Vec<Notice>,
}

impl Group {
    async fn new(configure: Configure) -> Self {
        let fixture = OffsetsFixture::new(i32::try_from(PARTITIONS).expect("a few")).await;
        Self { fixture, configure, written: 0, heard: Vec::new() }
    }

    fn start(&self, member: &'static str) -> Running {
        let kafka = (self.configure)(&self.fixture, member);
        let builder = self.fixture.builder(kafka).state(Gate::slow());
        Running::start(builder.consume::<ledger>(self.fixture.topic.name()))
    }

    /// Some events for every partition, so that handlers are busy.
    async fn produce(&mut self) {
        let events = ids("e", self.written..self.written + 100 * PARTITIONS);
        self.written += events.len();
        let records = events
            .iter()
            .enumerate()
            .map(|(number, id)| event(id).partition(i32::try_from(number % PARTITIONS).expect("a few")));
        self.fixture.topic.produce_all(records).await;
    }

    async fn leave(&mut self, mut member: Running) {
        member.ask_to_stop();
        member.ended().await.expect("a clean stop");
        self.heard.extend_from_slice(member.heard());
    }

    async fn until_all_applied(&self) {
        // The handlers are slow on purpose, and more so on a busy machine.
        eventually(5 * SOON, async || {
            let distinct: BTreeSet<_> = self.fixture.applied().await.into_iter().collect();
            reached(distinct.len(), self.written)
        })
        .await;
    }
}

/// Three members join and leave while the handlers of each are busy.
async fn rebalance_repeatedly(configure: Configure) -> Group {
    let mut group = Group::new(configure).await;
    group.produce().await;
    let mut first = group.start("first");
    until_started(&mut first, PARTITIONS).await;
    let mut second = group.start("second");
    until_started(&mut second, 2).await;
    group.produce().await;
    group.leave(first).await;
    until_started(&mut second, 2).await;
    group.produce().await;
    let mut third = group.start("third");
    until_started(&mut third, 1).await;
    group.produce().await;
    group.leave(second).await;
    group.until_all_applied().await;
    group.leave(third).await;
    group
}

/// Lost, doubled or redelivered: each would be another count.
async fn assert_handled_once(configure: Configure) {
    let group = rebalance_repeatedly(configure).await;
    let handled = group.heard.iter().filter_map(|notice| match notice {
        Notice::Done { disposition, .. } => Some(*disposition),
        _ => None,
    });
    let (applied, others): (Vec<_>, Vec<_>) = handled.partition(|it| *it == Disposition::Applied);
    let story: Vec<_> = group
        .heard
        .iter()
        .filter(|notice| !matches!(notice, Notice::Done { disposition: Disposition::Applied, .. }))
        .collect();
    assert_eq!((applied.len(), others.len()), (group.written, 0), "{story:?}");
    assert_eq!(group.fixture.applied().await, ids("e", 0..group.written));
}

#[tokio::test]
async fn range_rebalances_handle_each_message_once() {
    assert_handled_once(range).await;
}

#[tokio::test]
async fn cooperative_rebalances_handle_each_message_once() {
    assert_handled_once(cooperative).await;
}

#[tokio::test]
async fn static_member_restarts_handle_each_message_once() {
    assert_handled_once(with_static_ids).await;
}

#[tokio::test]
async fn kip_848_rebalances_handle_each_message_once() {
    assert_handled_once(by_the_broker).await;
}

/// A cooperative member keeps what it keeps: only what moves is interrupted.
#[tokio::test]
async fn cooperative_rebalances_keep_unmoved_partitions() {
    let mut group = Group::new(cooperative).await;
    let mut first = group.start("first");
    until_started(&mut first, PARTITIONS).await;
    let mut second = group.start("second");
    until_started(&mut second, 2).await;
    let ended = first.heard().iter().filter(|notice| matches!(notice, Notice::PartitionEnded { .. })).count();
    let begun = first.heard().iter().filter_map(started).count();
    assert_eq!((ended, begun), (2, PARTITIONS));
    group.leave(second).await;
    group.leave(first).await;
}

#[tokio::test]
async fn a_cooperative_member_reads_and_reports_its_other_topics_after_one_is_deleted() {
    let (fixture, deleted) = (OffsetsFixture::new(2).await, TestTopic::create(1).await);
    let builder = fixture.builder(cooperative(&fixture, "only")).state(Gate::open());
    let builder = builder.consume::<ledger>(fixture.topic.name()).consume::<ledger>(deleted.name());
    let health = builder.health();
    let mut running = Running::start(builder);
    until_started(&mut running, 3).await;
    deleted.delete().await;
    eventually(SOON, async || reached(health.report().partitions.len(), 2)).await;
    fixture.produce(0, ids("e", 0..3)).await;
    fixture.until_at(0, 3).await;
    assert_eq!(health.report().partitions.len(), 2);
    running.stop().await.expect("a clean stop");
}
