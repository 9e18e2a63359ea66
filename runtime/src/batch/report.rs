//! Reports a batch's result to the log, the metrics and the observers, for Kafka and for queues.

use std::sync::Arc;

use crate::notice::{Notice, Observers};
#[cfg(feature = "kafka")]
use handstamp_core::message::Position;
use handstamp_inbox::apply::{BatchDone, BatchFailure, Disposition};
use handstamp_inbox::failure::Failure;
use handstamp_ops::report::{BatchInfo, BatchReporter};

/// Identifies a message in a notice.
pub(crate) enum MessageOrigin {
    #[cfg(feature = "kafka")]
    Log(Position),
    Queue {
        source: Arc<str>,
        id: Option<String>,
    },
}

/// Reports a batch and notifies the observers. Returns its failure, if that counts as one. `origin` identifies the message
/// at an index.
pub(crate) fn report<'a>(
    reporter: &BatchReporter,
    observers: &Observers,
    batch: BatchInfo<'_>,
    result: &'a Result<BatchDone, BatchFailure>,
    origin: impl Fn(usize) -> MessageOrigin,
) -> Option<&'a BatchFailure> {
    let counts = reporter.batch_ended(batch, result);
    if let Ok(done) = result {
        for (index, &disposition) in done.dispositions.iter().enumerate() {
            observers.notify(&origin(index).done(reporter.consumer(), disposition));
        }
    }
    let failed = result.as_ref().err().filter(|_| counts)?;
    observers.notify(&origin(failed.at).failed(reporter.consumer(), batch.attempt, &failed.failure));
    Some(failed)
}

impl MessageOrigin {
    fn done(self, consumer: &'static str, disposition: Disposition) -> Notice {
        match self {
            #[cfg(feature = "kafka")]
            Self::Log(position) => Notice::Done { consumer, position, disposition },
            Self::Queue { source, id } => Notice::QueueDone { consumer, source, id, disposition },
        }
    }

    fn failed(self, consumer: &'static str, attempt: u32, failure: &Failure) -> Notice {
        let (kind, error) = (failure.kind(), failure.to_string());
        match self {
            #[cfg(feature = "kafka")]
            Self::Log(position) => Notice::Failed { consumer, position, kind, error, attempt },
            Self::Queue { source, id } => Notice::QueueFailed { consumer, source, id, kind, error, attempt },
        }
    }
}
