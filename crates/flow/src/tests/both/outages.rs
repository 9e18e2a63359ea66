//! A service that every call needs is down for 20 seconds.

use super::harness::{Call, SOURCES, WORKLOAD, Workload};
use crate::Order;

#[test]
fn twelve_units_pause_and_resume_in_order_without_a_dead_letter() {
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
            assert_eq!((applied.len(), history.parked), (48, 0), "{source:?}, {order:?}");
            assert!(
                (12..48).all(|message| applied[&(message - 12)] <= applied[&message]),
                "{source:?}, {order:?}"
            );
        }
    }
}
