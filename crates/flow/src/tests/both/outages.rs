//! A service that every call needs is down for 20 seconds.

use super::harness::{Call, SOURCES, Source, WORKLOAD, Workload};
use crate::Order;

#[test]
fn twelve_units_pause_and_resume_in_order_with_at_most_a_dead_letter_a_second() {
    let outage = Workload {
        messages: 48,
        unit: |message| message % 12,
        call: |now, _| if now < 20_000 { Call::Fails } else { Call::Works },
        ..WORKLOAD
    };
    for source in SOURCES {
        for order in [Order::Partition, Order::Key] {
            let history = Workload { order, ..outage }.run(source);
            let applied = history.applied;
            // The breaker closes after a few successes.
            let most = if (source, order) == (Source::Kafka, Order::Partition) { 20 + 5 } else { 0 };
            assert!(
                applied.len() + history.parked == 48 && history.parked <= most,
                "{source:?}, {order:?}: {applied:?}"
            );
            assert!(
                (12..48).all(|message| applied.get(&(message - 12)) <= applied.get(&message)),
                "{source:?}, {order:?}"
            );
        }
    }
}
