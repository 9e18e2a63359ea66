use std::ops::Deref;

use crate::waiting::WaitingRow;

/// A row that the application submitted as a job, even if it has failed since.
#[derive(Clone, Debug)]
pub struct JobRow(WaitingRow);

impl JobRow {
    pub fn of(row: WaitingRow) -> Option<Self> {
        row.began_as_job().then_some(Self(row))
    }

    /// Returns whether cancelling is the way to end it. Otherwise it has ended, or has failed and is dropped as a dead letter.
    pub fn can_cancel(&self) -> bool {
        self.closed_at.is_none() && (self.is_job() || !self.needs_operator())
    }
}

impl Deref for JobRow {
    type Target = WaitingRow;

    fn deref(&self) -> &WaitingRow {
        &self.0
    }
}
