//! Decides when a handler call that waits for a lock is interrupted, and whether its result can be trusted.
//!
//! SQL can catch a lock timeout, and then commits without the write that waited. So the worker watches a slow call
//! from another connection, and interrupts it itself. The server's timeout remains as a limit for when that fails. A
//! call counts only if the probes prove that this timeout cannot have expired during it.
//!
//! SQL can catch a deadlock error too. The server looks for a deadlock once per wait, so a call does not count if one
//! of its waits may have ended at that moment.

use crate::Millis;

/// The limits on the lock waits of one call.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct LockLimits {
    /// The wait after which the server raises an error.
    pub timeout: Option<Millis>,
    /// The wait after which the worker interrupts the call.
    pub patience: Option<Millis>,
    /// The wait after which the server looks for a deadlock.
    pub deadlock: Option<Millis>,
}

/// What a probe found.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LockProbe {
    /// The probe failed, or may not see what the transaction does.
    Failed,
    /// The server has no such transaction.
    Ended,
    /// The transaction does not wait for a lock.
    Free,
    /// It has waited for one lock for this long.
    Waiting(Millis),
}

/// Why a call must be rolled back, whatever it returns.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Interruption {
    /// It waited too long for a lock.
    LockWait,
    /// No probe succeeded for as long as the server's timeout.
    Unobserved,
}

/// Watches one call. Times count from its start.
#[derive(Clone, Copy, Debug)]
pub struct LockWatch {
    limits: LockLimits,
    /// The time at which the server's timeout runs out at the earliest.
    safe_until: Option<Millis>,
    /// The wait that the last successful probe found.
    wait: Option<Millis>,
    /// The earliest time of that wait's deadlock check, unless the wait has outlasted it.
    deadlock_check: Option<Millis>,
}

impl LockWatch {
    /// Starts watching a call.
    #[must_use]
    pub fn new(limits: LockLimits) -> Self {
        Self { limits, safe_until: limits.timeout, wait: None, deadlock_check: None }
    }

    /// Returns how long to wait before the next probe, or `None` if no probe is needed.
    #[must_use]
    pub fn delay(&self, Millis(now): Millis) -> Option<Millis> {
        let LockLimits { timeout, patience, deadlock } = self.limits;
        let wanted = patience.map(|Millis(patience)| match self.wait {
            Some(Millis(wait)) => patience.saturating_sub(wait),
            // A call that is slow for another reason is probed less and less often.
            None if timeout.is_some() => patience.max(now / 4),
            None => patience,
        });
        // Frequent probes around the check keep most waits that end by themselves from looking like a deadlock.
        let deadlock = deadlock.map(|Millis(deadlock)| match self.deadlock_check {
            Some(Millis(check)) => (check.saturating_sub(now) / 2).max(deadlock / 16),
            None => deadlock / 2,
        });
        let delay =
            [wanted, deadlock, timeout.map(|Millis(timeout)| timeout / 4)].into_iter().flatten().min()?;
        Some(Millis(delay.max(1)))
    }

    /// Evaluates a probe that was sent and answered at these times.
    pub fn probed(&mut self, sent: Millis, answered: Millis, probe: LockProbe) -> Option<Interruption> {
        let wait = match probe {
            LockProbe::Failed | LockProbe::Ended => return self.timed_out(answered),
            LockProbe::Free => None,
            LockProbe::Waiting(wait) => Some(wait),
        };
        let Millis(waited) = wait.unwrap_or_default();
        if wait.is_some() && self.limits.patience.is_some_and(|Millis(patience)| waited >= patience * 3 / 4) {
            return Some(Interruption::LockWait);
        }
        if self.deadlock_check.is_some_and(|check| check + Millis(waited) <= answered) {
            return Some(Interruption::LockWait);
        }
        let deadlock = self.limits.deadlock.filter(|deadlock| wait.is_some() && waited <= deadlock.0 * 9 / 8);
        self.deadlock_check = deadlock.map(|deadlock| Millis((sent + deadlock).0.saturating_sub(waited)));
        match self.limits.timeout {
            // The handler has replaced the timeout with a longer one of its own.
            Some(Millis(timeout)) if waited > timeout + timeout / 10 => {
                (self.limits.timeout, self.safe_until) = (None, None);
            }
            // The next probe shows whether it has, or whether the timeout is about to expire.
            Some(Millis(timeout)) if waited >= timeout => {}
            Some(Millis(timeout)) => {
                if let Some(interruption) = self.timed_out(answered) {
                    return Some(interruption);
                }
                self.safe_until = Some(sent + Millis(timeout - waited));
            }
            None => {}
        }
        self.wait = wait;
        None
    }

