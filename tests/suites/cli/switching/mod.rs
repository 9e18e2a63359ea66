//! A service switches from a hand-written consumer to handstamp, as the manual describes.

mod aftermath;
mod claims;
mod first_offsets;
mod import;
mod ports;
mod production;
mod rolling;
mod service;
mod slips;
mod spellings;

use std::ops::Range;
use std::time::Duration;

use handstamp::{Kafka, Notice, Worker, WorkerBuilder};
use handstamp_tests::{Record, Running, TestDatabase, TestTopic, eventually, kafka_brokers, reached, unique};
use sqlx::{AssertSqlSafe, Postgres};

use crate::runner::{CliRunner, Run, migrated};

const PAGE: &str = include_str!("../../../../docs/operations/adopting.md");
const SOON: Duration = Duration::from_mins(1);

/// The service's database and topic, and the predecessor's group.
struct Shop {
    database: TestDatabase,
    topic: TestTopic,
    group: String,
    cli: CliRunner,
}

fn event(number: usize) -> Record {
    Record::new("{}").key((number % 50).to_string()).header("event_id", format!("evt-{number}"))
}

impl Shop {
    async fn new(partitions: i32) -> Self {
        let (database, topic) = (migrated().await, TestTopic::create(partitions).await);
        let cli = CliRunner::on(&database.url()).and_kafka();
        let shop = Self { database, topic, group: unique("billing-service"), cli };
        // The effects have no unique key, so a repeat shows.
        shop.execute(
            "CREATE TABLE effects (handler text, event text);
             CREATE TABLE processed_messages (
                 consumer text, message_id text, processed_at timestamptz DEFAULT now(), PRIMARY KEY (consumer, message_id))",
        )
        .await;
        shop
    }

    /// Returns a shop with 30 events. Its predecessor has applied 20, committed 15, and pruned the ids of 10.
    async fn with_history() -> Self {
        let shop = Self::new(1).await;
        shop.topic.produce_all((0..30).map(event)).await;
        shop.apply_as_predecessor(0..20).await;
        shop.topic.commit_offset(&shop.group, 0, 15).await;
        shop.prune(0..10).await;
        shop
    }

    async fn apply_as_predecessor(&self, Range { start, end }: Range<usize>) {
        let rows = format!(
            "SELECT handler, 'evt-' || n FROM unnest('{{billing,counters}}'::text[]) handler, generate_series({start}, {end} - 1) n"
        );
        self.execute(&format!("INSERT INTO effects {rows}; INSERT INTO processed_messages {rows}")).await;
    }

    async fn prune(&self, Range { start, end }: Range<usize>) {
        let ids = format!("SELECT 'evt-' || generate_series({start}, {end} - 1)");
        self.execute(&format!("DELETE FROM processed_messages WHERE message_id IN ({ids})")).await;
    }

    async fn execute(&self, sql: &str) {
        sqlx::raw_sql(AssertSqlSafe(sql)).execute(self.database.pool()).await.expect(sql);
    }

    async fn count(&self, from: &str) -> usize {
        let count = sqlx::query_scalar::<_, i64>(AssertSqlSafe(format!("SELECT count(*) FROM {from}")));
        count.fetch_one(self.database.pool()).await.expect(from).try_into().expect("a count")
    }

    fn builder(&self) -> WorkerBuilder<Postgres, ()> {
        let worker = Worker::builder(self.database.pool().clone()).kafka(Kafka::new(kafka_brokers()));
        worker.group_prefix(self.own_group(""))
    }

    /// Returns a worker whose `billing` handler keeps the predecessor's group.
    fn worker_in_old_group(&self) -> WorkerBuilder<Postgres, ()> {
        let worker = self.worker().group_prefix("").group_for::<service::bill>(&self.group);
        worker.group_for::<service::count>(self.own_group("counters"))
    }

    fn worker(&self) -> WorkerBuilder<Postgres, ()> {
        self.builder()
            .consume::<service::bill>(self.topic.name())
            .consume::<service::count>(self.topic.name())
    }

    fn own_group(&self, consumer: &str) -> String {
        format!("{}-new-{consumer}", self.group)
    }

    fn start_switching(&self) -> Running {
        Running::start(self.worker().replaces(service::predecessor(&self.group)))
    }

    /// Runs the page's command that contains `text`, for another consumer.
    async fn follow_page(&self, text: &str, consumer: &str) -> Run {
        let blocks = PAGE.split("```sh\n").skip(1).filter_map(|rest| rest.split("```").next());
        let command =
            blocks.into_iter().find(|block| block.contains(text)).expect("the page has the command");
        self.cli
            .shell(
                &command
                    .replace("--group billing-service", "--group GROUP")
                    .replace("billing", consumer)
                    .replace("GROUP", &self.group)
                    .replace("--topic usage", &format!("--topic {}", self.topic.name())),
            )
            .await
    }

    /// Waits until both handlers' groups have committed this offset of the first partition.
    async fn until_read(&self, offset: i64) {
        for group in ["billing", "counters"].map(|consumer| self.own_group(consumer)) {
            eventually(SOON, async || {
                reached(self.topic.committed_offset(&group, 0).await.unwrap_or(0), offset)
            })
            .await;
        }
    }

    /// Waits until each handler has applied this many events, and checks that it applied none twice.
    async fn assert_exact(&self, events: usize) {
        let distinct = "(SELECT DISTINCT handler, event FROM effects) AS effects";
        eventually(SOON, async || reached(self.count(distinct).await, 2 * events)).await;
        assert_eq!(self.count("effects").await, 2 * events, "events were applied twice");
    }
}

async fn halt(worker: &mut Running) -> String {
    match worker.next(SOON, |notice| matches!(notice, Notice::PartitionRefused { .. })).await {
        Notice::PartitionRefused { reason, .. } => reason,
        other => panic!("{other:?}"),
    }
}

/// Returns why `billing` and `counters` have halted.
async fn halts(worker: &mut Running) -> String {
    let mut reasons = String::new();
    while !(reasons.contains("`billing`") && reasons.contains("`counters`")) {
        reasons += &halt(worker).await;
    }
    reasons
}
