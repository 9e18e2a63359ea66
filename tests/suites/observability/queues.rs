//! The metrics of a worker that reads a queue.

use std::sync::atomic::{AtomicU8, Ordering};
use std::time::Duration;

use handstamp::source::{Backlog, Delivery, Demand, Settle, Settled, SourceError, Terms, async_trait};
use handstamp::testing::MemoryQueue;
use handstamp::{BoxError, EventId, Message, Source, State, Worker, idempotent};
use handstamp_inbox::consumers::pauses;
use handstamp_inbox::db::ConsumerId;
use handstamp_inbox::status::heartbeats::{self, MessageCounts, WorkerStatus};
use handstamp_ops::Intervals;
use handstamp_tests::{Running, eventually, reached};
use sqlx::PgConnection;

use crate::fixture::{Gate, MetricsFixture, SOON, Scrape, logged};
use crate::once::run_once;

/// Fails once, reports three lost messages, delivers one, and then none of its backlog.
struct Unreliable {
    name: String,
    receives: AtomicU8,
}

#[async_trait]
impl Source for Unreliable {
    type Receipt = ();

    fn name(&self) -> String {
        self.name.clone()
    }

    async fn open(&self, _: &Demand) -> Result<Terms, SourceError> {
        Ok(Terms::default())
    }

    async fn receive(&self, _: usize, wait: Duration) -> Result<Vec<Delivery<()>>, SourceError> {
        match self.receives.fetch_add(1, Ordering::Relaxed) {
            0 => Err(SourceError::unavailable("connection reset")),
            1 => Err(SourceError::Lost { messages: 3, cause: "trimmed".into() }),
            2 => {
                Ok(vec![Delivery::new(Message::builder().header("event_id", "a").payload("{}").build(), ())])
            }
            _ => {
                tokio::time::sleep(wait).await;
                Ok(Vec::new())
            }
        }
    }

    async fn settle(&self, receipts: &[&()], _: Settle) -> Vec<Settled> {
        receipts.iter().map(|()| Settled::Done).collect()
    }

    async fn backlog(&self) -> Result<Backlog, SourceError> {
        let mut backlog = Backlog::default();
        backlog.messages = Some(5);
        Ok(backlog)
    }
}

#[idempotent(consumer = "queued", key = header("event_id"), on_failure = block)]
async fn queued(State(gate): State<Gate>, conn: &mut PgConnection) -> Result<(), BoxError> {
    sqlx::query("SELECT 1").execute(conn).await?;
    if *gate.borrow() { Ok(()) } else { Err("not yet".into()) }
}

#[tokio::test]
async fn held_and_lost_messages_and_failures_of_a_queue_are_counted() {
    run_once(sources).await;
}

pub async fn sources() {
    let fixture = MetricsFixture::new().await;
    fixture.gate.send_replace(false);
    let source = Unreliable { name: fixture.topic.name().to_owned(), receives: AtomicU8::new(0) };
    let worker = Worker::builder(fixture.pool.clone()).state(fixture.gate.subscribe());
    let short = Duration::from_millis(250);
    let intervals = Intervals {
        inspect: short,
        replay_poll: short,
        backlog: short,
        retrying: 4 * short,
        ..Intervals::default()
    };
    let running = Running::with_intervals(worker.consume_from::<queued>(source), intervals);
    let labels = [("consumer", "queued"), ("source", fixture.topic.name())];
    fixture
        .until(&[
            ("handstamp_source_failures_total", &labels, 1.0),
            ("handstamp_source_lost_messages_total", &labels, 3.0),
            ("handstamp_source_held_messages", &labels, 1.0),
            ("handstamp_source_backlog_messages", &labels, 5.0),
            ("handstamp_source_stalled", &labels, 0.0),
            ("handstamp_no_progress", &[("consumer", "queued"), ("topic", fixture.topic.name())], 1.0),
        ])
        .await;
    fixture.gate.send_replace(true);
    fixture
        .until(&[
            ("handstamp_messages_total", &[("topic", fixture.topic.name()), ("disposition", "applied")], 1.0),
            ("handstamp_source_held_messages", &labels, 0.0),
            ("handstamp_source_stalled", &labels, 1.0),
        ])
        .await;
    fixture.until_some("handstamp_heartbeat_timestamp_seconds", &labels[..1]).await;
    pauses::set(&fixture.pool, "queued", Some("a test")).await.expect("a pause");
    fixture.until_some("handstamp_consumer_paused", &labels[..1]).await;
    running.stop().await.expect("a clean stop");
}

#[idempotent(consumer = "failed-over", key = header("event_id"))]
async fn failed_over(EventId(id): EventId, conn: &mut PgConnection) -> sqlx::Result<()> {
    sqlx::query("INSERT INTO effects VALUES ($1)").bind(&id).execute(conn).await.map(drop)
}

