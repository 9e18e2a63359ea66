//! The answer to submitting a job that only an operator may run again.

/// Who submits jobs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Submitter {
    /// Code with an `Outbox`, which can handle a refusal.
    Application,
    /// A handler. It may already have made its external call, so another job's state must not fail it.
    Handler,
    /// A timer that fires. The code that set it has long returned.
    Timer,
}

/// `Outbox` did not submit a job again, because its earlier run may have taken effect, an operator stopped it, or
/// its failure job was submitted.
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
#[error(
    "a job was not submitted again, because its earlier run may have taken effect or an operator stopped it; see \
     `handstamp dlq show {row_id}`, then replay or drop it. If its failure job was submitted, use a new id"
)]
pub struct ResubmissionRefused {
    row_id: String,
}

impl ResubmissionRefused {
    /// Returns the refusal, if that is the cause of `error`.
    #[must_use]
    pub fn of(error: &sqlx::Error) -> Option<&Self> {
        if let sqlx::Error::Encode(cause) = error { cause.downcast_ref() } else { None }
    }
}

impl Submitter {
    /// Reports the rows that a submission left alone.
    pub(super) fn report_refusals(self, row_ids: Vec<String>) -> sqlx::Result<()> {
        for refusal in row_ids.into_iter().rev().map(|row_id| ResubmissionRefused { row_id }) {
            match self {
                Self::Application => return Err(sqlx::Error::Encode(refusal.into())),
                Self::Handler | Self::Timer => tracing::warn!(letter = %refusal.row_id, "{refusal}"),
            }
        }
        Ok(())
    }
}
