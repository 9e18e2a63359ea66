//! Decides whose schedule holds while several versions of a program run.
//!
//! The stored schedule stays for as long as any worker declares it. After that, any worker of the consumer replaces it
//! with its own, or removes it.

use crate::Millis;

/// How many intervals a declaration lasts. It is renewed after one, so a worker can miss a renewal.
const LEASE_INTERVALS: u64 = 4;

/// The schedule that the database has for a consumer.
#[derive(Clone, Copy, Debug)]
pub struct StoredDeclaration<'a> {
    pub schedule: &'a str,
    /// How much longer it holds, or `None` if no worker has renewed it in time.
    pub left: Option<Millis>,
}

/// What a worker does about it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DeclarationStep<'a> {
    Keep,
    Set { schedule: &'a str, lease: Millis },
    Remove,
}

impl<'a> DeclarationStep<'a> {
    /// Decides for a worker that declares `own`, and decides again every `interval`.
    #[must_use]
    pub fn of(own: Option<&'a str>, stored: Option<StoredDeclaration<'_>>, interval: Millis) -> Self {
        let lease = Millis(interval.0 * LEASE_INTERVALS);
        match (own, stored) {
            (_, Some(StoredDeclaration { schedule, left: Some(left) }))
                if own != Some(schedule) || left + interval > lease =>
            {
                Self::Keep
            }
            (Some(schedule), _) => Self::Set { schedule, lease },
            (None, Some(_)) => Self::Remove,
            (None, None) => Self::Keep,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::DeclarationStep::{Keep, Remove};
    use super::*;

    #[test]
    fn a_schedule_changes_only_once_no_worker_declares_it() {
        let set = |schedule| DeclarationStep::Set { schedule, lease: Millis(20) };
        for (left, steps) in [
            (Some(16), [Keep, Keep, Keep]),
            (Some(15), [set("old"), Keep, Keep]),
            (None, [set("old"), set("new"), Remove]),
        ] {
            let stored = Some(StoredDeclaration { schedule: "old", left: left.map(Millis) });
            assert_eq!(
                [Some("old"), Some("new"), None].map(|own| DeclarationStep::of(own, stored, Millis(5))),
                steps
            );
        }
        assert_eq!(
            [Some("new"), None].map(|own| DeclarationStep::of(own, None, Millis(5))),
            [set("new"), Keep]
        );
    }
}
