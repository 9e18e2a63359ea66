//! The answer to a submission that neither creates a job nor repeats one.

/// Who submits jobs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Submitter {
    /// Code with an `Outbox`.
    Application,
    /// A handler with an `Inbox`.
    Handler,
    /// A handler with `Effects`. It has returned, and may have made its external call.
    Recorded,
    /// A timer that fires. The code that set it has long returned.
    Timer,
}

impl Submitter {
    /// Returns whether it can handle a refusal. Otherwise its job is parked as a collision.
    pub(super) fn is_waiting(self) -> bool {
        matches!(self, Self::Application | Self::Handler)
    }
}

/// A job was not submitted, because another has its id. That one has other contents, has failed, or was cancelled.
///
/// The transaction stays usable, and has the other jobs of a `submit_all`.
///
/// ```no_run
/// use handstamp::{Job, Outbox, ResubmissionRefused};
///
/// async fn welcome(outbox: &Outbox, conn: &mut sqlx::PgConnection) -> sqlx::Result<()> {
///     match outbox.submit(conn, Job::untyped("welcome", &7).id("welcome-7")).await {
///         Err(error) if ResubmissionRefused::of(&error).is_some() => Ok(()),
///         submitted => submitted.map(drop),
///     }
/// }
/// ```
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("a job was not submitted, because the job with its id {0}")]
pub struct ResubmissionRefused(String);

impl ResubmissionRefused {
    /// Returns the refusal, if that is the cause of `error`.
    #[must_use]
    pub fn of(error: &sqlx::Error) -> Option<&Self> {
        if let sqlx::Error::Encode(cause) = error { cause.downcast_ref() } else { None }
    }

    pub(super) fn reused() -> Self {
        Self("has another payload, job key or headers; use a new id".to_owned())
    }

    pub(super) fn ended(row: i64) -> Self {
        Self(format!(
            "has failed or was cancelled (row {row}); use a new id, or run that again with `retry_job` (`handstamp dlq replay` without `key = job_id`)"
        ))
    }

    pub(super) fn decided(row: i64) -> Self {
        Self(format!(
            "may have taken effect, has a failure job, or was stopped; see `handstamp dlq show {row}`, or use a new id"
        ))
    }

    pub(super) fn into_error(self) -> sqlx::Error {
        sqlx::Error::Encode(self.into())
    }
}
