use std::time::Duration;

/// How long a provider is trusted to retain an idempotency key. Stripe may prune one after 24 hours:
/// <https://docs.stripe.com/api/idempotent_requests>.
const RETRY_HORIZON: Duration = Duration::from_hours(23);

/// What to do with a message whose external call has an unknown outcome.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum OnUnknown {
    /// Repeat the call with the same idempotency key. After 23 hours the message is parked instead, because the
    /// provider may have expired that key.
    Retry,
    /// Park the message as a dead letter for an operator to investigate.
    Park,
    /// Run the `check = path` function first, to find out whether the call took effect.
    Check,
}

impl OnUnknown {
    /// Returns whether to retry a message whose call has succeeded, and whose statements have failed. Only a check does that
    /// without calling again.
    #[must_use]
    pub fn retries_failed_writes(self) -> bool {
        self == Self::Check
    }
}

/// The earlier external calls for a message.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct CallHistory {
    /// The number of calls that may have taken effect.
    pub open: u32,
    /// Whether a call appears to be in progress.
    pub in_progress: bool,
    /// Whether a call is confirmed to have taken effect.
    pub confirmed: bool,
    /// The age of the oldest open call.
    pub age: Duration,
}

/// What to do about a new message's external call.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CallDecision {
    /// Make the call.
    Make,
    /// Apply the message without calling.
    Skip,
    /// Wait for the call in progress.
    Wait,
    /// Park the message.
    Park,
}

impl CallHistory {
    /// Decides on the next call. `is_requested` means that an operator has requested a retry since the last call, which
    /// overrides `on_unknown`.
    #[must_use]
    pub fn evaluate(self, on_unknown: OnUnknown, is_requested: bool) -> CallDecision {
        let may_repeat = match on_unknown {
            OnUnknown::Retry => self.age < RETRY_HORIZON,
            OnUnknown::Park => false,
            OnUnknown::Check => true,
        };
        match self {
            // Wait even if confirmed, because the current caller will write its recorded effects.
            Self { in_progress: true, .. } => CallDecision::Wait,
            Self { confirmed: true, .. } => CallDecision::Skip,
            Self { open: 1.., .. } if !may_repeat && !is_requested => CallDecision::Park,
            _ => CallDecision::Make,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn c29_a_call_with_an_unknown_outcome_follows_on_unknown() {
        let (fresh, lost) = (CallHistory::default(), CallHistory { open: 1, ..CallHistory::default() });
        for on_unknown in [OnUnknown::Retry, OnUnknown::Park, OnUnknown::Check] {
            assert_eq!(fresh.evaluate(on_unknown, false), CallDecision::Make);
            assert_eq!(
                CallHistory { in_progress: true, ..lost }.evaluate(on_unknown, true),
                CallDecision::Wait
            );
            assert_eq!(
                CallHistory { confirmed: true, ..lost }.evaluate(on_unknown, false),
                CallDecision::Skip
            );
            assert_eq!(lost.evaluate(on_unknown, true), CallDecision::Make, "an operator requested it");
        }
        assert_eq!(lost.evaluate(OnUnknown::Retry, false), CallDecision::Make);
        assert_eq!(lost.evaluate(OnUnknown::Check, false), CallDecision::Make, "it asks before it calls");
        assert_eq!(lost.evaluate(OnUnknown::Park, false), CallDecision::Park);
    }
}
