use std::time::Duration;

use handstamp::testing::MemoryQueue;
use handstamp::{BoxError, Inbox, Message, Worker, WorkerBuilder, reject};
use handstamp_inbox::dead_letters;
use handstamp_inbox::waiting::WaitingRow;
use handstamp_tests::{TestDatabase, eventually, reached};
use sqlx::{PgPool, Postgres};

pub const SOON: Duration = Duration::from_mins(1);

pub struct QueueFixture {
    database: TestDatabase,
    pub queue: MemoryQueue,
}

impl QueueFixture {
    pub async fn new() -> Self {
        let database = TestDatabase::with_inbox().await;
        let this = Self { database, queue: MemoryQueue::new("events") };
        this.execute("CREATE TABLE effects (id bigserial, event text); CREATE TABLE fixed ()").await;
        this
    }

    pub fn pool(&self) -> &PgPool {
        self.database.pool()
    }

    pub async fn execute(&self, sql: &'static str) {
        sqlx::raw_sql(sql).execute(&mut self.database.connect_directly().await).await.expect("a statement");
    }

    pub fn worker(&self) -> WorkerBuilder<Postgres, ()> {
        Worker::builder(self.pool().clone())
    }

    pub fn publish(&self, id: &str, key: &str) {
        self.queue.publish(&Message::builder().header("event_id", id).key(key).payload("{}").build());
    }

    /// Waits until there are `count` effects and the queue is empty, and returns the effects in order. The timeout
    /// applies to each new effect, so a stall fails the test and a slow machine does not.
    pub async fn effects(&self, count: usize) -> Vec<String> {
        let read = async || -> Vec<String> {
            let effects = sqlx::query_scalar("SELECT event FROM effects ORDER BY id");
            effects.fetch_all(self.pool()).await.expect("the effects")
        };
        eventually(SOON, async || reached(read().await.len().min(count), count)).await;
        until(async || self.queue.is_empty()).await;
        read().await
    }

    /// Returns the open dead letters, oldest first.
    pub async fn dead_letters(&self) -> Vec<WaitingRow> {
        dead_letters::list(self.pool(), None, false, 1_000)
            .await
            .expect("the dead letters")
            .into_iter()
            .rev()
            .collect()
    }

    pub async fn fix_and_replay(&self) {
        self.execute("INSERT INTO fixed DEFAULT VALUES").await;
        handstamp_tests::request_replays(self.pool(), None).await.expect("a replay request");
    }
}

pub async fn until(condition: impl AsyncFn() -> bool) {
    eventually(SOON, async || condition().await.ok_or_else(|| anyhow::anyhow!("not yet"))).await;
}

/// Writes an effect. Until the fixture is fixed, rejects events named `bad…` and fails on `down…`.
pub async fn record(event: &str, inbox: &mut Inbox<Postgres>) -> Result<(), BoxError> {
    let insert =
        sqlx::query_scalar("INSERT INTO effects (event) VALUES ($1) RETURNING EXISTS (SELECT FROM fixed)");
    match insert.bind(event).fetch_one(&mut **inbox).await? {
        false if event.starts_with("bad") => Err(reject("a bad event").into()),
        false if event.starts_with("down") => Err("a dependency is down".into()),
        _ => Ok(()),
    }
}

macro_rules! handler {
    ($name:ident, $($options:tt)*) => {
        #[handstamp::idempotent(consumer = "events", $($options)*)]
        async fn $name(event: handstamp::EventId, inbox: &mut handstamp::Inbox<sqlx::Postgres>) -> Result<(), handstamp::BoxError> {
            crate::fixture::record(&event.0, inbox).await
        }
    };
}
pub(crate) use handler;
