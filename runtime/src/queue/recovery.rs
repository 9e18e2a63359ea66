//! Tracks whether the database still has everything that a queue's group has acknowledged.

use handstamp_core::source::{Backlog, Demand};
use handstamp_flow::queue::ServerRun;
use handstamp_inbox::consumers::queues::{Queue, Reported};
use handstamp_inbox::keys::ProcessedAt;

#[derive(Default)]
pub(super) struct Recovery {
    /// The run on which the source was last opened, if it has a group.
    pub(super) opened_on: Option<ServerRun>,
    /// When the worker's last report was written.
    pub(super) reported_at: Option<ProcessedAt>,
    /// Whether the database has lost that report.
    went_back: bool,
    /// Whether the database has refused a report, so that the source must be opened again.
    pub(super) is_stale: bool,
    /// The stored bookmark when the source first had to return to it. Only opening the source clears it.
    owed_from: Option<String>,
    /// Where the group stood when the source closed, until the next report.
    pub(super) closed_at: Option<Backlog>,
}

impl Recovery {
    /// Moves to a run that is known to have lost nothing. Returns the bookmark that spares the handler a reread.
    pub(super) fn follow_restart(&mut self, queue: &Queue, run: &ServerRun) -> Option<Backlog> {
        let is_restart = |earlier: &ServerRun| earlier.started_ms != run.started_ms && !run.may_lack(earlier);
        // After another worker's report, the stored bookmark may be the later one.
        if self.went_back
            || !self.opened_on.as_ref().is_some_and(is_restart)
            || self.reported_at != Some(queue.seen_at)
        {
            return None;
        }
        let backlog = self.closed_at.take()?;
        (self.opened_on, self.is_stale) = (Some(run.clone()), false);
        Some(backlog)
    }

    /// Says whether the source must return to the queue's bookmark, if it opens on this run.
    pub(super) fn demand(
        &mut self,
        demand: &mut Demand,
        queue: &Queue,
        run: &ServerRun,
        is_unreported: bool,
    ) {
        let went_back = self.went_back
            || self.reported_at.is_some_and(|at| queue.lacks_report(at))
            || self.opened_on.as_ref().is_some_and(|opened_on| run.may_lack(opened_on));
        if self.owed_from.is_none() && (went_back || is_unreported || run.may_lack(&queue.server_run)) {
            self.owed_from.clone_from(&queue.bookmark);
        }
        demand.rereads = self.owed_from.is_some();
        // Only a reader that uses this database moves the bookmark, but a closed worker's probe also writes the line's times.
        let has_peer = self
            .owed_from
            .as_deref()
            .zip(queue.bookmark.as_deref())
            .is_some_and(|(first, now)| !positions(first).eq(positions(now)));
        demand.went_back = went_back || has_peer;
    }

    pub(super) fn opened(&mut self, demand: &Demand, run: Option<ServerRun>) {
        if demand.rereads || demand.bookmark.is_none() {
            (self.reported_at, self.went_back) = (None, false);
        }
        (self.opened_on, self.is_stale, self.owed_from, self.closed_at) = (run, self.went_back, None, None);
    }

    pub(super) fn reported(&mut self, reported: Reported) {
        match reported {
            Reported::Written { at, .. } => (self.reported_at, self.closed_at) = (Some(at), None),
            Reported::WentBack => (self.went_back, self.is_stale) = (true, true),
            Reported::OtherRun => self.is_stale = true,
        }
    }
}

/// Returns each group's bookmark.
fn positions(bookmarks: &str) -> impl Iterator<Item = &str> {
    bookmarks.lines().filter_map(|line| line.split('\t').next())
}
