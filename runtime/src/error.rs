use std::fmt;

use handstamp_core::escape::Escaped;
use handstamp_core::message::Position;
use handstamp_inbox::failure::{BoxError, Failure, FailureKind, report};

/// Why a worker did not start, or stopped.
#[derive(thiserror::Error)]
#[non_exhaustive]
pub enum WorkerError {
    /// The configuration is invalid. The message says what to change.
    #[error("{0}")]
    Configuration(String),
    /// The database was unreachable or not ready at startup.
    #[error("the database is not ready: {0}")]
    Database(#[source] BoxError),
    /// Kafka was unreachable or not ready at startup.
    #[error("Kafka is not ready: {0}")]
    Kafka(String),
    /// A handler ended its own inbox transaction. The worker parked its messages with the reason
    /// `transaction_ended_by_handler` and stopped reading.
    #[error(
        "consumer `{consumer}` stopped: its handler `{handler}` ended the inbox transaction ({}). Remove \
         COMMIT and ROLLBACK from it, check its writes for the dead letters with reason \
         transaction_ended_by_handler, then restart",
        Escaped(error)
    )]
    TransactionEnded {
        /// The consumer.
        consumer: String,
        /// The path of the handler.
        handler: String,
        /// A description of what the worker detected.
        error: String,
    },
    /// A message failed permanently in a handler with `on_failure = stop`. Nothing was written and its offset was not
    /// committed, so the worker resumes with this message after a restart.
    #[error(
        "consumer `{consumer}` stopped at {position}: {}. Nothing was committed for this message: fix the \
         handler and restart, or set `on_failure = park`",
        Escaped(error)
    )]
    GivenUp {
        /// The consumer.
        consumer: String,
        /// The message's position.
        position: Position,
        /// The cause.
        error: String,
    },
    /// An internal task or thread ended unexpectedly. Nothing is lost: uncommitted messages are redelivered.
    #[error(
        "internal error in handstamp: {0}. No messages are lost; restart the worker, and please report this bug"
    )]
    Internal(String),
    /// A queue's broker was unreachable at startup.
    #[error("{0}")]
    Source(String),
    /// A message from a queue failed permanently in a handler with `on_failure = stop`. It was not acknowledged.
    #[error(
        "consumer `{consumer}` stopped at a message from {queue}: {}. The message stays in the queue: fix the handler and \
         restart, or set `on_failure = park`",
        Escaped(error)
    )]
    MessageFailed {
        /// The consumer.
        consumer: String,
        /// The source's name.
        queue: String,
        /// The cause.
        error: String,
    },
    /// The server passed to `run_with` failed or panicked.
    #[error("the server failed: {}", report(&**.0))]
    Server(#[source] BoxError),
}

/// Prints the message, because a `main` that returns an error shows its `Debug` form.
impl fmt::Debug for WorkerError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

impl WorkerError {
    /// Converts a failure at startup.
    pub(crate) fn startup(failure: Failure) -> Self {
        match failure.kind() {
            FailureKind::Configuration => Self::Configuration(failure.to_string()),
            _ => Self::Database(failure.into()),
        }
    }

    /// Flattens the result of a spawned task.
    pub(crate) fn joined<T>(result: Result<Result<T, Self>, tokio::task::JoinError>) -> Result<T, Self> {
        result.unwrap_or_else(|panic| Err(Self::Internal(panic.to_string())))
    }
}
