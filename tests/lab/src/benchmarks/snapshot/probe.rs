//! Samples one database's CPU time and page reads, and its variant's progress.

use std::collections::HashMap;
use std::time::Duration;

use anyhow::Result;
use futures_util::future::join_all;
use handstamp_tests::TestTopic;
use indicatif::ProgressBar;
use sqlx::PgConnection;
use tokio::time::{Instant, sleep_until};

use super::WINDOWS;
use crate::benchmarks::consumers::Meter;
use crate::benchmarks::feed::PARTITIONS;

/// The `application_name` of the feeder and the probe, whose CPU time does not count.
pub const UNMETERED: &str = "lab-unmetered";
/// A backend that exits keeps its last reading, so at most this much of its time is missed.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// Includes autovacuum and parallel workers.
const BACKENDS: &str = "SELECT pid, backend_start::text FROM pg_stat_activity
                        WHERE datname = current_database() AND application_name <> $1";
const PAGES: &str = "SELECT blks_hit + blks_read FROM pg_stat_database WHERE datname = current_database()";

/// Running totals.
pub struct Sample {
    pub at: Instant,
    pub messages: u64,
    /// `None` if PostgreSQL runs on another machine or in a container.
    pub cpu_ms: Option<u64>,
    pub pages: u64,
}

pub struct Probe {
    connection: PgConnection,
    /// The topic that the variant relays to. Other variants write effects.
    pub destination: Option<TestTopic>,
    /// The last reading of every backend seen so far, by process id and start time.
    cpu_ms: HashMap<(i32, Option<String>), u64>,
}

impl Probe {
    pub fn new(connection: PgConnection, destination: Option<TestTopic>) -> Self {
        Self { connection, destination, cpu_ms: HashMap::new() }
    }

    /// Takes a sample now and at the end of each window.
    pub async fn run(&mut self, duration: Duration, line: &ProgressBar) -> Result<Vec<Sample>> {
        let (started, mut samples) = (Instant::now(), Vec::new());
        for window in 0..=WINDOWS {
            let end = started + duration * window / WINDOWS;
            while Instant::now() < end {
                self.read_backends().await?;
                line.set_position(started.elapsed().as_secs());
                sleep_until(end.min(Instant::now() + POLL_INTERVAL)).await;
            }
            self.read_backends().await?;
            let cpu_ms = (!self.cpu_ms.is_empty()).then(|| self.cpu_ms.values().sum::<u64>());
            let (at, pages) = (Instant::now(), self.number(PAGES).await?);
            samples.push(Sample { at, messages: self.processed().await?, cpu_ms, pages });
        }
        Ok(samples)
    }

    /// Counts the messages that were applied or sent.
    pub async fn processed(&mut self) -> Result<u64> {
        if let Some(topic) = &self.destination {
            let ends = join_all((0..PARTITIONS).map(|partition| topic.end_offset(partition))).await;
            return Ok(ends.iter().sum::<i64>().unsigned_abs());
        }
        self.number("SELECT count(*) FROM effects").await
    }

    async fn read_backends(&mut self) -> Result<()> {
        let backends: Vec<(i32, Option<String>)> =
            sqlx::query_as(BACKENDS).bind(UNMETERED).fetch_all(&mut self.connection).await?;
        for backend in backends {
            if let Some(used) = Meter::backend_ms(backend.0) {
                self.cpu_ms.insert(backend, used);
            }
        }
        Ok(())
    }

    async fn number(&mut self, query: &'static str) -> Result<u64> {
        let number: i64 = sqlx::query_scalar(query).fetch_one(&mut self.connection).await?;
        Ok(number.unsigned_abs())
    }
}
