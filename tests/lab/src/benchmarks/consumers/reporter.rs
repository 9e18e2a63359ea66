//! Reports from a consumer process to its parent, one per line on standard output.

use std::path::PathBuf;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Mutex, OnceLock, PoisonError};
use std::time::{Duration, Instant, SystemTime};

use serde::{Deserialize, Serialize};

use super::measurements::Measurements;
use super::meter::{Meter, Used};

/// Printed once the first message is finished.
pub const WORKING: &str = "working";
/// Printed once the last is, followed by the [`Measurements`].
pub const FINISHED: &str = "finished ";
/// Marks an eviction in a consumer's output. It is librdkafka's log facility, and absent from handstamp's own message.
pub const EVICTED: &str = "MAXPOLL";

/// When a message was finished.
#[derive(Clone, Copy, Debug, Deserialize, Serialize)]
pub struct Done {
    pub partition: i32,
    pub offset: i64,
    /// Unix time in microseconds, by this machine's clock.
    pub micros: u64,
}

/// Counts what one process has finished.
pub struct Reporter {
    meter: Meter,
    until: Option<u64>,
    begun: OnceLock<(Instant, Used)>,
    finished: AtomicU64,
    times: Option<(PathBuf, Mutex<Vec<Done>>)>,
}

impl Reporter {
    pub fn new(meter: Meter, until: Option<u64>, times: Option<PathBuf>) -> Self {
        let times = times.map(|path| (path, Mutex::default()));
        Self { meter, until, begun: OnceLock::new(), finished: AtomicU64::new(0), times }
    }

    /// How many messages there are, if they are counted.
    pub fn until(&self) -> Option<u64> {
        self.until
    }

    /// The clock starts with the first call.
    pub fn begin(&self) {
        self.begun.get_or_init(|| (Instant::now(), self.meter.used()));
    }

    /// Counts a processed message.
    pub fn finish(&self, partition: i32, offset: i64) {
        if let Some((_, times)) = &self.times {
            let done = Done { partition, offset, micros: now() };
            times.lock().unwrap_or_else(PoisonError::into_inner).push(done);
        }
        let finished = self.finished.fetch_add(1, Ordering::Relaxed) + 1;
        if finished == 1 {
            println!("{WORKING}");
        }
        if self.until == Some(finished) {
            self.notify();
        }
    }

    fn notify(&self) {
        let Some((started, before)) = self.begun.get() else { return };
        let took = started.elapsed();
        let started_at = Duration::from_micros(now()).saturating_sub(took);
        let reading = Measurements::of(started_at, took, self.meter.used().since(*before), Meter::peak_kb());
        if let Err(error) = self.write_times() {
            eprintln!("the times cannot be written: {error}");
        }
        println!("{FINISHED}{}", serde_json::json!(reading));
    }

    fn write_times(&self) -> std::io::Result<()> {
        let Some((path, times)) = &self.times else { return Ok(()) };
        let times = times.lock().unwrap_or_else(PoisonError::into_inner);
        std::fs::write(path, serde_json::to_vec(&*times)?)
    }
}

/// Microseconds since 1970.
fn now() -> u64 {
    let since = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default();
    u64::try_from(since.as_micros()).unwrap_or(u64::MAX)
}
