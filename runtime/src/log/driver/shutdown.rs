//! How far the driver has come in stopping, and why it stops.

use std::time::Duration;

use tokio::time::Instant;

use crate::error::WorkerError;

#[derive(Default)]
pub(super) struct Shutdown {
    has_begun: bool,
    /// When the running handlers are cancelled, unless that has happened.
    deadline: Option<Instant>,
    is_finished: bool,
    error: Option<WorkerError>,
}

impl Shutdown {
    pub(super) fn begin(&mut self, drain_limit: Duration) {
        self.has_begun = true;
        self.deadline = Some(Instant::now() + drain_limit);
    }

    pub(super) fn has_begun(&self) -> bool {
        self.has_begun
    }

    pub(super) fn deadline(&self) -> Option<Instant> {
        self.deadline
    }

    pub(super) fn clear_deadline(&mut self) {
        self.deadline = None;
    }

    pub(super) fn finish(&mut self) {
        self.is_finished = true;
    }

    pub(super) fn is_finished(&self) -> bool {
        self.is_finished
    }

    /// Records the error that the driver returns. The first one wins.
    pub(super) fn fail(&mut self, error: WorkerError) {
        self.error.get_or_insert(error);
    }

    pub(super) fn error(&self) -> Option<&WorkerError> {
        self.error.as_ref()
    }

    pub(super) fn into_result(self) -> Result<(), WorkerError> {
        self.error.map_or(Ok(()), Err)
    }
}
