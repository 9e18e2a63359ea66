//! The states of a row of `dead_letters`. The architecture page has the table of transitions.

/// The state of a waiting message. Each open state names what ends it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WaitingState {
    /// It has attempts left, and runs once it is due and the first of its order key.
    Queued,
    /// A worker has it, until it records an outcome or its lease expires.
    Leased,
    /// It is queued when the row before it closes.
    Blocked,
    /// It is queued when the previous version is applied or dropped.
    Early,
    /// It has failed, and runs on its schedule.
    Retrying,
    /// It has failed, and runs once because a replay was requested.
    Replaying,
    /// An operator stopped it, and must replay or drop it.
    Stopped,
    /// It has failed, and an operator must replay or drop it.
    Dead,
    Closed,
}

/// The columns that imply a [`WaitingState`].
#[derive(Clone, Copy, Debug)]
#[expect(clippy::struct_excessive_bools, reason = "each stands for a column")]
pub struct WaitingColumns<'a> {
    pub reason: &'a str,
    pub is_closed: bool,
    pub is_scheduled: bool,
    pub is_due: bool,
    pub is_taken: bool,
    pub has_retry_schedule: bool,
    pub is_stopped: bool,
}

impl WaitingState {
    #[must_use]
    pub fn of(row: WaitingColumns<'_>) -> Self {
        match (row.is_scheduled, row.reason) {
            _ if row.is_closed => Self::Closed,
            (true, _) if row.is_taken && !row.is_due => Self::Leased,
            (true, "stored" | "blocked" | "early") => Self::Queued,
            (true, _) if row.has_retry_schedule => Self::Retrying,
            (true, _) => Self::Replaying,
            (false, _) if row.is_stopped => Self::Stopped,
            (false, "blocked") => Self::Blocked,
            (false, "early") => Self::Early,
            (false, _) => Self::Dead,
        }
    }

    #[must_use]
    pub fn needs_operator(self) -> bool {
        matches!(self, Self::Stopped | Self::Dead)
    }
}
