//! Derives a consumer's health from outcomes: do its calls succeed, and does its due work finish?
//!
//! `patience` is how long a condition must last before it is a problem.

mod acks;
mod backlog;
mod calls;
mod coverage;

pub use acks::AckHealth;
pub use backlog::{
    BacklogFault, BacklogHealth, BacklogSample, DueWork, MAX_COUNTED, MIN_OBSTRUCTED, count_interval,
    is_long_gap, is_overdue,
};
pub use calls::CallHealth;
pub use coverage::Coverage;

use crate::Millis;

/// How long failures stay a problem without a further one. An idle consumer cannot show that it has recovered.
const QUIET: Millis = Millis(15 * 60_000);

/// The times of the first and the latest failure since the last success.
#[derive(Clone, Copy, Debug)]
struct Streak {
    first: Millis,
    last: Millis,
}

impl Streak {
    fn extended(streak: Option<Self>, now: Millis) -> Self {
        Self { first: streak.map_or(now, |streak| streak.first), last: now }
    }

    fn is_recent(self, now: Millis) -> bool {
        now < self.last + QUIET
    }
}
