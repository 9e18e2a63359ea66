use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::meter::Used;

/// A consumer process's resource usage, from receiving its first message to finishing its last.
#[derive(Clone, Copy, Debug, Deserialize, Serialize)]
pub struct Measurements {
    /// When the first message was received, as the time since 1970.
    #[serde(default)]
    pub started_at: Duration,
    pub micros: u64,
    /// CPU time of the process.
    pub consumer_cpu_ms: u64,
    /// CPU time of all processes of PostgreSQL, where they can be seen.
    pub database_cpu_ms: Option<u64>,
    /// The process's peak memory since it started.
    pub peak_kb: u64,
}

impl Measurements {
    pub fn of(started_at: Duration, took: Duration, used: Used, peak_kb: u64) -> Self {
        Self {
            started_at,
            micros: u64::try_from(took.as_micros()).unwrap_or(u64::MAX),
            consumer_cpu_ms: used.consumer_ms,
            database_cpu_ms: used.database_ms,
            peak_kb,
        }
    }

    pub fn seconds(&self) -> f64 {
        Duration::from_micros(self.micros).as_secs_f64()
    }
}
