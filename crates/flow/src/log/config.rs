use crate::Millis;

/// The scheduler's limits and intervals.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Config {
    /// The maximum number of concurrent batches, which is the number of available connections. At least 1.
    pub max_running: usize,
    /// The number of buffered records at which a partition is paused.
    pub records_high: usize,
    /// The number of buffered records at which a partition resumes. They must last until more arrive, because the
    /// client first waits for any fetch in flight for other partitions.
    pub records_low: usize,
    /// The total of buffered bytes at which every partition with buffered records is paused.
    pub bytes_high: usize,
    /// The total of buffered bytes at which partitions resume. A partition with an empty buffer may always fetch, so a
    /// stuck partition cannot starve the others.
    pub bytes_low: usize,
    /// The maximum size of a batch in bytes. A larger record runs alone.
    pub batch_bytes: usize,
    /// The shortest time between two commits, and between two saves.
    pub commit_interval: Millis,
    /// How often unchanged offsets are recommitted, in case another group member has moved them back.
    pub recommit_interval: Millis,
    /// How often an idle lane's progress row is verified, to detect a database restore while nothing is written.
    pub confirm_interval: Millis,
    /// The seed for retry jitter.
    pub seed: u64,
    /// The Unix time at zero on the scheduler's clock. Processes use it to change their batch mode together.
    pub unix_time: Millis,
}

impl Default for Config {
    fn default() -> Self {
        Self {
            max_running: 8,
            records_high: 10_000,
            records_low: 5_000,
            bytes_high: 32 << 20,
            bytes_low: 24 << 20,
            batch_bytes: 4 << 20,
            commit_interval: Millis(100),
            recommit_interval: Millis(5_000),
            confirm_interval: Millis(10_000),
            seed: 0,
            unix_time: Millis(0),
        }
    }
}

impl Config {
    /// Raises the buffer limits, so that one batch of `max_batch` records can be fetched while another runs.
    #[must_use]
    pub fn with_batches_of(self, max_batch: usize) -> Self {
        let high = self.records_high.max(max_batch.saturating_mul(2));
        Self { records_high: high, records_low: self.records_low.max(high / 2), ..self }
    }
}