    /// Returns how long a call may continue after an interruption. If it waits unseen for a row, the server's timeout
    /// says so within two waits: one in the row's queue, and one for its holder.
    #[must_use]
    pub fn grace(&self, interruption: Interruption) -> Option<Millis> {
        let is_blind = interruption == Interruption::Unobserved && self.limits.patience.is_none();
        self.limits.timeout.filter(|_| is_blind).map(|timeout| timeout + timeout)
    }

    /// Returns why the call cannot be trusted if it ends now.
    #[must_use]
    pub fn ended(&self, now: Millis) -> Option<Interruption> {
        let may_have_deadlocked = self.deadlock_check.is_some_and(|check| check <= now);
        may_have_deadlocked.then_some(Interruption::LockWait).or(self.timed_out(now))
    }

    fn timed_out(&self, now: Millis) -> Option<Interruption> {
        let cause = if self.was_waiting() { Interruption::LockWait } else { Interruption::Unobserved };
        self.safe_until.is_some_and(|until| now >= until).then_some(cause)
    }

    /// Returns whether the call was waiting for a lock when it was last seen.
    #[must_use]
    pub fn was_waiting(&self) -> bool {
        self.wait.is_some()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SINGLE: LockLimits =
        LockLimits { timeout: Some(Millis(5_000)), patience: None, deadlock: Some(Millis(1_000)) };
    const BATCH: LockLimits =
        LockLimits { timeout: Some(Millis(400)), patience: Some(Millis(20)), deadlock: None };

    /// Watches a call that ends at `end`, with a probe that takes no time. Returns when and why it is rolled back.
    fn watch(limits: LockLimits, end: u64, probe: impl Fn(u64) -> LockProbe) -> Option<(u64, Interruption)> {
        let (mut watch, mut now) = (LockWatch::new(limits), Millis(0));
        while let Some(delay) = watch.delay(now).filter(|delay| now.0 + delay.0 < end) {
            now = now + delay;
            if let Some(interruption) = watch.probed(now, now, probe(now.0)) {
                return Some((now.0, interruption));
            }
        }
        watch.ended(Millis(end)).map(|interruption| (end, interruption))
    }

    fn waits(from: u64, until: u64) -> impl Fn(u64) -> LockProbe {
        move |now| {
            if (from..until).contains(&now) {
                LockProbe::Waiting(Millis(now - from))
            } else {
                LockProbe::Free
            }
        }
    }

    #[test]
    fn a_slow_call_that_waits_for_no_lock_counts() {
        for limits in [SINGLE, BATCH] {
            assert_eq!(watch(limits, 60_000, waits(0, 0)), None);
        }
    }

    #[test]
    fn a_batch_yields_soon_but_not_to_a_brief_wait() {
        assert_eq!(watch(BATCH, 1_000, waits(1, 400)), Some((20, Interruption::LockWait)));
        assert_eq!(watch(BATCH, 1_000, waits(18, 400)), Some((38, Interruption::LockWait)));
        assert_eq!(watch(BATCH, 1_000, waits(18, 25)), None);
    }

    #[test]
    fn a_call_that_outlives_the_servers_timeout_never_counts() {
        for from in (0..3_000).step_by(7) {
            for rest in [1, 300, 10_000] {
                let found = watch(SINGLE, from + 5_000 + rest, waits(from, from + 5_000));
                std::assert_matches!(found, Some((_, Interruption::LockWait)), "{from} {rest}: {found:?}");
            }
        }
    }

    #[test]
    fn a_single_message_may_wait_for_less_than_the_timeout_or_with_its_own() {
        assert_eq!(watch(SINGLE, 20_000, waits(100, 3_000)), None);
        assert_eq!(watch(SINGLE, 70_000, waits(100, 60_000)), None);
    }

    #[test]
    fn failed_probes_prove_nothing() {
        assert_eq!(watch(SINGLE, 4_999, |_| LockProbe::Failed), None);
        assert_eq!(watch(SINGLE, 60_000, |_| LockProbe::Failed), Some((5_000, Interruption::Unobserved)));
        assert_eq!(watch(LockLimits { timeout: None, ..BATCH }, 60_000, |_| LockProbe::Failed), None);
    }

    #[test]
    fn only_a_wait_that_ends_near_the_deadlock_check_is_distrusted() {
        for from in (0..1_500).step_by(7) {
            for rest in [1, 300, 10_000] {
                let found = |wait| watch(SINGLE, from + wait + rest, waits(from, from + wait));
                std::assert_matches!(found(1_000), Some((_, Interruption::LockWait)), "{from} {rest}");
                assert_eq!((found(850), found(1_250)), (None, None), "{from} {rest}");
            }
        }
    }
}
