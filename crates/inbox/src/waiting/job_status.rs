//! What an application learns about a job.

use serde::Serialize;

/// How far a job has come. It serializes as its name in lower case.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize)]
#[serde(rename_all = "lowercase")]
#[non_exhaustive]
pub enum JobState {
    /// It waits for a worker, for its time, or for an earlier job with its key.
    Waiting,
    /// A worker has leased it. After a crash, the state remains until the lease expires.
    Running,
    /// An attempt failed, and another is scheduled.
    Retrying,
    /// An operator stopped its retries, and must replay or drop it.
    Stopped,
    /// It was rejected, or has no retry left.
    Failed,
    /// The application or an operator cancelled it, or an operator dropped it.
    Cancelled,
    /// Its handler's transaction has committed.
    Applied,
}

impl JobState {
    /// Of a job's copies, the one whose state comes first here speaks for the job.
    pub(super) const PRECEDENCE: [Self; 7] = [
        Self::Running,
        Self::Retrying,
        Self::Stopped,
        Self::Failed,
        Self::Waiting,
        Self::Applied,
        Self::Cancelled,
    ];

    /// Returns its name in lower case, as in the view `unfinished_jobs`.
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Waiting => "waiting",
            Self::Running => "running",
            Self::Retrying => "retrying",
            Self::Stopped => "stopped",
            Self::Failed => "failed",
            Self::Cancelled => "cancelled",
            Self::Applied => "applied",
        }
    }
}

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
