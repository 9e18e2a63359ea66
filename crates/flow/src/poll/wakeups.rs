//! Limits the notifications of new jobs that a process sends, and those that it acts on.
//!
//! Every notification makes every idle worker search. A job without one is found after the next, or by the regular poll.

use std::collections::BTreeSet;

use crate::Millis;

const GAP: Millis = Millis(50);
/// How far notifications may run ahead of that rate.
const BURST: Millis = Millis(200);

/// Chooses the jobs that a process announces: each consumer's first after a pause of `GAP` in all submissions.
///
/// A notification costs about as much as a small transaction, so a busy application sends none. `lab jobs` measures this.
#[derive(Debug, Default)]
pub struct Announcements {
    last_submission: Millis,
    announced: BTreeSet<String>,
}

impl Announcements {
    /// The delays between the checks for a job's commit. After the last, the regular poll comes about as soon.
    pub const COMMIT_CHECKS: [Millis; 7] =
        [Millis(1), Millis(2), Millis(4), Millis(8), Millis(16), Millis(32), Millis(64)];

    /// Records a submission, and returns whether to announce it.
    pub fn submitted(&mut self, consumer: &str, now: Millis) -> bool {
        if self.last_submission + GAP <= now {
            self.announced.clear();
        }
        self.last_submission = now;
        self.announced.insert(consumer.to_owned())
    }
}

/// Limits the notifications for one consumer that a worker acts on.
#[derive(Debug, Default)]
pub struct Wakeups {
    /// When the notifications so far would have ended, at one per [`GAP`].
    busy_until: Millis,
}

impl Wakeups {
    /// Returns whether there may be another now, and counts it if so.
    pub fn admit(&mut self, now: Millis) -> bool {
        let is_admitted = self.busy_until <= now + BURST;
        if is_admitted {
            self.busy_until = self.busy_until.max(now) + GAP;
        }
        is_admitted
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_busy_process_announces_only_the_first_job_of_each_consumer() {
        for (gap, announced) in [(1, 10), (49, 10), (50, 200)] {
            let mut announcements = Announcements::default();
            let jobs = (0..10_000).step_by(gap).zip((0..10).cycle());
            let sent = jobs.filter(|(now, name)| announcements.submitted(&name.to_string(), Millis(*now)));
            assert_eq!(sent.count(), announced);
        }
    }

    #[test]
    fn only_frequent_notifications_are_dropped() {
        for (gap, admitted) in [(1, 204), (50, 200), (1_000, 10)] {
            let mut wakeups = Wakeups::default();
            assert_eq!((0..10_000).step_by(gap).filter(|now| wakeups.admit(Millis(*now))).count(), admitted);
        }
    }
}
