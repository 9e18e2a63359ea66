//! One run of one variant.

use std::time::Duration;

use anyhow::{Result, ensure};
use handstamp_tests::ChildProcess;
use indicatif::ProgressBar;
use serde::{Deserialize, Serialize};
use tokio::time::{Instant, MissedTickBehavior, interval};

use super::super::completion::{Completion, QUIET};
use super::super::consumers::Consumer;
use super::super::database::{BenchDatabase, Counts};
use super::super::feed::Feed;
use super::super::launch::{Launch, count_evictions};

/// A run's parameters.
pub struct Plan {
    pub consumer: Consumer,
    pub messages: u64,
    pub stall_every: u64,
}

/// A run's results.
#[derive(Clone, Debug, Deserialize, Serialize)]
pub struct Trial {
    pub run: u64,
    /// Messages that stalled.
    pub stalls: u64,
    /// How often a client exceeded `max.poll.interval.ms`.
    pub evictions: u64,
    #[serde(flatten)]
    pub counts: Counts,
    pub seconds: f64,
}

const CONSUMERS: usize = 3;
/// Deposits are produced during the run, so that there are always records to poll.
const SLICE: u64 = 5;
const SLICE_INTERVAL: Duration = Duration::from_millis(100);
/// How long the consumers may take once all is produced.
const WAIT_TIMEOUT: Duration = Duration::from_mins(8);

impl Plan {
    pub async fn run(&self, run: u64, progress: &ProgressBar) -> Result<Trial> {
        let mut feed = Feed::open().await;
        let mut bench_db = BenchDatabase::open().await?;
        let group = handstamp_tests::unique("group");
        let options = [
            "--property=max.poll.interval.ms=10000".to_owned(),
            // Not above max.poll.interval.ms.
            "--property=session.timeout.ms=6000".to_owned(),
            "--stall-ms=12000".to_owned(),
            format!("--stall-every={}", self.stall_every),
        ];
        let launch = Launch {
            consumer: self.consumer,
            topic: feed.topic().to_owned(),
            group: group.clone(),
            database: bench_db.url(),
            options: options.to_vec(),
        };
        let members = (0..CONSUMERS).map(|_| launch.start()).collect::<Result<Vec<_>>>()?;
        let started = Instant::now();
        let mut ticks = interval(SLICE_INTERVAL);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        progress.set_message(format!("run {run}"));
        while (feed.ledger().len() as u64) < self.messages {
            ticks.tick().await;
            feed.produce(SLICE.min(self.messages - feed.ledger().len() as u64)).await?;
            progress.set_position(feed.ledger().len() as u64);
        }
        let mut end = Completion::of(&group, feed.topic(), self.messages)?;
        ensure!(
            end.reached_within(WAIT_TIMEOUT, &mut bench_db, progress).await?,
            "{}, run {run}: {}; {}",
            self.consumer.name(),
            end.not_reached().await?,
            members.iter().map(ChildProcess::describe_output).collect::<Vec<_>>().join("\n")
        );
        let seconds = started.elapsed().saturating_sub(QUIET).as_secs_f64();
        let mut evictions = 0;
        for member in members {
            evictions += count_evictions(&member);
            member.stop().await;
        }
        let counts = bench_db.audit(feed.ledger()).await?;
        let stalls = bench_db.stalls().await?;
        feed.close().await;
        Ok(Trial { run, stalls, evictions, counts, seconds })
    }
}
