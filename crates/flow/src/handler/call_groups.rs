//! Decides which external calls may share the transaction of a step, and how many.

use super::sizer::{STEP, subtransaction_limit};
use crate::OnUnknown;
use crate::waiting::Route;

/// The size of a group that touches only handstamp's tables: the highest `workers`.
const MAX_GROUP: usize = 1_000;

/// One of the three transactions around an external call.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CallStep {
    /// Finds out whether the message is new.
    Check,
    /// Records that the call starts.
    Begin { locks_units: bool, needs_permit: bool },
    /// Applies the message with the statements that its handler recorded.
    Write(RecordedStatements),
}

/// What the text of a call's statements shows. It shows no triggers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RecordedStatements {
    None,
    /// They only write rows.
    Plain,
    /// They may leave a setting or a role to the statements that follow.
    Other,
}

/// A call that has reached a step.
#[derive(Clone, Copy, Debug)]
pub struct GroupCandidate {
    /// Whether the worker has leased its message from the database.
    pub is_leased: bool,
    /// The route of that waiting message, if it has one.
    pub route: Option<Route>,
    /// Whether its handler compares the versions of messages.
    pub has_versions: bool,
    /// Whether its task is only to apply the message, and not to park it or to run it ahead of retries.
    pub only_applies: bool,
    pub attempt: u32,
}

impl GroupCandidate {
    /// A call stays alone if it has failed before, or if its outcome depends on another message's.
    fn may_share(self) -> bool {
        let is_independent = !self.has_versions && self.is_leased && self.route != Some(Route::Waiting);
        is_independent && self.attempt == 1 && self.only_applies
    }
}

/// Limits the groups of one handler's calls. Sharing that a user could notice needs the option `batch`.
#[derive(Clone, Copy, Debug)]
pub struct CallGroupSizer {
    batch: Option<usize>,
    on_unknown: OnUnknown,
    /// How many calls' statements stay within the limit on subtransactions.
    fitting: usize,
}

impl CallGroupSizer {
    #[must_use]
    pub fn new(batch: Option<usize>, on_unknown: OnUnknown) -> Self {
        Self { batch, on_unknown, fitting: STEP }
    }

    /// Returns the largest group that a call may lead. With 1, it joins none either.
    #[must_use]
    pub fn limit(&self, call: GroupCandidate, step: CallStep) -> usize {
        if !call.may_share() {
            return 1;
        }
        match (step, self.batch) {
            // A call may have to wait for its units or its permit, which must delay no other.
            (CallStep::Begin { locks_units, needs_permit }, _) if locks_units || needs_permit => 1,
            (CallStep::Write(RecordedStatements::Other), _)
            | (CallStep::Write(RecordedStatements::Plain), None) => 1,
            (CallStep::Write(_), Some(batch)) => batch.min(self.fitting),
            // After a kill, each member would need an operator, although its call never started.
            (CallStep::Begin { .. }, None) if self.on_unknown == OnUnknown::Park => 1,
            (_, batch) => batch.unwrap_or(MAX_GROUP),
        }
    }

    /// Records how many subtransactions the statements of a group's calls used, or `None` if the server does not tell.
    pub fn wrote(&mut self, calls: usize, subtransactions: Option<u32>) {
        self.fitting = subtransaction_limit(self.fitting, calls, subtransactions.unwrap_or(0));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const JOB: GroupCandidate =
        GroupCandidate { is_leased: true, route: None, has_versions: false, only_applies: true, attempt: 1 };
    const BEGIN: CallStep = CallStep::Begin { locks_units: false, needs_permit: false };
    const PLAIN: CallStep = CallStep::Write(RecordedStatements::Plain);

    fn limits(batch: Option<usize>, on_unknown: OnUnknown) -> [usize; 5] {
        let [none, other] = [RecordedStatements::None, RecordedStatements::Other].map(CallStep::Write);
        let sizer = CallGroupSizer::new(batch, on_unknown);
        [CallStep::Check, BEGIN, none, PLAIN, other].map(|step| sizer.limit(JOB, step))
    }

    #[test]
    fn sharing_that_a_user_could_notice_needs_batch() {
        assert_eq!(limits(None, OnUnknown::Retry), [1_000, 1_000, 1_000, 1, 1]);
        assert_eq!(limits(None, OnUnknown::Park), [1_000, 1, 1_000, 1, 1]);
        assert_eq!(limits(Some(9), OnUnknown::Park), [9, 9, 9, 9, 1]);
        assert_eq!(limits(Some(1), OnUnknown::Retry), [1; 5]);
    }

    #[test]
    fn only_the_first_attempts_of_independent_messages_share() {
        let sizer = CallGroupSizer::new(Some(9), OnUnknown::Retry);
        for (call, limit) in [
            (GroupCandidate { route: Some(Route::WaitingWithItsKey), ..JOB }, 9),
            (GroupCandidate { route: Some(Route::Waiting), ..JOB }, 1),
            (GroupCandidate { is_leased: false, ..JOB }, 1),
            (GroupCandidate { has_versions: true, ..JOB }, 1),
            (GroupCandidate { only_applies: false, ..JOB }, 1),
            (GroupCandidate { attempt: 2, ..JOB }, 1),
        ] {
            let found = [CallStep::Check, BEGIN, PLAIN].map(|step| sizer.limit(call, step));
            assert_eq!(found, [limit; 3], "{call:?}");
        }
    }

    #[test]
    fn a_call_that_may_wait_begins_alone() {
        let sizer = CallGroupSizer::new(Some(9), OnUnknown::Retry);
        for (locks_units, needs_permit) in [(true, false), (false, true)] {
            assert_eq!(sizer.limit(JOB, CallStep::Begin { locks_units, needs_permit }), 1);
        }
    }

    #[test]
    fn a_group_grows_only_as_far_as_its_subtransactions_allow() {
        for (subtransactions, limit) in [(Some(32), 24), (Some(0), 500), (None, 500)] {
            let mut sizer = CallGroupSizer::new(Some(500), OnUnknown::Retry);
            assert_eq!(sizer.limit(JOB, PLAIN), 16);
            sizer.wrote(16, subtransactions);
            assert_eq!(sizer.limit(JOB, PLAIN), limit);
        }
    }
}