#[tokio::test]
async fn only_lost_commits_tell_a_queues_workers_to_recover() {
    let (fixture, queue) = (MetricsFixture::new().await, MemoryQueue::new("failed-over"));
    let workers = [(); 2].map(|()| {
        let worker = Worker::builder(fixture.pool.clone()).consume_from::<failed_over>(queue.source());
        Running::with_intervals(
            worker,
            Intervals { inspect: Duration::from_millis(250), ..Intervals::default() },
        )
    });
    let until = async |query: &'static str, wanted: i64| {
        eventually(SOON, async || {
            reached(sqlx::query_scalar::<_, i64>(query).fetch_one(&fixture.pool).await?, wanted)
        })
        .await;
    };
    let send = |id: &str| queue.publish(&Message::builder().header("event_id", id).payload("{}").build());
    let warnings =
        || logged("rewind the queue or resend").iter().filter(|line| line.contains("failed-over")).count();
    until("SELECT count(*) FROM handstamp.heartbeats", 2).await;
    send("kept");
    until("SELECT count(*) FROM effects", 1).await;
    // The queue reports its own time far less often than the workers write heartbeats.
    eventually(SOON, async || {
        fixture.execute("UPDATE handstamp.queues SET caught_up_at = 86400").await;
        let known = "SELECT count(*) FROM handstamp.heartbeats WHERE status LIKE '%1577923200%'";
        reached(sqlx::query_scalar::<_, i64>(known).fetch_one(&fixture.pool).await?, 2)
    })
    .await;
    fixture.execute("CREATE TABLE backup AS TABLE handstamp.heartbeats").await;
    fixture.execute("CREATE TABLE backup_keys AS TABLE handstamp.inbox").await;
    send("lost");
    until("SELECT count(*) FROM effects", 2).await;
    fixture.execute("UPDATE handstamp.queues SET caught_up_at = 172800").await;

    // These are the rows after a step of the clock.
    fixture.execute("UPDATE handstamp.queues SET seen_at = seen_at - 3600").await;
    let next_heartbeats = async || {
        fixture.execute("UPDATE handstamp.heartbeats SET seen_at = seen_at - 3600").await;
        until(
            "SELECT count(*) FROM handstamp.heartbeats WHERE seen_at > extract(epoch FROM now()) - 1800",
            2,
        )
        .await;
    };
    next_heartbeats().await;
    assert_eq!(warnings(), 0);

    fixture.execute("DELETE FROM effects WHERE event = 'lost'").await;
    fixture.execute("DELETE FROM handstamp.inbox WHERE key NOT IN (SELECT key FROM backup_keys)").await;
    let restore =
        "UPDATE handstamp.heartbeats h SET status = b.status FROM backup b WHERE b.worker = h.worker";
    eventually(SOON, async || {
        // Unlike a failover, this does not fail a heartbeat that is about to overwrite it.
        fixture.execute(restore).await;
        anyhow::ensure!(warnings() > 0, "no warning");
        Ok(())
    })
    .await;
    assert!(!logged("from 2020-01-02T00:00:00Z").is_empty(), "{:#?}", logged("lost commits"));
    assert!(Scrape::now().0.iter().any(|series| {
        series.name == "handstamp_partition_reassignments_total"
            && series.labels["group"] == "failed-over"
            && series.labels["reason"] == "went_back"
            && series.value > 0.0
    }));
    next_heartbeats().await;
    let reported = warnings();

    // The operator cannot tell which messages were lost, and resends all of them.
    send("kept");
    send("lost");
    until("SELECT count(*) FROM effects WHERE event = 'lost'", 1).await;
    until("SELECT least(sum(duplicates), 1)::int8 FROM handstamp.heartbeats", 1).await;
    next_heartbeats().await;
    until("SELECT count(*) FROM effects", 2).await;
    assert_eq!(warnings(), reported, "the alert must end");
    for worker in workers {
        worker.stop().await.expect("a clean stop");
    }
}

#[tokio::test]
async fn a_late_heartbeat_does_not_pass_for_lost_commits() {
    let (fixture, worker) = (MetricsFixture::new().await, uuid::Uuid::now_v7());
    let status = |sequence: u64| -> WorkerStatus {
        serde_json::from_value(serde_json::json!({ "sequence": sequence, "host": sequence.to_string() }))
            .unwrap()
    };
    for sequence in [10, 9] {
        heartbeats::write(&fixture.pool, ConsumerId(1), worker, MessageCounts::default(), &status(sequence))
            .await
            .unwrap();
    }
    assert_eq!(heartbeats::latest(&fixture.pool).await.unwrap()[0].status, status(10));
}
