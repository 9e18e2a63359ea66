//! One variant's run, with its own database, topic and process.

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use handstamp_tests::{ChildProcess, TestTopic, kafka_brokers, unique};
use shipped::Deposit;
use sqlx::{Connection, PgConnection};
use tokio::time::{Instant, sleep};

use super::feeder::{CONNECTIONS, Feeder};
use super::probe::{Probe, UNMETERED};
use super::report::Series;
use super::variant::{Variant, Workload};
use crate::benchmarks::consumers::table;
use crate::benchmarks::database::BenchDatabase;
use crate::benchmarks::feed::{Feed, PARTITIONS};
use crate::benchmarks::launch::Launch;
use crate::benchmarks::output::Progress;

const WARM_UP_MESSAGES: u64 = 120;
/// How long a variant with a backlog may go without progress.
const IDLE_TIMEOUT: Duration = Duration::from_mins(1);
const POLL_INTERVAL: Duration = Duration::from_millis(250);

pub struct Trial {
    pub variant: Variant,
    process: ChildProcess,
    feeder: Feeder,
    probe: Probe,
    bench_db: BenchDatabase,
}

impl Trial {
    /// Creates about one account per message, so that the handler's own rows accumulate no versions.
    pub async fn start(variant: Variant, messages: u64) -> Result<Self> {
        let accounts =
            messages.clamp(6_000, 600_000).next_multiple_of(u64::try_from(PARTITIONS)?).cast_signed();
        let mut bench_db = BenchDatabase::of(accounts).await?;
        bench_db.require_durability().await?;
        let options = bench_db.options().application_name(UNMETERED);
        let mut connection = PgConnection::connect_with(&options).await?;
        for statement in [table::CREATE, "VACUUM ANALYZE accounts"] {
            sqlx::raw_sql(statement).execute(&mut connection).await?;
        }
        let feed = Feed::over(accounts).await;
        let destination =
            (variant.workload == Workload::Outbox).then(|| TestTopic::named(&kafka_brokers(), feed.topic()));
        let probe = Probe::new(PgConnection::connect_with(&options).await?, destination);
        let launch = Launch {
            consumer: variant.consumer(),
            topic: feed.topic().to_owned(),
            group: unique("group"),
            database: bench_db.url(),
            options: vec![format!("--lanes={PARTITIONS}")],
        };
        let mut connections = vec![connection];
        for _ in 1..CONNECTIONS {
            connections.push(PgConnection::connect_with(&options).await?);
        }
        let feeder = Feeder { variant, feed, connections, accounts, submitted: 0 };
        Ok(Self { variant, process: launch.start()?, feeder, probe, bench_db })
    }

    pub async fn warm_up(&mut self) -> Result<()> {
        self.feeder.until_ready().await.with_context(|| self.process.describe_output())?;
        Box::pin(self.feeder.submit(WARM_UP_MESSAGES)).await?;
        self.drain().await.with_context(|| self.variant.name())
    }

    pub async fn measure(&mut self, rate: u64, duration: Duration, progress: &Progress) -> Result<Series> {
        let line = progress.line(&self.variant.name(), duration.as_secs());
        let mut snapshot = self.bench_db.hold_snapshot().await?;
        let ((), samples) =
            tokio::try_join!(self.feeder.run(rate, duration), self.probe.run(duration, &line))?;
        sqlx::raw_sql("COMMIT").execute(&mut snapshot).await.context("the snapshot ended early")?;
        line.finish_and_clear();
        Ok(Series::new(self.variant, self.feeder.submitted, &samples))
    }

    /// Checks that every message was applied once, or sent at least once.
    pub async fn audit(mut self) -> Result<()> {
        self.drain().await?;
        self.process.stop().await;
        let submitted = self.feeder.submitted;
        if let Some(topic) = &self.probe.destination {
            let mut sent = BTreeSet::new();
            for record in topic.read_all().await {
                let deposit: Deposit = serde_json::from_slice(&record.payload.unwrap_or_default())?;
                sent.insert(deposit.number);
            }
            let is_complete = sent.iter().copied().eq(0..submitted);
            ensure!(
                is_complete,
                "Kafka has {} distinct events instead of the {submitted} published",
                sent.len()
            );
        } else if let Some(mismatch) = self.bench_db.balance(submitted, true).await? {
            bail!(mismatch);
        }
        self.feeder.feed.close().await;
        Ok(())
    }

    async fn drain(&mut self) -> Result<()> {
        let (mut fewest, mut last_progress) = (u64::MAX, Instant::now());
        loop {
            let left = self.feeder.submitted.saturating_sub(self.probe.processed().await?);
            if left == 0 {
                return Ok(());
            }
            if left < fewest {
                (fewest, last_progress) = (left, Instant::now());
            }
            ensure!(
                last_progress.elapsed() < IDLE_TIMEOUT,
                "{left} messages were not processed; {}",
                self.process.describe_output()
            );
            sleep(POLL_INTERVAL).await;
        }
    }
}
