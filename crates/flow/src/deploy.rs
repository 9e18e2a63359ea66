//! Decides which dead letters a deploy releases.

use crate::Millis;

/// An older dead letter is left to an operator, because its event may no longer be wanted.
pub const MAX_RELEASE_AGE: Millis = Millis(7 * 86_400_000);

/// A hash of an executable's content.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Build(pub i64);

impl Build {
    /// Returns whether the messages that this build failed on may run again. `fleet` has the build of each running worker
    /// that has reported one. Any worker may take a message, so all must be known to differ.
    #[must_use]
    pub fn is_replaced(self, fleet: &[Option<Self>]) -> bool {
        fleet.iter().all(|running| running.is_some_and(|running| running != self))
    }
}

/// When a build crashed while a suspect message ran, in Unix seconds.
#[derive(Clone, Copy, Debug)]
pub struct BuildCrash {
    pub build: Build,
    pub at: i64,
}

impl BuildCrash {
    /// Returns whether no running build has crashed on a `crashed` dead letter: just before it was parked, or since.
    #[must_use]
    pub fn spares(crashes: &[Self], parked_at: i64, fleet: &[Option<Build>]) -> bool {
        let cause =
            crashes.iter().map(|crash| crash.at).filter(|at| *at <= parked_at).max().unwrap_or(parked_at);
        fleet.iter().all(Option::is_some)
            && crashes.iter().filter(|crash| crash.at >= cause).all(|crash| crash.build.is_replaced(fleet))
    }
}

/// What became of the `crashed` dead letter that a worker released last.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CrashTrial {
    /// There is none, or it failed without a crash.
    Open,
    /// A `crashed` dead letter of the consumer is about to run.
    Running,
    Succeeded,
}

impl CrashTrial {
    /// Returns how many to release now, so that they crash another build once, and not once each.
    #[must_use]
    pub fn quota(self) -> usize {
        match self {
            Self::Open => 1,
            Self::Running => 0,
            Self::Succeeded => usize::MAX,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_crashed_message_gets_one_try_on_each_other_build() {
        let [good, bad, next] = [1, 2, 3].map(Build);
        let crashes = [(good, 10), (bad, 90), (next, 200)].map(|(build, at)| BuildCrash { build, at });
        let spares = |fleet: &[Option<Build>]| BuildCrash::spares(&crashes, 100, fleet);
        assert!(spares(&[Some(good)]), "its crash was on another message");
        assert!(!spares(&[Some(bad)]) && !spares(&[Some(next)]));
        assert!(!spares(&[Some(good), Some(bad)]) && !spares(&[Some(good), None]));
    }
}
