//! Spaces out the starts of a consumer's external calls.
//!
//! Each call takes a permit, one gap after the last. A call may be late for its permit by a fortieth of the period, up to a second, without
//! delaying the next. The gaps are a twentieth too long, which covers that and as much again on the way to the provider.

use std::time::Duration;

use crate::Millis;

/// How much work a process leases ahead of its permits. A new key waits behind that.
const LOOKAHEAD: Millis = Millis(250);
/// The longest random delay of a request for a permit. It is within every limit's slack.
const MAX_JITTER_MICROS: u64 = 15_000;

/// At most `calls` starts in any `period`. Times are microseconds on the database's clock.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RateLimit {
    /// At least 1.
    pub calls: u32,
    pub period: Millis,
}

/// The answer to a call that asks for a permit.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RateDecision {
    /// The permit to store, if the call may start.
    pub permit: Option<i64>,
    /// The time until the next call may.
    pub wait_micros: u64,
}

impl RateDecision {
    /// Returns how long to wait before the next request, after this one took `took`. `random` is any random number.
    ///
    /// The first request to arrive gets the permit. The next takes about as long as this one, so it leaves that much
    /// earlier, or a process that is nearer to the database would always win. A random delay then picks the winner.
    #[must_use]
    pub fn next_request_in(self, took: Duration, random: u64) -> Duration {
        let jitter = if self.wait_micros == 0 { 0 } else { random % MAX_JITTER_MICROS };
        Duration::from_micros(self.wait_micros + jitter).saturating_sub(took)
    }
}

impl RateLimit {
    /// Returns the time between two permits.
    #[must_use]
    pub fn gap_micros(self) -> u64 {
        (self.period.0 * 1_050).div_ceil(self.calls.into())
    }

    /// Returns how late a call may be for its permit. That much also starts at once after an idle time.
    fn slack_micros(self) -> u64 {
        (self.period.0 * 25).min(1_000_000)
    }

    #[must_use]
    pub fn admit(self, last: i64, now: i64) -> RateDecision {
        let next = |last: i64| last.saturating_add_unsigned(self.gap_micros());
        let permit =
            (next(last) <= now).then(|| next(last).max(now.saturating_sub_unsigned(self.slack_micros())));
        RateDecision { permit, wait_micros: u64::try_from(next(permit.unwrap_or(last)) - now).unwrap_or(0) }
    }

    /// Returns how many messages without a permit a process may have in flight.
    #[must_use]
    pub fn lookahead(self) -> usize {
        usize::try_from(u64::from(self.calls) * LOOKAHEAD.0 / self.period.0).unwrap_or(usize::MAX).max(1)
    }
}

/// A tenant's permits. A lease reserves one for each row, so that no row is leased only to wait. The call still takes its own.
#[derive(Clone, Copy, Debug, Default)]
pub struct TenantPermits {
    /// The last permit that a call took.
    pub taken: i64,
    /// The last that a lease reserved.
    pub reserved: i64,
    /// The database's time.
    pub now: i64,
}

impl TenantPermits {
    /// How long a leased row may expect to wait for its call's permit.
    const MAX_WAIT_MICROS: i64 = 500_000;

    /// Is a hundredth longer than that of the calls, so that those catch up after a delay.
    fn gap(limit: RateLimit) -> i64 {
        (limit.gap_micros() + limit.gap_micros() / 100).cast_signed()
    }

    fn next(self, limit: RateLimit) -> i64 {
        let after_call = self.taken + limit.gap_micros().cast_signed() - Self::MAX_WAIT_MICROS;
        (self.reserved + Self::gap(limit)).max(after_call).max(self.now - limit.slack_micros().cast_signed())
    }

    pub(crate) fn available(self, limit: RateLimit) -> usize {
        usize::try_from((self.now - self.next(limit)).div_euclid(Self::gap(limit)) + 1).unwrap_or(0)
    }

    pub(crate) fn reserve(self, limit: RateLimit, permits: usize) -> Self {
        (0..permits).fold(self, |before, _| Self { reserved: before.next(limit), ..before })
    }

    /// Returns the time until the next can be reserved.
    pub(crate) fn wait(self, limit: RateLimit) -> Millis {
        Millis(u64::try_from(self.next(limit) - self.now).unwrap_or(0).div_ceil(1_000))
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    /// Returns the starts of a caller that waits as told, and then for each of `delays`.
    fn starts(limit: RateLimit, delays: impl IntoIterator<Item = i64>) -> Vec<i64> {
        let (mut last, mut now, mut starts) = (0, 1 << 50, Vec::new());
        for delay in delays {
            let RateDecision { permit, wait_micros } = limit.admit(last, now);
            starts.extend(permit.map(|_| now));
            last = permit.unwrap_or(last);
            now += if delay < 0 { 1 } else { wait_micros.cast_signed() + delay };
        }
        starts
    }

    proptest! {
        #[test]
        fn no_period_has_more_starts_than_the_limit(
            calls in 1..200_u32,
            delays in prop::collection::vec(prop_oneof![5 => -1..1_i64, 2 => 0..60_000_i64, 1 => 0..3_000_000_i64], 600),
        ) {
            let starts = starts(RateLimit { calls, period: Millis(1_000) }, delays);
            for window in starts.windows(calls as usize + 1) {
                prop_assert!(window[calls as usize] - window[0] >= 1_025_000);
            }
        }
    }

    #[test]
    fn each_reserved_permit_is_granted_at_once() {
        for calls in [1, 5, 200, 5_000] {
            let limit = RateLimit { calls, period: Millis(1_000) };
            let (mut permits, mut granted) = (TenantPermits { now: 1 << 50, ..TenantPermits::default() }, 0);
            while permits.now < (1 << 50) + 10_000_000 {
                let available = permits.available(limit);
                permits = permits.reserve(limit, available);
                for _ in 0..available {
                    permits.taken = limit.admit(permits.taken, permits.now).permit.unwrap();
                    granted += 1;
                }
                permits.now += permits.wait(limit).0.cast_signed() * 1_000;
            }
            assert!((9 * calls..=10 * calls).contains(&granted), "{granted} at {calls} a second");
        }
    }

    #[test]
    fn an_idle_time_allows_no_burst() {
        let starts = starts(RateLimit { calls: 5_000, period: Millis(3_600_000) }, [0; 200]);
        assert_eq!(starts.iter().filter(|start| **start < starts[0] + 5_000_000).count(), 8);
    }

    #[test]
    fn a_caller_that_is_slightly_late_loses_no_permit() {
        let starts = starts(RateLimit { calls: 5, period: Millis(1_000) }, [20_000; 101]);
        assert_eq!(starts[100] - starts[1], 99 * 210_000);
    }
}
