//! The database, topic and observations of one case. `service/shop.rs` has its handlers.

use std::fmt::Display;
use std::time::Duration;

use anyhow::ensure;
use handstamp_tests::{Record, TestDatabase, TestTopic, eventually};
use sqlx::{AssertSqlSafe, Postgres, Transaction};

use super::Outcomes;
use super::case::{Case, Source, Trouble};
use crate::harness::TIMEOUT;
use crate::harness::build::{Build, Server};
use crate::harness::database::Database;

/// As many as the handlers of the other sources have `workers`.
const PARTITIONS: i32 = 8;

/// Returns the `FROM` clause for a consumer's waiting messages and dead letters.
pub fn unfinished(consumer: &str) -> String {
    format!(
        "handstamp.dead_letters WHERE closed_at IS NULL
         AND consumer = (SELECT id FROM handstamp.consumers WHERE name = '{consumer}')"
    )
}

pub struct Shop {
    pub case: Case,
    pub build: Build,
    pub database: Database,
    topic: Option<TestTopic>,
    partitions: i32,
    sent: usize,
    outcomes: Outcomes,
}

impl Shop {
    pub async fn new(case: Case, build: Build) -> Self {
        let database = Database::Postgres(Box::new(match build {
            // Copying a template costs less than migrating.
            Build::Current => TestDatabase::with_inbox().await,
            Build::Released(_) => TestDatabase::new().await,
        }));
        database.execute(include_str!("shop.sql")).await;
        let has_backlog =
            matches!(case.trouble, Trouble::BadDeploy | Trouble::Outage | Trouble::AuditTrigger);
        let partitions = if has_backlog && case.source == Source::Kafka { PARTITIONS } else { 1 };
        let topic = if case.source == Source::Job { None } else { Some(TestTopic::create(partitions).await) };
        Self { case, build, database, topic, partitions, sent: 0, outcomes: Outcomes::new() }
    }

    /// Starts a worker, and waits until it is ready.
    pub async fn worker(&self) -> Server {
        // By default, the retries would last a day.
        let attempts = if self.case.trouble == Trouble::LostAnswerThenOutage { "3" } else { "default" };
        let handler = format!("{:?} {attempts} {:?}", self.case.kind, self.case.source).to_lowercase();
        let mut command = self.build.service(&self.database, &["shop-worker"]);
        command.args(handler.split(' ')).args(self.topic.as_ref().map(TestTopic::name));
        let worker = Server::start(command).await;
        eventually(TIMEOUT, async || {
            let response = worker.get("/readyz").await;
            ensure!(response.status == 200, "{}: {}", self.case, response.body);
            Ok(())
        })
        .await;
        worker
    }

    /// Sends this many purchases.
    pub async fn send(&mut self, count: usize) {
        self.send_ids(&(0..count).map(|number| format!("p-{number}")).collect::<Vec<_>>()).await;
    }

    pub async fn send_ids(&mut self, ids: &[String]) {
        self.sent += ids.len();
        if let Some(topic) = &self.topic {
            let records = ids.iter().zip((0..self.partitions).cycle()).map(|(id, partition)| {
                Record::new("{}").header("event_id", &**id).key(&**id).partition(partition)
            });
            topic.produce_all(records).await;
        } else {
            assert_eq!(
                self.build.submit_to(&self.database, &["purchases", &ids.join(" ")]).await,
                "accepted"
            );
        }
    }

    /// Sets the provider's comma-separated answers for the ids that are `LIKE` the pattern.
    pub async fn script(&self, pattern: &str, answers: &str) {
        self.database
            .execute(&format!("INSERT INTO provider.scripts VALUES ('{pattern}', '{{{answers}}}')"))
            .await;
    }

    /// Blocks writes to a table until the transaction ends.
    pub async fn lock(&self, table: &str) -> Transaction<'static, Postgres> {
        let Database::Postgres(database) = &self.database else { unreachable!("leases need PostgreSQL") };
        let mut transaction = database.pool().begin().await.expect("begin a transaction");
        let lock = AssertSqlSafe(format!("LOCK TABLE {table} IN SHARE MODE"));
        sqlx::raw_sql(lock).execute(&mut *transaction).await.expect("lock the table");
        transaction
    }

    /// Waits until an SQL condition holds.
    pub async fn wait_until(&self, condition: &str) {
        eventually(2 * TIMEOUT, async || {
            // Polling faster would cost more CPU time than the worker uses.
            tokio::time::sleep(Duration::from_millis(100)).await;
            let holds = self.database.count(&format!("(SELECT) AS one WHERE {condition}")).await == 1;
            ensure!(holds, "{}: {condition}", self.case);
            Ok(())
        })
        .await;
    }

    /// Waits until each purchase is written or parked.
    pub async fn wait_for_attempts(&self) {
        self.wait_until_written_or("reason <> 'stored'").await;
    }

    /// Waits until each purchase is written or needs an operator.
    pub async fn wait_for_retries(&self) {
        self.wait_until_written_or("replay_at IS NULL").await;
    }

    async fn wait_until_written_or(&self, filter: &str) {
        let parked = format!("SELECT count(*) FROM {} AND {filter}", unfinished("purchases"));
        self.wait_until(&format!("(SELECT count(DISTINCT id) FROM purchases) + ({parked}) >= {}", self.sent))
            .await;
    }

    pub fn note(&mut self, observation: &str, value: impl Display) {
        self.outcomes.insert(format!("{} {observation}", self.case), value.to_string());
    }

    pub async fn note_count(&mut self, observation: &str, from: &str) {
        self.note(observation, self.database.count(from).await);
    }

    /// Notes the distinct values of an expression.
    pub async fn note_values(&mut self, observation: &str, expression: &str, from: &str) {
        let mut values = self.database.column(expression, from).await;
        values.sort();
        values.dedup();
        self.note(observation, if values.is_empty() { "none".to_owned() } else { values.join(", ") });
    }

    /// Notes whether the provider acted more than once on a purchase. How often depends on the timing of retries.
    pub async fn note_charges(&mut self) {
        let charges = "provider.charges WHERE id NOT LIKE 'mail-%' GROUP BY id";
        self.note_values("charged", "CASE count(*) WHEN 1 THEN 'once' ELSE 'repeatedly' END", charges).await;
    }

    /// Notes the reasons of the parked purchases, and whether the worker will retry them.
    pub async fn note_reasons(&mut self) {
        let reason = "reason || CASE WHEN replay_at IS NULL THEN '' ELSE ' and retrying' END";
        self.note_values("reasons", reason, &format!("{} AND reason <> 'stored'", unfinished("purchases")))
            .await;
    }

    /// Adds the observations that all cases share.
    pub async fn finish(mut self) -> Outcomes {
        self.note_count("rows", "purchases").await;
        self.note_values("paused", "name", "handstamp.consumers WHERE paused IS NOT NULL").await;
        if let Some(topic) = &self.topic {
            topic.delete().await;
        }
        self.outcomes
    }
}
