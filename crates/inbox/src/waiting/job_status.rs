//! What an application learns about a job.

use serde::Serialize;

use super::job_state::JobState;

/// A job's state, and what its attempts have left.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[non_exhaustive]
pub struct JobStatus {
    /// How far it has come.
    pub state: JobState,
    /// Its failed attempts. The inbox does not record them, so this is 0 once it has applied.
    pub attempts: u32,
    /// The error of its last failed attempt. An applied or postponed job may have lost it.
    pub last_error: Option<String>,
    /// Whether it may have taken effect without having applied: an external call is running, was confirmed or has an
    /// unknown outcome, or the handler ended its own transaction.
    pub may_have_acted: bool,
    /// The id of the job that `on_dead` submitted for it. It stays set if an operator replays the job.
    pub failure_job: Option<String>,
}
