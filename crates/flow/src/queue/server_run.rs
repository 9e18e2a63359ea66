//! Decides when a group must return to its bookmark, because the database may have lost what it acknowledged.
//!
//! A queue has no offset to compare with the database, so no worker can prove that a failover lost nothing. Instead, a
//! worker claims and reports only on the run of the server on which it opened its source. On any other, it opens the
//! source again, and the inbox skips the messages that survived.

/// A database server from its start to its end. A promoted replica began its run long before the promotion.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ServerRun {
    /// When it began, in Unix milliseconds. `None` if the database has no server, or no worker has recorded it.
    pub started_ms: Option<i64>,
    /// Names the cluster and its history. Only a handler without event keys reads it, to spare itself a reread.
    pub timeline: Option<String>,
    /// Whether it is known to follow a clean shutdown. A restored snapshot looks like a crash.
    pub is_clean: bool,
}

impl ServerRun {
    /// Returns whether this run may lack commits of an earlier one.
    #[must_use]
    pub fn may_lack(&self, earlier: &Self) -> bool {
        let is_restart = self.is_clean && self.timeline.is_some() && self.timeline == earlier.timeline;
        earlier.started_ms.is_some() && earlier.started_ms != self.started_ms && !is_restart
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_clean_restart_of_the_same_history_is_known_to_lose_nothing() {
        let run = |started_ms, timeline: Option<&str>, is_clean| ServerRun {
            started_ms,
            timeline: timeline.map(str::to_owned),
            is_clean,
        };
        let earlier = run(Some(1), Some("a"), false);
        for (situation, now, expected) in [
            ("the same run", run(Some(1), None, false), false),
            ("a restart", run(Some(2), Some("a"), true), false),
            ("a crash or a snapshot", run(Some(2), Some("a"), false), true),
            ("a promotion, and then a restart", run(Some(2), Some("b"), true), true),
            ("an unknown history", run(Some(2), None, true), true),
        ] {
            assert_eq!(now.may_lack(&earlier), expected, "{situation}");
        }
        assert!(!earlier.may_lack(&ServerRun::default()), "an upgrade");
    }
}
