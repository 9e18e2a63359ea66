//! Adapts the size of a relay's rounds, and of each key's share of a round, to the broker's speed.

use super::round::OutcomeCounts;
use crate::Millis;

/// How long a round should take at most. A sink has five seconds.
const TARGET: Millis = Millis(3_500);
/// How long sending a key's share should take. A new event waits for the round in progress.
const SHARE_TARGET: Millis = Millis(500);
/// Limits growth per round, because a small round's duration says little about a large one's.
const MAX_GROWTH: u64 = 4;

/// The maximum number of events in a round.
///
/// Only an unconfirmed event shrinks it. A slow round does not, because its duration may not depend on its size.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct RoundSize(u16);

impl RoundSize {
    pub(super) const MAX: Self = Self(4_000);
    /// The size for a topic that the broker refuses.
    pub(super) const PROBE: Self = Self(100);

    pub(super) fn get(self) -> u16 {
        self.0
    }

    /// Returns the size that follows a round with these outcomes.
    pub(super) fn after(self, counts: OutcomeCounts, took: Millis) -> Self {
        let acknowledged = counts.acknowledged;
        if counts.unknown > 0 {
            return Self::of(acknowledged / 2);
        }
        let fitting = (acknowledged * TARGET.0).div_ceil(took.0.max(1));
        self.max(Self::of(fitting.min(acknowledged * MAX_GROWTH)))
    }

    fn of(events: u64) -> Self {
        Self(u16::try_from(events).unwrap_or(u16::MAX).clamp(1, Self::MAX.0))
    }
}

/// The maximum number of events of one key in a round. Most sinks need a round trip for each.
#[derive(Clone, Copy, Debug)]
pub(super) struct ShareSize {
    events: RoundSize,
    /// The duration of a round that smaller shares cannot speed up.
    latency: Millis,
}

impl ShareSize {
    pub(super) const INITIAL: Self = Self { events: RoundSize(16), latency: Millis(0) };

    pub(super) fn get(self) -> u16 {
        self.events.get()
    }

    /// Returns the size that follows a round with these outcomes, and at most `depth` events per key.
    pub(super) fn after(self, counts: OutcomeCounts, depth: u16, took: Millis) -> Self {
        let depth = counts.acknowledged.min(depth.into());
        if counts.unknown > 0 || depth == 0 {
            return self;
        }
        let latency = if depth == 1 { took } else { self.latency.min(took) };
        // A distant broker that takes a key's events together would otherwise get one at a time.
        let target = SHARE_TARGET.0.max(2 * latency.0);
        let fitting = RoundSize::of((depth * target / took.0.max(1)).min(depth * MAX_GROWTH));
        Self { events: if took.0 > target { fitting } else { self.events.max(fitting) }, latency }
    }
}
