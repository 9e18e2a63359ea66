//! More records than handlers can keep up with.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use handstamp::{EventId, Notice, Position, idempotent};
use handstamp_tests::{Record, Running};
use sqlx::PgConnection;
use tokio::time::sleep;

use crate::fixture::{OffsetsFixture, SOON, ids, until_started};
use crate::ledger::{Gate, ledger, write};
use crate::log;

const PARTITIONS: usize = 4;
const MAX_POLL: Duration = Duration::from_secs(3);

/// Memory of this process that is in use, in bytes.
fn resident() -> usize {
    let statm = std::fs::read_to_string("/proc/self/statm").expect("Linux tells");
    let pages = statm.split(' ').nth(1).and_then(|pages| pages.parse::<usize>().ok());
    pages.expect("pages are a number") * 4_096
}

/// A worker whose handlers have waited for longer than `max.poll.interval.ms` while records of this size
/// were there to be read; the memory it took meanwhile.
async fn overwhelmed(
    fixture: &OffsetsFixture,
    gate: &Gate,
    records: usize,
    bytes: usize,
) -> (Running, usize) {
    for some in ids("e", 0..records).chunks(1_000) {
        let records = some.iter().enumerate().map(|(number, id)| {
            let partition = i32::try_from(number % PARTITIONS).expect("a few");
            Record::new(vec![b'x'; bytes]).header("event_id", id.as_bytes()).partition(partition)
        });
        fixture.topic.produce_all(records).await;
    }
    let before = resident();
    let kafka = fixture.kafka().property("max.poll.interval.ms", MAX_POLL.as_millis().to_string());
    let builder = fixture.builder(kafka).state(gate.clone()).consume::<ledger>(fixture.topic.name());
    let mut running = Running::start(builder);
    until_started(&mut running, PARTITIONS).await;
    // Time is what is tested: an eviction comes after it.
    sleep(MAX_POLL + MAX_POLL / 2).await;
    let taken = resident().saturating_sub(before);
    (running, taken)
}

fn fixture() -> impl Future<Output = OffsetsFixture> {
    OffsetsFixture::new(i32::try_from(PARTITIONS).expect("a few"))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_backlog_uses_bounded_memory() {
    let (fixture, gate) = (fixture().await, Gate::shut());
    // 200 MB; what may be buffered is 32 MiB, and half of that in the client.
    let (running, taken) = overwhelmed(&fixture, &gate, 20_000, 10_000).await;
    assert!(taken < 100 << 20, "{} MiB were taken", taken >> 20);
    gate.open_up();
    running.stop().await.expect("a clean stop");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_backlog_is_applied_once_and_in_order() {
    let (fixture, gate) = (fixture().await, Gate::shut());
    let (mut running, _) = overwhelmed(&fixture, &gate, 20_000, 100).await;
    gate.open_up();
    for _ in 0..20 {
        running.until_done(1_000).await;
    }
    running.stop().await.expect("a clean stop");
    assert_eq!(fixture.applied().await, ids("e", 0..20_000));
    let out_of_order: i64 = sqlx::query_scalar(
        "SELECT count(*) FROM (SELECT \"offset\" < lag(\"offset\") OVER (PARTITION BY partition ORDER BY number)
                               FROM effects) AS e (back) WHERE back",
    )
    .fetch_one(fixture.pool())
    .await
    .expect("the oracle can count");
    assert_eq!(out_of_order, 0);
}

/// Polling continues while nothing is fetched.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_handler_slower_than_max_poll_interval_keeps_its_partition() {
    let (fixture, gate) = (fixture().await, Gate::shut());
    let (mut running, _) = overwhelmed(&fixture, &gate, 6_000, 100).await;
    gate.open_up();
    for _ in 0..6 {
        running.until_done(1_000).await;
    }
    let ended =
        running.heard().iter().filter(|notice| matches!(notice, Notice::PartitionEnded { .. })).count();
    assert_eq!(ended, 0);
    running.stop().await.expect("a clean stop");
}

/// As a client does that does not await.
#[idempotent(consumer = "blocking", key = header("event_id"), timeout = "200ms")]
async fn block(EventId(id): EventId, position: Position, conn: &mut PgConnection) -> sqlx::Result<()> {
    static BLOCKED: AtomicBool = AtomicBool::new(false);
    if !BLOCKED.swap(true, Ordering::Relaxed) {
        std::thread::sleep(Duration::from_secs(17));
    }
    write("blocking", &id, &position, conn).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 3)]
async fn a_handler_that_blocks_its_thread_is_named() {
    let fixture = OffsetsFixture::new(1).await;
    fixture.produce(0, ids("e", 0..1)).await;
    let mut running = Running::start(fixture.builder(fixture.kafka()).consume::<block>(fixture.topic.name()));
    log::says(&fixture.group, "probably blocks its thread", SOON).await;
    running.until_done(1).await;
    running.stop().await.expect("a clean stop");
    assert_eq!(fixture.applied_by("blocking").await, ids("e", 0..1));
}
