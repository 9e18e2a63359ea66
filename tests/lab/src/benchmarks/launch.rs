//! Starts a consumer process, and reads its reports.

use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use handstamp_tests::{ChildProcess, kafka_brokers};
use tokio::process::Command;
use tokio::time::{Instant, sleep};

use super::consumers::{Consumer, EVICTED, FINISHED, Measurements, WORKING};
use super::database::BenchDatabase;

/// The timeout for a consumer to credit its first deposit.
const START_TIMEOUT: Duration = Duration::from_secs(30);
/// The timeout for a relay to empty its outbox.
const RELAY_TIMEOUT: Duration = Duration::from_mins(2);
/// The polling interval for its output.
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// The time for a consumer to open its connections and settle on a batch size.
const WARM_UP: Duration = Duration::from_secs(1);

/// The parameters for starting a consumer process.
#[derive(Clone, Debug)]
pub struct Launch {
    pub consumer: Consumer,
    pub topic: String,
    pub group: String,
    pub database: String,
    pub options: Vec<String>,
}

impl Launch {
    pub fn start(&self) -> Result<ChildProcess> {
        let mut command = Command::new(program()?);
        command
            .args([
                "consume",
                "--consumer",
                &self.consumer.name(),
                "--topic",
                &self.topic,
                "--group",
                &self.group,
            ])
            .args(&self.options)
            .env("KAFKA_BROKERS", kafka_brokers())
            .env("DATABASE_URL", &self.database);
        Ok(ChildProcess::spawn(command))
    }
}

/// Returns the executable of the measured processes: `LAB_PROGRAM`, or else this one.
pub fn program() -> std::io::Result<PathBuf> {
    std::env::var_os("LAB_PROGRAM").map_or_else(std::env::current_exe, |path| Ok(path.into()))
}

/// Waits until the consumer has been crediting deposits for [`WARM_UP`].
pub async fn warm_up(process: &ChildProcess, bench_db: &mut BenchDatabase) -> Result<()> {
    let (before, started) = (bench_db.credited().await?, Instant::now());
    while bench_db.credited().await? == before {
        ensure!(
            started.elapsed() < START_TIMEOUT,
            "no deposit was credited within {START_TIMEOUT:?}; {}",
            process.describe_output()
        );
        sleep(POLL_INTERVAL).await;
    }
    sleep(WARM_UP).await;
    Ok(())
}

/// Whether the consumer has finished a message.
pub fn has_worked(process: &ChildProcess) -> bool {
    process.output().lines().any(|line| line == WORKING)
}

/// Returns how often the consumer's client exceeded `max.poll.interval.ms`.
pub fn count_evictions(process: &ChildProcess) -> u64 {
    process.output().lines().filter(|line| line.contains(EVICTED)).count() as u64
}

/// Waits until the consumer has finished a message.
pub async fn until_working(process: &ChildProcess, within: Duration) -> Result<()> {
    let deadline = Instant::now() + within;
    while !has_worked(process) {
        ensure!(Instant::now() < deadline, "no message within {within:?}; {}", process.describe_output());
        sleep(POLL_INTERVAL).await;
    }
    Ok(())
}

/// Waits until handstamp's outbox and the hand-written one are empty.
pub async fn until_relayed(process: &ChildProcess, bench_db: &mut BenchDatabase) -> Result<()> {
    let has_events = "SELECT EXISTS (SELECT FROM handstamp.outbox) OR EXISTS (SELECT FROM pending)";
    let started = Instant::now();
    while sqlx::query_scalar(has_events).fetch_one(bench_db.connection()).await? {
        ensure!(
            started.elapsed() < RELAY_TIMEOUT,
            "not relayed within {RELAY_TIMEOUT:?}; {}",
            process.describe_output()
        );
        // The query scans deleted rows, which takes CPU time from the relay.
        sleep(POLL_INTERVAL * 5).await;
    }
    Ok(())
}

/// Waits until the consumer has finished all its messages, and returns its measurements.
pub async fn until_finished(process: &ChildProcess, within: Duration) -> Result<Measurements> {
    let started = Instant::now();
    while started.elapsed() < within {
        let output = process.output();
        if let Some(reading) = output.lines().find_map(|line| line.strip_prefix(FINISHED)) {
            return serde_json::from_str(reading).context("failed to parse the consumer's measurements");
        }
        sleep(POLL_INTERVAL).await;
    }
    bail!("not finished within {within:?}; {}", process.describe_output())
}
