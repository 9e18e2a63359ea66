use std::future::pending;
use std::sync::Arc;

use handstamp::{Disposition, Failure, FailureKind, Message, Position, Store};
use handstamp_flow::OutOfOrderOffsets;
use handstamp_inbox::apply::{Batch, BatchDone, BatchFailure, Consumer, Origin, Task};
use handstamp_inbox::consumers;
use handstamp_inbox::consumers::progress::{self, Progress, TrackedPartition};
use handstamp_inbox::db;
use handstamp_inbox::transaction::{Connections, Tracking};
use proptest::test_runner::{RngAlgorithm, TestRng};
use sqlx::Pool;
use uuid::Uuid;

pub const TOPIC: &str = "deposits";

pub fn message(event: &str) -> Message {
    Message::builder().header("event_id", event).payload(br#"{"amount": 5}"#).build()
}

pub fn message_at(event: &str, offset: i64) -> Message {
    Message::builder()
        .header("event_id", event)
        .payload(br#"{"amount": 5}"#)
        .position(Position::new(TOPIC, 0, offset))
        .build()
}

/// A partition as a worker would have it assigned.
pub struct Assigned<DB: Store> {
    pub pool: Pool<DB>,
    pub id: db::ConsumerId,
    pub partition: Arc<TrackedPartition>,
    pub acknowledged: i64,
}

impl<DB: Store> Assigned<DB> {
    /// Registers the consumer and makes its progress row at offset 0.
    pub async fn new(pool: &Pool<DB>, consumer: &Consumer<DB>) -> Self {
        let registration = consumer.registration(Some(consumer.name()), &[TOPIC]);
        let id = consumers::register(pool, &registration).await.expect("it registers");
        let partition = TrackedPartition {
            topic: TOPIC.into(),
            partition: 0,
            cluster: "cluster".into(),
            topic_id: Uuid::from_u128(1),
            incarnation: 1,
        };
        let row = progress::create(pool, id, &partition, 0).await.expect("the row is made");
        Self { pool: pool.clone(), id, partition: Arc::new(row.partition), acknowledged: row.next }
    }

    pub fn tracking(&self, watermark: i64) -> Tracking {
        let (partition, acknowledged) = (self.partition.clone(), self.acknowledged);
        Tracking { partition, watermark, acknowledged, ahead: OutOfOrderOffsets::default(), anchor: None }
    }

    /// Runs a message whose offset is the next in order.
    pub async fn run(&self, consumer: &Consumer<DB>, message: &Message) -> Result<Disposition, Failure> {
        self.run_task(consumer, message, Task::Apply).await
    }

    pub async fn run_task(
        &self,
        consumer: &Consumer<DB>,
        message: &Message,
        task: Task,
    ) -> Result<Disposition, Failure> {
        let watermark = message.position().expect("it has a position").offset + 1;
        let batch = Batch {
            coordination: None,
            attempt: 1,
            origin: Origin::Log(vec![self.tracking(watermark)]),
            task,
            ..Batch::direct()
        };
        run_alone(consumer, &Connections::of(&self.pool), message, &batch, pending()).await
    }

    /// Runs messages in one transaction that moves the progress to `watermark`.
    pub async fn run_batch(
        &self,
        consumer: &Consumer<DB>,
        messages: impl IntoIterator<Item = Message>,
        watermark: i64,
    ) -> Result<Vec<Disposition>, BatchFailure> {
        self.run_whole(consumer, messages, watermark).await.map(|done| done.dispositions)
    }

    /// The same, with all that is told of it.
    pub async fn run_whole(
        &self,
        consumer: &Consumer<DB>,
        messages: impl IntoIterator<Item = Message>,
        watermark: i64,
    ) -> Result<BatchDone, BatchFailure> {
        let batch = Batch {
            coordination: None,
            attempt: 1,
            origin: Origin::Log(vec![self.tracking(watermark)]),
            task: Task::Apply,
            ..Batch::direct()
        };
        let messages: Vec<_> = messages.into_iter().collect();
        let messages: Vec<_> = messages.iter().collect();
        consumer.run(&Connections::of(&self.pool), &messages, &batch, Box::pin(pending())).await
    }

    pub async fn progress(&self) -> Progress {
        let rows = progress::read(&self.pool, self.id, TOPIC).await.expect("it is read");
        rows.into_iter().next().expect("there is a row")
    }
}

/// Runs a message as a job of its own.
pub async fn run_alone<DB: Store>(
    consumer: &Consumer<DB>,
    connections: &Connections<DB>,
    message: &Message,
    batch: &Batch,
    cancel: impl Future<Output = ()> + Send,
) -> Result<Disposition, Failure> {
    let ended = consumer.run(connections, &[message], batch, Box::pin(cancel)).await;
    ended.map(|done| done.dispositions[0]).map_err(|failed| failed.failure)
}

pub fn kind<T: std::fmt::Debug>(result: Result<T, Failure>) -> FailureKind {
    result.expect_err("it fails").kind()
}

/// The header of a letter's event, as it is stored, in hexadecimal.
pub fn event_header(event: &str) -> String {
    let parts = ["event_id", &format!("letter of {event}")];
    let length = |part: &str| u32::try_from(part.len()).expect("it is short").to_be_bytes();
    let bytes =
        parts.into_iter().flat_map(|part| length(part).into_iter().chain(part.bytes()).collect::<Vec<_>>());
    bytes.fold(String::new(), |text, byte| format!("{text}{byte:02x}"))
}

/// Returns the random number generator of a seed.
pub fn random(seed: u64) -> TestRng {
    TestRng::from_seed(RngAlgorithm::ChaCha, &seed.to_le_bytes().repeat(4))
}
