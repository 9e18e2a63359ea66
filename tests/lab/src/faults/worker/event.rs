use serde::{Deserialize, Serialize};

/// An event that a worker process reports on standard output, as one line of JSON.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum WorkerEvent {
    /// A partition is being read.
    Started { partition: i32, offset: i64 },
    /// A partition was revoked or lost.
    Ended { partition: i32 },
    /// A record is processed.
    Done { partition: i32, offset: i64, ending: RecordOutcome },
    /// An attempt to process a record failed.
    Failed { partition: i32, offset: i64, attempt: u32, kind: String, error: String },
    /// A handler got a serialization failure, which the worker retries without a notice.
    Retried { error: String },
    /// A partition was halted.
    Refused { partition: i32, reason: String },
    /// The Kafka client is recreated.
    Rebuilt { error: String },
    /// A trigger fired.
    Reached { point: String },
    /// The current answer of `/readyz`, with the partitions that it lists.
    Health { ready: bool, partitions: Vec<i32> },
    /// The worker has a warning for which the soak test gives no cause.
    FalseAlarm { warning: String },
}

/// A record's outcome.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum RecordOutcome {
    /// The handler ran.
    Applied,
    /// It was processed before, so the handler was not called.
    Known,
    /// A dead letter was written, or it was stored for later.
    Parked,
    /// It has no payload.
    Skipped,
}

impl WorkerEvent {
    /// Prints the event in one write, so that a later kill cannot lose it.
    pub fn print(&self) {
        println!("{}", serde_json::to_string(self).expect("numbers and strings"));
    }
}
