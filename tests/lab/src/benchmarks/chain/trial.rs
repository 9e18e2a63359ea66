//! Runs one variant on a fresh database.

use std::time::Duration;

use anyhow::{Result, bail, ensure};
use handstamp_tests::{ChildProcess, TestTopic, unique};
use shipped::Deposit;

use super::variant::{Stage, Variant};
use crate::benchmarks::comparison::per_second;
use crate::benchmarks::consumers::{Measurements, table};
use crate::benchmarks::database::BenchDatabase;
use crate::benchmarks::feed::Feed;
use crate::benchmarks::launch::{Launch, until_finished, until_relayed, until_working};
use crate::benchmarks::throughput::{database_url, options};
use crate::benchmarks::timestamps;

/// A worker that publishes always has a relay. This makes it fail before it reads an event, and back off. Locking its
/// shards instead would hold a transaction open, which keeps dead rows and so slows the handler.
const DISABLE_RELAY: &str = "ALTER TABLE handstamp.outbox_shards RENAME shard TO disabled";
const START_TIMEOUT: Duration = Duration::from_secs(30);
/// The time that each message may add to that.
const MESSAGE_TIMEOUT: Duration = Duration::from_millis(2);

pub struct Backlog {
    pub messages_per_second: f64,
    pub peak_mb: f64,
}

/// Times a backlog from the first handler call to the end of the variant's last stage.
pub async fn backlog(variant: Variant, is_remote: bool, feed: &Feed) -> Result<Backlog> {
    let trial = Trial::start(variant, is_remote, feed.topic(), feed.produced()).await?;
    let Outcome { handling, appended, peak_mb } = trial.finish().await?;
    let seconds = match appended.iter().max() {
        Some(last) => last.saturating_sub(handling.started_at).as_secs_f64(),
        None => handling.seconds(),
    };
    Ok(Backlog { messages_per_second: per_second(feed.produced(), seconds), peak_mb })
}

pub struct Trial {
    pub process: ChildProcess,
    pub bench_db: BenchDatabase,
    output: TestTopic,
    last_stage: Stage,
    messages: u64,
}

pub struct Outcome {
    handling: Measurements,
    /// When the broker appended each deposit's event. Empty without a relay.
    pub appended: Vec<Duration>,
    peak_mb: f64,
}

impl Trial {
    pub async fn start(variant: Variant, is_remote: bool, topic: &str, messages: u64) -> Result<Self> {
        let Variant { consumer, last_stage, .. } = variant;
        let (mut bench_db, output) = (BenchDatabase::open().await?, timestamps::output_topic().await);
        bench_db.require_durability().await?;
        sqlx::raw_sql(table::CREATE).execute(bench_db.connection()).await?;
        if last_stage == Stage::Publish {
            sqlx::raw_sql(DISABLE_RELAY).execute(bench_db.connection()).await?;
        }
        bench_db.checkpoint().await?;
        let mut options = options(consumer, messages);
        if last_stage != Stage::Write {
            options.push(format!("--publish-to={}", output.name()));
        }
        let database = database_url(bench_db.options(), is_remote.into())?;
        let process = Launch { consumer, topic: topic.to_owned(), group: unique("group"), database, options }
            .start()?;
        until_working(&process, START_TIMEOUT).await?;
        Ok(Self { process, bench_db, output, last_stage, messages })
    }

    /// Waits for the last stage, and checks the writes and the events.
    pub async fn finish(self) -> Result<Outcome> {
        let Self { mut process, mut bench_db, output, last_stage, messages } = self;
        let handling =
            until_finished(&process, START_TIMEOUT + MESSAGE_TIMEOUT * u32::try_from(messages)?).await?;
        let mut appended = Vec::new();
        match last_stage {
            Stage::Write => {}
            Stage::Publish => {
                let count = "SELECT count(*) FROM handstamp.outbox";
                let events: i64 = sqlx::query_scalar(count).fetch_one(bench_db.connection()).await?;
                ensure!(events.unsigned_abs() == messages, "the outbox has {events} of {messages} events");
            }
            Stage::Relay => {
                until_relayed(&process, &mut bench_db).await?;
                appended = deposit_times(output.name(), messages)?;
            }
        }
        let peak_mb = process.peak_mb()?;
        process.kill().await;
        output.delete().await;
        if let Some(mismatch) = bench_db.balance(messages, true).await? {
            bail!(mismatch);
        }
        Ok(Outcome { handling, appended, peak_mb })
    }
}

/// Returns each deposit's timestamp, by number. Fails unless the topic has each deposit once.
pub fn deposit_times(topic: &str, deposits: u64) -> Result<Vec<Duration>> {
    let mut times = Vec::new();
    for record in timestamps::read(topic)? {
        times.push((serde_json::from_slice::<Deposit>(&record.payload)?.number, record.at));
    }
    times.sort_unstable();
    ensure!(
        times.iter().map(|(number, _)| *number).eq(0..deposits),
        "the {} records in Kafka are not one for each of {deposits} deposits",
        times.len()
    );
    Ok(times.into_iter().map(|(_, at)| at).collect())
}
