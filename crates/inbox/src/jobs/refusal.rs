//! The answer to a submission that neither creates a job nor repeats one.

/// The start of every refusal's text.
const PREFIX: &str = "a job was not submitted, because the job with its id ";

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
#[error("{0}")]
pub struct ResubmissionRefused(String);

impl ResubmissionRefused {
    /// Returns the refusal, if that is the cause of `error`.
    #[must_use]
    pub fn of(error: &sqlx::Error) -> Option<Self> {
        let sqlx::Error::InvalidArgument(text) = error else { return None };
        text.starts_with(PREFIX).then(|| Self(text.clone()))
    }

    fn because(state: &str) -> Self {
        Self(format!("{PREFIX}{state}"))
    }

    pub(super) fn reused() -> Self {
        Self::because("has another payload, job key or headers; use a new id")
    }

    pub(super) fn ended(row: i64) -> Self {
        Self::because(&format!(
            "has failed or was cancelled (row {row}); use a new id, or run that again with `retry_job` (`handstamp dlq replay` without `key = job_id`)"
        ))
    }

    pub(super) fn decided(row: i64) -> Self {
        Self::because(&format!(
            "may have taken effect, has a failure job, or was stopped; see `handstamp dlq show {row}`, or use a new id"
        ))
    }

    /// Every variant that can hold a typed cause puts a text of its own first, which would be false here.
    pub(super) fn into_error(self) -> sqlx::Error {
        sqlx::Error::InvalidArgument(self.0)
    }
}
