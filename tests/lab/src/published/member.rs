//! Controls a consumer process.

use std::os::unix::process::ExitStatusExt;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use handstamp_tests::{ChildProcess, Signal, kafka_brokers};
use tokio::process::Command;
use tokio::time::{Instant, sleep};

use super::books::Books;
use super::consumers::{Consumer, EVICTED, FINISHED, Reading, WORKING};

/// The timeout for a process to exit and flush its output.
const SOON: Duration = Duration::from_secs(30);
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

/// A running consumer process.
pub struct Member {
    process: ChildProcess,
}

impl Launch {
    pub fn start(&self) -> Result<Member> {
        let mut command = Command::new(std::env::current_exe()?);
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
        Ok(Member { process: ChildProcess::spawn(command) })
    }
}

impl From<ChildProcess> for Member {
    fn from(process: ChildProcess) -> Self {
        Self { process }
    }
}

impl Member {
    /// Waits until it has been crediting deposits for [`WARM_UP`].
    pub async fn warm_up(&self, books: &mut Books) -> Result<()> {
        let (before, started) = (books.credited().await?, Instant::now());
        while books.credited().await? == before {
            ensure!(started.elapsed() < SOON, "no deposit was credited within {SOON:?}; {}", self.said());
            sleep(POLL_INTERVAL).await;
        }
        sleep(WARM_UP).await;
        Ok(())
    }

    /// Returns its peak resident memory in MiB. Fails if it has exited.
    pub fn peak_mb(&self) -> Result<f64> {
        let status = std::fs::read_to_string(format!("/proc/{}/status", self.process.id()))?;
        let peak = status.lines().find_map(|line| line.strip_prefix("VmHWM:")?.split_whitespace().next());
        let kibibytes: f64 =
            peak.with_context(|| format!("the consumer exited; {}", self.said()))?.parse()?;
        Ok(kibibytes / 1024.0)
    }

    /// Whether it has finished a message.
    pub fn has_worked(&self) -> bool {
        self.process.output().lines().any(|line| line == WORKING)
    }

    /// What it has printed.
    pub fn said(&self) -> String {
        format!("output:\n{}", self.process.output())
    }

    /// Returns how often its client exceeded `max.poll.interval.ms`.
    pub fn evictions(&self) -> u64 {
        self.process.output().lines().filter(|line| line.contains(EVICTED)).count() as u64
    }

    /// Sends SIGKILL and waits for the exit. Fails if the process had already exited.
    pub async fn kill(mut self) -> Result<()> {
        self.process.signal(Signal::Kill);
        let status = self.process.wait(SOON).await;
        ensure!(
            status.signal() == Some(libc::SIGKILL),
            "the consumer exited before the kill ({status}):\n{}",
            self.process.output()
        );
        Ok(())
    }

    /// Terminates the process and waits for its exit.
    pub async fn stop(mut self) {
        self.process.signal(Signal::Terminate);
        self.process.wait(SOON).await;
    }

    /// Waits until it has finished a message.
    pub async fn working(&self, within: Duration) -> Result<()> {
        let deadline = Instant::now() + within;
        while !self.has_worked() {
            ensure!(Instant::now() < deadline, "no message within {within:?}; {}", self.said());
            sleep(POLL_INTERVAL).await;
        }
        Ok(())
    }

    /// Waits until it has finished all its messages, and returns its measurements.
    pub async fn finished(&self, within: Duration) -> Result<Reading> {
        let started = Instant::now();
        while started.elapsed() < within {
            let output = self.process.output();
            if let Some(reading) = output.lines().find_map(|line| line.strip_prefix(FINISHED)) {
                return serde_json::from_str(reading).context("failed to parse the consumer's measurements");
            }
            sleep(POLL_INTERVAL).await;
        }
        bail!("not finished within {within:?}; output:\n{}", self.process.output())
    }
}
