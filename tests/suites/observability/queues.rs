//! The metrics of a worker that reads a queue.

use std::sync::atomic::{AtomicU8, Ordering};
use std::time::Duration;

use handstamp::source::{Delivery, Demand, Settle, Settled, SourceError, Terms, async_trait};
use handstamp::{BoxError, Message, Source, State, Worker, idempotent};
use handstamp_tests::Running;
use sqlx::PgConnection;
use tokio::sync::OnceCell;

use crate::scene::{Gate, Scene};

/// Fails once, reports three lost messages, then delivers one.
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
}

#[idempotent(consumer = "queued", key = header("event_id"))]
async fn queued(State(mut gate): State<Gate>, _: &mut PgConnection) -> Result<(), BoxError> {
    Ok(gate.wait_for(|is_open| *is_open).await.map(drop)?)
}

#[tokio::test]
async fn held_and_lost_messages_and_failures_of_a_queue_are_counted() {
    sources_are_measured().await;
}

pub async fn sources_are_measured() {
    static PLAYED: OnceCell<()> = OnceCell::const_new();
    PLAYED.get_or_init(play).await;
}

async fn play() {
    let scene = Scene::new().await;
    scene.gate.send_replace(false);
    let source = Unreliable { name: scene.topic.name().to_owned(), receives: AtomicU8::new(0) };
    let worker = Worker::builder(scene.pool.clone()).state(scene.gate.subscribe());
    let running = Running::start(worker.consume_from::<queued>(source));
    let labels = [("consumer", "queued"), ("source", scene.topic.name())];
    scene
        .until(&[
            ("handstamp_source_failures_total", &labels, 1.0),
            ("handstamp_source_lost_messages_total", &labels, 3.0),
            ("handstamp_source_held_messages", &labels, 1.0),
        ])
        .await;
    scene.gate.send_replace(true);
    scene
        .until(&[
            ("handstamp_messages_total", &[("topic", scene.topic.name()), ("disposition", "applied")], 1.0),
            ("handstamp_source_held_messages", &labels, 0.0),
        ])
        .await;
    scene.until_some("handstamp_heartbeat_timestamp_seconds", &labels[..1]).await;
    running.stop().await.expect("a clean stop");
}
