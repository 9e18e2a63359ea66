//! One run of one variant.

use std::time::Duration;

use anyhow::{Result, ensure};
use indicatif::ProgressBar;
use serde::{Deserialize, Serialize};
use tokio::time::Instant;

use super::super::completion::{Completion, QUIET};
use super::super::consumers::Consumer;
use super::super::database::{BenchDatabase, Counts};
use super::super::feed::Feed;
use super::super::launch::Launch;

/// A run's parameters.
pub struct Plan {
    pub consumer: Consumer,
    pub messages: u64,
    /// How long each process works before it dies.
    pub pauses: Vec<Duration>,
}

/// A run's results.
#[derive(Clone, Debug, Deserialize, Serialize)]
pub struct Trial {
    pub run: u64,
    /// Consumers at work that died of SIGKILL.
    pub kills: u64,
    #[serde(flatten)]
    pub counts: Counts,
    pub seconds: f64,
    /// Measured on queues only.
    #[serde(flatten)]
    pub recovery: Option<Recovery>,
}

/// The work that the kills left for later processes.
#[derive(Clone, Copy, Debug, Deserialize, Serialize)]
pub struct Recovery {
    /// Deliveries of events that an earlier process had committed.
    pub redelivered_after_commit: u64,
    /// Dead letters. One counts as lost too, unless its reason was `crashed` and its replay applied it.
    pub parked: u64,
}

/// The timeout for the last consumer, which is not killed.
const WAIT_TIMEOUT: Duration = Duration::from_mins(8);

impl Plan {
    pub async fn run(&self, run: u64, progress: &ProgressBar) -> Result<Trial> {
        let mut feed = Feed::open().await;
        feed.produce(self.messages).await?;
        let mut bench_db = BenchDatabase::open().await?;
        let group = handstamp_tests::unique("group");
        let launch = Launch {
            consumer: self.consumer,
            topic: feed.topic().to_owned(),
            group: group.clone(),
            database: bench_db.url(),
            options: ["--pause-ms=10", "--property=session.timeout.ms=6000"].map(str::to_owned).to_vec(),
        };
        let started = Instant::now();
        let mut kills = 0;
        let mut member = launch.start()?;
        let mut end = Completion::of(&group, feed.topic(), self.messages)?;
        for pause in &self.pauses {
            if end.reached_before_work(&member, &mut bench_db, progress).await?
                || end.reached_within(*pause, &mut bench_db, progress).await?
            {
                break;
            }
            member.kill_running().await?;
            kills += 1;
            progress.set_message(format!("run {run}: {kills} kills"));
            member = launch.start()?;
        }
        ensure!(
            end.reached_within(WAIT_TIMEOUT, &mut bench_db, progress).await?,
            "{}, run {run}: {}; {}",
            self.consumer.name(),
            end.not_reached().await?,
            member.describe_output()
        );
        let seconds = started.elapsed().saturating_sub(QUIET).as_secs_f64();
        member.stop().await;
        let counts = bench_db.audit(feed.ledger()).await?;
        feed.close().await;
        Ok(Trial { run, kills, counts, seconds, recovery: None })
    }
}
