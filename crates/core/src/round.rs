//! Ordering for sinks whose broker can refuse one event and accept the next.

use std::collections::HashSet;

use crate::record::NewEvent;
use crate::sink::Sent;

/// The header that carries a record's key on brokers whose messages have none.
pub const KEY_HEADER: &str = "key";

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
