//! A panic on the poll thread. Our code should not panic there, but the application's subscriber
//! runs there whenever librdkafka logs.

use handstamp::Notice;
use handstamp_tests::{PrivateKafka, Running, TestDatabase, TestTopic};

use crate::fixture::{OffsetsFixture, SOON, ids};
use crate::ledger::{Gate, ledger};
use crate::log;

#[tokio::test]
async fn a_poll_thread_panic_recreates_the_client() {
    // What it says of that at the start is looked at in passing: a broker of its own takes a while to start.
    let kafka = PrivateKafka::with_properties("offsets.retention.minutes=60").await;
    let topic = TestTopic::on(kafka.brokers(), 1).await;
    let fixture = OffsetsFixture {
        brokers: kafka.brokers().to_owned(),
        ..OffsetsFixture::with(topic, TestDatabase::new().await).await
    };
    let builder = fixture.builder(fixture.short_session()).state(Gate::open());
    let mut running = Running::start(builder.consume::<ledger>(fixture.topic.name()));
    fixture.produce(0, ids("e", 0..3)).await;
    running.until_done(3).await;
    log::says(kafka.brokers(), "deletes a group's offsets 1 hour after", SOON).await;

    log::panic_at(kafka.brokers());
    kafka.kill().await;
    running.next(SOON, |notice| matches!(notice, Notice::PartitionEnded { .. })).await;
    // A commit that was under way keeps the old client from closing until the broker answers, or a minute is over.
    kafka.start().await;
    let rebuilt = running.next(3 * SOON, |notice| matches!(notice, Notice::ClientRebuilt { .. })).await;
    assert!(
        matches!(&rebuilt, Notice::ClientRebuilt { error, .. } if error.contains("panicked")),
        "{rebuilt:?}"
    );
    fixture.produce(0, ids("f", 0..3)).await;
    fixture.until_at(0, 6).await;
    running.stop().await.expect("a clean stop");
    assert_eq!(fixture.applied().await, [ids("e", 0..3), ids("f", 0..3)].concat());
}
