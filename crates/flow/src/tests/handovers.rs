//! A worker without a database, on a queue with a delivery limit.

use super::queues::config;
use crate::queue::{Arrival, HoldLimits, QueueAction, QueueEvent, QueueScheduler, Ticket};
use crate::{BatchReport, Millis, Order, Outcome};

fn limited(deliveries: u32) -> HoldLimits {
    HoldLimits { deliveries: Some(deliveries), ..HoldLimits::default() }
}

fn delivery(ticket: u64, deliveries: Option<u32>) -> (Ticket, Arrival) {
    (Ticket(ticket), Arrival { deliveries, redelivered: deliveries != Some(1), ..Arrival::default() })
}

/// Returns the second in which the worker returns its message. `late` answers the receive that the outage overtook.
fn returned_at(limits: HoldLimits, deliveries: Option<u32>, late: Vec<(Ticket, Arrival)>) -> Option<u64> {
    let mut scheduler = QueueScheduler::new(config(Order::None), limits);
    for action in scheduler.step(Millis(0), QueueEvent::Received(vec![delivery(0, deliveries)])) {
        if let QueueAction::Start(batch) = action {
            let (outcome, report) = (Outcome::Environment, BatchReport::default());
            scheduler.step(Millis(0), QueueEvent::Finished { batch: batch.id, outcome, report });
        }
    }
    scheduler.step(Millis(0), QueueEvent::Received(late));
    (0..100).find(|second| {
        let actions = scheduler.step(Millis(second * 1_000), QueueEvent::Probed(false));
        actions
            .iter()
            .any(|action| matches!(action, QueueAction::Close(in_flight) if in_flight.contains(&Ticket(0))))
    })
}

#[test]
fn a_message_passes_from_worker_to_worker_only_while_it_has_spare_deliveries() {
    for (limit, handovers) in [(1, 0), (3, 0), (4, 1), (5, 2), (10, 5)] {
        for count in 1..=limit {
            let expected = (count <= handovers).then_some(10);
            assert_eq!(returned_at(limited(limit), Some(count), Vec::new()), expected, "{count} of {limit}");
        }
    }
}

#[test]
fn late_arrivals_and_redeliveries_count_too() {
    for ticket in [0, 1] {
        assert_eq!(returned_at(limited(5), Some(1), vec![delivery(ticket, Some(2))]), Some(10));
        assert_eq!(returned_at(limited(5), Some(1), vec![delivery(ticket, Some(3))]), None);
    }
}

#[test]
fn unknown_delivery_counts_prevent_a_handover() {
    assert_eq!(returned_at(limited(10), None, Vec::new()), None);
    assert_eq!(returned_at(HoldLimits { prefetch: Some(16), ..limited(10) }, Some(1), Vec::new()), None);
}

#[test]
fn a_session_is_handed_over_even_on_its_last_delivery() {
    let limits = HoldLimits { prefetch: Some(16), closes_for_free: true, ..limited(5) };
    assert_eq!(returned_at(limits, Some(5), Vec::new()), Some(10));
}
