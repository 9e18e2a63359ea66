use std::fmt;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use handstamp_core::message::Position;
use handstamp_inbox::apply::Disposition;
use handstamp_inbox::failure::FailureKind;
use handstamp_ops::tasks::sweeper::SweepEvent;

/// A worker event, reported to [`WorkerBuilder::observe`](crate::WorkerBuilder::observe).
///
/// The observer runs on the worker's own task, so a slow observer blocks the whole group.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub enum Notice {
    /// A message was processed durably and will not be handled again.
    #[non_exhaustive]
    Done {
        /// The consumer.
        consumer: &'static str,
        /// The message's position.
        position: Position,
        /// The message's outcome.
        disposition: Disposition,
    },
    /// An attempt to process a message failed. The worker normally rolls it back, then retries or parks the message.
    #[non_exhaustive]
    Failed {
        /// The consumer.
        consumer: &'static str,
        /// The message's position.
        position: Position,
        /// The kind of failure, which decides what happens next.
        kind: FailureKind,
        /// The cause.
        error: String,
        /// The number of attempts, including this one.
        attempt: u32,
    },
    /// The worker processed a message from the database.
    ///
    /// This covers dead letters that an operator replayed or whose events were republished and applied, messages that
    /// arrived early in a `sequence`, and stored messages (`mode = stored`) and jobs.
    #[non_exhaustive]
    Replayed {
        /// The consumer.
        consumer: &'static str,
        /// The id of the dead letter or stored message.
        letter: i64,
        /// Why the dead letter stays open, or `None` if it was closed because its message has been applied.
        error: Option<String>,
    },
    /// The worker started reading a partition.
    #[non_exhaustive]
    PartitionStarted {
        /// The group.
        group: Arc<str>,
        /// Where reading starts.
        position: Position,
    },
    /// The worker halted an assigned partition, which needs an operator's intervention.
    #[non_exhaustive]
    PartitionRefused {
        /// The group.
        group: Arc<str>,
        /// The topic.
        topic: Arc<str>,
        /// The partition.
        partition: i32,
        /// The cause and how to fix it.
        reason: String,
    },
    /// A partition was revoked or lost.
    #[non_exhaustive]
    PartitionEnded {
        /// The group.
        group: Arc<str>,
        /// The topic.
        topic: Arc<str>,
        /// The partition.
        partition: i32,
    },
    /// An offset commit to Kafka succeeded or failed. A failure is harmless, because the next commit replaces it.
    #[non_exhaustive]
    OffsetsCommitted {
        /// The group.
        group: Arc<str>,
        /// The offsets to read next.
        offsets: Vec<Position>,
        /// Why the commit failed; `None` if it did not.
        error: Option<String>,
    },
    /// A sweep finished pruning a consumer's expired keys.
    #[non_exhaustive]
    Swept {
        /// The consumer.
        consumer: &'static str,
        /// The number of keys pruned.
        deleted: u64,
        /// The duration of the sweep, including pauses.
        took: Duration,
        /// The minimum time for which keys are retained.
        window: Duration,
        /// The retention cutoff: keys stored before it may be pruned. It lies one `window` before the time up to which
        /// every partition has been read. `None` if a partition has never caught up.
        horizon: Option<SystemTime>,
        /// Keys stored before this time have been pruned, by this sweep or an earlier one. `None` if none have.
        forgotten_before: Option<SystemTime>,
        /// When the oldest remaining key was stored.
        oldest: Option<SystemTime>,
        /// When the previous sweep's oldest key was stored, if that key disappeared before it expired. This means that
        /// something other than handstamp deletes keys.
        vanished: Option<SystemTime>,
        /// The partition that is furthest behind in time, and therefore determines the cutoff. A queue appears as
        /// partition -1 of its name.
        held_back_by: Option<(Arc<str>, i32)>,
        /// The number of partitions that have not caught up for longer than `window`.
        stuck: usize,
    },
    /// A sweep failed and will be retried.
    #[non_exhaustive]
    SweepFailed {
        /// The consumer.
        consumer: &'static str,
        /// The cause.
        error: String,
        /// The number of consecutive failures.
        failures: u32,
    },
    /// The worker is recreating its Kafka client after a fatal error or a stall.
    #[non_exhaustive]
    ClientRebuilt {
        /// The group.
        group: Arc<str>,
        /// The cause.
        error: String,
    },
    /// A message from a queue was processed durably. The worker acknowledges it next.
    #[non_exhaustive]
    QueueDone {
        /// The consumer.
        consumer: &'static str,
        /// The source's name.
        source: Arc<str>,
        /// The id that the broker gave the message, if any.
        id: Option<String>,
        /// The message's outcome.
        disposition: Disposition,
    },
    /// An attempt to process a message from a queue failed.
    #[non_exhaustive]
    QueueFailed {
        /// The consumer.
        consumer: &'static str,
        /// The source's name.
        source: Arc<str>,
        /// The id that the broker gave the message, if any.
        id: Option<String>,
        /// The kind of failure, which decides what happens next.
        kind: FailureKind,
        /// The cause.
        error: String,
        /// The number of attempts, including this one.
        attempt: u32,
    },
}

impl Notice {
    pub(crate) fn of_sweep(consumer: &'static str, event: SweepEvent<'_>) -> Self {
        match event {
            SweepEvent::Failed { error, failures } => Self::SweepFailed { consumer, error, failures },
            SweepEvent::Finished { report, took } => Self::Swept {
                consumer,
                deleted: report.deleted,
                took,
                window: report.window.span(),
                horizon: report.horizon.is_open().then(|| report.horizon.processed_at().into()),
                forgotten_before: report.forgotten_before.map(Into::into),
                oldest: report.oldest.map(Into::into),
                vanished: report.vanished.map(Into::into),
                held_back_by: report
                    .horizon
                    .slowest()
                    .map(|slowest| (slowest.topic.as_str().into(), slowest.partition)),
                stuck: report.horizon.stuck().len(),
            },
        }
    }
}

/// The application's observers.
#[derive(Clone)]
pub(crate) struct Observers {
    callbacks: Arc<[Observer]>,
}

pub(crate) type Observer = Box<dyn Fn(&Notice) + Send + Sync>;

impl Observers {
    pub(crate) fn new(observers: Vec<Observer>) -> Self {
        Self { callbacks: observers.into() }
    }

    pub(crate) fn notify(&self, notice: &Notice) {
        for observer in self.callbacks.iter() {
            observer(notice);
        }
    }
}

impl fmt::Debug for Observers {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Observers({})", self.callbacks.len())
    }
}
