//! Ordering for sinks whose broker can refuse one event and accept the next.

use std::collections::HashSet;

use crate::record::NewEvent;
use crate::sink::Sent;

/// The header that carries a record's key on brokers whose messages have none.
pub const KEY_HEADER: &str = "key";

/// Starts the error of a throttled event. Programs match on `Sent`, so it cannot gain a variant for that.
pub(crate) const THROTTLED: &str = "the broker is busy: ";

/// Returns whether a send failed without an answer. A broker that throttles has answered.
#[must_use]
pub fn is_unanswered(sent: &Sent) -> bool {
    matches!(sent, Sent::Unknown(error) if !error.starts_with(THROTTLED))
}

/// Returns the indices of the pending events that can be sent together: those with no unacknowledged predecessor of the
/// same topic and key.
pub fn next_round(
    events: &[&NewEvent],
    results: &[Sent],
    is_ordered: impl Fn(&NewEvent) -> bool,
) -> Vec<usize> {
    let mut blocked = HashSet::new();
    (0..events.len())
        .filter(|&index| !matches!(results[index], Sent::Acknowledged))
        .filter(|&index| {
            let event = events[index];
            event.key.as_ref().is_none_or(|key| !is_ordered(event) || blocked.insert((&event.topic, key)))
        })
        .filter(|&index| matches!(results[index], Sent::Pending))
        .collect()
}
