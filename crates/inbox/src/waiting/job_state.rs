//! The one definition of which rows are jobs, and of a job's state.
//!
//! The API, the CLI, the console and `stats` all read these fragments. The view `unfinished_jobs` is in a migration, so it has
//! a copy. `tests/suites/cli/job_states.rs` compares every reader.

use serde::Serialize;

/// Whether the row `d` was submitted as a job, even if it has since been parked or erased. No column says so, but only a job is
/// stored without a broker, and has the header `event_id`.
pub(crate) const IS_JOB: (&str, &str) = (
    "is_job",
    "(d.source = 'apply' AND (d.reason = 'stored' OR d.was_stored)
      AND ({position d.headers, {bytes 000000086576656e745f6964}} > 0 OR d.erased_at IS NOT NULL))",
);

/// Whether a job's second header is `period_due`, where its schedule puts it. The index `dead_letters_series` and the routine
/// `withdraw_timer_jobs` have copies.
pub(crate) const IS_PERIOD: (&str, &str) =
    ("is_period", "substr(headers, 53, 14) = {bytes 0000000a706572696f645f647565}");

/// The name of the [`JobState`] of the row `d`. An applied job has a row only if it was once parked.
///
/// An application may replace a `failed` job, so one that a deploy can release is `retrying` for `MAX_RELEASE_AGE`.
pub(crate) const ROW_STATE: (&str, &str) = (
    "row_state",
    "CASE WHEN d.outcome = 'dropped' THEN 'cancelled' WHEN d.closed_at IS NOT NULL THEN 'applied'
          WHEN d.taken > 0 AND d.replay_at > {statement_time} THEN 'running'
          WHEN {is_stopped} THEN 'stopped'
          WHEN d.failed_build IS NOT NULL AND d.failure_job IS NULL AND d.parked_at > {now + -604800} THEN 'retrying'
          WHEN d.replay_at IS NULL AND d.reason NOT IN ('blocked', 'early') THEN 'failed'
          WHEN d.attempts + d.replays > 0 THEN 'retrying' ELSE 'waiting' END",
);

/// Whether an operator has stopped the row `d`. The text is [`STOPPED`](super::STOPPED).
pub(crate) const IS_STOPPED: (&str, &str) =
    ("is_stopped", "(d.replay_at IS NULL AND d.replay_error = 'stopped by an operator')");

/// The name of the [`JobState`] of the timer `t`.
pub(crate) const TIMER_STATE: (&str, &str) =
    ("timer_state", "CASE WHEN t.attempts > 0 THEN 'retrying' ELSE 'waiting' END");

pub(crate) const JOB_STATE: crate::db::Fragments = &[IS_JOB, ROW_STATE, IS_STOPPED, TIMER_STATE];

/// Whether the row `d` may have taken effect, and whether its failure job waits for a verdict. They need [`JOB_STATE`].
pub(crate) const DOUBT: crate::db::Fragments = &[
    (
        "is_in_doubt",
        "(d.reason IN ('unknown', 'transaction_ended_by_handler') OR d.reason <> 'collision' AND (d.consumer, d.event_key) IN (
              SELECT consumer, event_key FROM handstamp.leases WHERE open_calls > 0 OR confirmed)) IS TRUE",
    ),
    (
        "needs_verdict",
        "(d.consumer IN (SELECT consumer FROM handstamp.failure_handlers) AND d.failure_job IS NULL AND {is_job}
          AND {is_in_doubt}) IS TRUE",
    ),
];

/// How far a job has come. It serializes as its name in lower case.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize)]
#[serde(rename_all = "lowercase")]
#[non_exhaustive]
pub enum JobState {
    /// It waits for a worker, for its time, or for an earlier job with its key.
    Waiting,
    /// A worker has leased it. After a crash, the state remains until the lease expires.
    Running,
    /// An attempt failed, and another is scheduled or waits for a deploy.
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
    const PRECEDENCE: [Self; 7] = [
        Self::Running,
        Self::Retrying,
        Self::Stopped,
        Self::Failed,
        Self::Waiting,
        Self::Applied,
        Self::Cancelled,
    ];

    pub(crate) fn precedence(self) -> Option<usize> {
        Self::PRECEDENCE.iter().position(|state| *state == self)
    }

    /// Decodes the result of a fragment.
    pub(crate) fn decode(name: &str) -> sqlx::Result<Self> {
        let state = Self::PRECEDENCE.into_iter().find(|state| state.as_str() == name);
        state.ok_or_else(|| sqlx::Error::Decode(name.into()))
    }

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
