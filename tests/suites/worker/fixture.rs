use std::path::Path;
use std::time::Duration;

use handstamp::{Disposition, Kafka, Position, Worker, WorkerBuilder};
use handstamp_inbox::dead_letters;
use handstamp_inbox::waiting::WaitingRow;
use handstamp_tests::{
    ChildProcess, Record, SESSION_TIMEOUT_MS, TestDatabase, TestTopic, kafka_brokers, postgres_url, unique,
};
use sqlx::{PgConnection, Postgres};
use tokio::process::Command;

/// How long anything may take that takes a moment on an idle machine.
pub const SOON: Duration = Duration::from_secs(30);

/// A database, a topic and a group of one test's own.
pub struct WorkerFixture {
    pub database: TestDatabase,
    pub topic: TestTopic,
    /// The start of every group's name.
    pub group: String,
    brokers: String,
}

impl WorkerFixture {
    /// On the servers that the tests share.
    pub async fn new(partitions: i32) -> Self {
        Self::on(&postgres_url(), &kafka_brokers(), partitions).await
    }

    /// On servers that may be stopped.
    pub async fn on(postgres: &str, brokers: &str, partitions: i32) -> Self {
        let database = TestDatabase::with_inbox_on(postgres).await;
        sqlx::query("CREATE TABLE effects (id bigserial, event text NOT NULL, attempt int8 NOT NULL)")
            .execute(database.pool())
            .await
            .expect("a table can be made");
        let topic = TestTopic::on(brokers, partitions).await;
        Self { database, topic, group: unique("group"), brokers: brokers.to_owned() }
    }

    pub fn kafka(&self) -> Kafka {
        Kafka::new(&*self.brokers)
            .property("session.timeout.ms", SESSION_TIMEOUT_MS)
            .property("heartbeat.interval.ms", "200")
    }

    /// Kafka for a test that needs an eviction or a short `max.poll.interval.ms`. Any stall may evict the worker.
    pub fn short_session(&self) -> Kafka {
        self.kafka().property("session.timeout.ms", "1500")
    }

    /// A worker of the fixture's groups, still without handlers.
    pub fn worker(&self) -> WorkerBuilder<Postgres, ()> {
        Worker::builder(self.database.pool().clone()).kafka(self.kafka()).group_prefix(&*self.group)
    }

    /// A worker in a process of its own, with the handler `credit`.
    pub fn process(&self, arguments: &[&str]) -> ChildProcess {
        self.process_on(&self.database.url(), arguments)
    }

    /// The same, with another address for its database.
    pub fn process_on(&self, database: &str, arguments: &[&str]) -> ChildProcess {
        let mut command = Command::new(Path::new(env!("CARGO_BIN_EXE_credits")));
        command
            .args(["--database", database, "--brokers", &self.brokers])
            .args(["--topic", self.topic.name(), "--group", &self.group])
            .args(arguments);
        ChildProcess::spawn(command)
    }

    /// A connection that no worker uses.
    pub async fn connect(&self) -> PgConnection {
        self.database.connect_directly().await
    }

    /// The events whose effects are committed, as often as they are, in the order they were written.
    pub async fn effects(&self) -> Vec<String> {
        let effects = sqlx::query_scalar("SELECT event FROM effects ORDER BY id");
        effects.fetch_all(&mut self.connect().await).await.expect("the server answers")
    }

    /// Waits until this many effects are committed.
    pub async fn until_effects(&self, count: usize) {
        handstamp_tests::eventually(4 * SOON, async || {
            handstamp_tests::reached(self.effects().await.len(), count)
        })
        .await;
    }

    /// The attempts that were committed, each once.
    pub async fn attempts(&self) -> Vec<i64> {
        let attempts = sqlx::query_scalar("SELECT DISTINCT attempt FROM effects ORDER BY attempt");
        attempts.fetch_all(&mut self.connect().await).await.expect("the server answers")
    }

    /// How many keys are remembered.
    pub async fn retained(&self) -> i64 {
        let retained = sqlx::query_scalar("SELECT count(*) FROM handstamp.inbox");
        retained.fetch_one(&mut self.connect().await).await.expect("the server answers")
    }

    pub async fn until_slowed(&self, consumer: &str) {
        handstamp_tests::eventually(SOON, async || {
            let slowed = sqlx::query_scalar("SELECT slowed_build FROM handstamp.consumers WHERE name = $1")
                .bind(consumer);
            let build: Option<i64> = slowed.fetch_one(self.database.pool()).await?;
            anyhow::ensure!(build.is_some(), "it is not slowed");
            Ok(())
        })
        .await;
    }

    /// What was given up, oldest first.
    pub async fn dead_letters(&self) -> Vec<WaitingRow> {
        let letters = dead_letters::list(self.database.pool(), None, true, 1_000).await;
        let mut letters = letters.expect("the server answers");
        letters.sort_by_key(|letter| letter.id);
        letters
    }

    /// What the first consumer's group has committed to Kafka.
    pub async fn committed(&self, partition: i32) -> Option<i64> {
        self.topic.committed_offset(&self.first_group().await?, partition).await
    }

    /// Moves the first consumer's group back to the start of the first partition.
    pub async fn rewind(&self) {
        self.topic.commit_offset(&self.first_group().await.expect("a worker has run"), 0, 0).await;
    }

    async fn first_group(&self) -> Option<String> {
        let group = sqlx::query_scalar(
            r#"SELECT "group" FROM handstamp.consumers WHERE "group" IS NOT NULL ORDER BY id"#,
        );
        group.fetch_optional(&mut self.connect().await).await.expect("the server answers")
    }
}

/// A message for `credit`.
pub fn event(id: &str) -> Record {
    Record::new("{}").header("event_id", id)
}

/// `count` messages with ids of their own, spread over the partitions.
pub fn events(count: usize) -> impl Iterator<Item = Record> {
    (0..count).map(|number| event(&event_id(number)).key(event_id(number)))
}

/// The id of one of [`events`].
pub fn event_id(number: usize) -> String {
    format!("evt-{number}")
}

/// How many messages ended like that.
pub fn count(done: &[(Position, Disposition)], disposition: Disposition) -> usize {
    done.iter().filter(|(_, found)| *found == disposition).count()
}
