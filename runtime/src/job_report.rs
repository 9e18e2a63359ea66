//! Reports a job's result to the log, the metrics and the observers, for Kafka and for queues.

use std::sync::Arc;

use crate::notice::{Notice, Observers};
#[cfg(feature = "kafka")]
use handstamp_core::message::Position;
use handstamp_inbox::apply::{Disposition, JobDone, JobFailure};
use handstamp_inbox::failure::Failure;
use handstamp_ops::job_log::{JobInfo, JobLog};

/// Identifies a message in a notice.
pub(crate) enum MessageOrigin {
    #[cfg(feature = "kafka")]
    Log(Position),
    Queue {
        source: Arc<str>,
        id: Option<String>,
    },
}

/// A job's result that has been logged and counted. The observers come separately, so that they run without a lock on
/// the log.
#[derive(Clone, Copy)]
#[must_use]
pub(crate) enum LoggedJob<'a> {
    Done(&'a JobDone),
    Failed(&'a JobFailure),
    /// The failure does not count, because the messages run again in another form.
    Rerun(&'a JobFailure),
}

impl<'a> LoggedJob<'a> {
    pub(crate) fn log(log: &mut JobLog, job: JobInfo<'_>, result: &'a Result<JobDone, JobFailure>) -> Self {
        match result {
            Ok(done) => {
                log.done(job, done);
                Self::Done(done)
            }
            Err(failed) if log.failed(job, failed) => Self::Failed(failed),
            Err(failed) => Self::Rerun(failed),
        }
    }

    /// Notifies the observers, or calls `left_state` if the handler left state in a batch's transaction. `origin`
    /// identifies the message at an index.
    pub(crate) fn notify(
        self,
        observers: &Observers,
        job: JobInfo<'_>,
        origin: impl Fn(usize) -> MessageOrigin,
        left_state: impl FnOnce(&str),
    ) {
        match self {
            Self::Done(done) => {
                for (index, &disposition) in done.dispositions.iter().enumerate() {
                    observers.notify(&origin(index).done(job.consumer, disposition));
                }
            }
            Self::Failed(failed) => observers.notify(&origin(failed.at).failed(job, &failed.failure)),
            Self::Rerun(failed) => {
                if let Some(state) = failed.sharing.left_state {
                    left_state(state);
                }
            }
        }
    }
}

impl MessageOrigin {
    fn done(self, consumer: &'static str, disposition: Disposition) -> Notice {
        match self {
            #[cfg(feature = "kafka")]
            Self::Log(position) => Notice::Done { consumer, position, disposition },
            Self::Queue { source, id } => Notice::QueueDone { consumer, source, id, disposition },
        }
    }

    fn failed(self, JobInfo { consumer, attempt, .. }: JobInfo<'_>, failure: &Failure) -> Notice {
        let (kind, error) = (failure.kind(), failure.to_string());
        match self {
            #[cfg(feature = "kafka")]
            Self::Log(position) => Notice::Failed { consumer, position, kind, error, attempt },
            Self::Queue { source, id } => Notice::QueueFailed { consumer, source, id, kind, error, attempt },
        }
    }
}
