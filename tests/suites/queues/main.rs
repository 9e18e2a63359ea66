//! The queue driver on the in-memory source, and workers without a broker.
//! `tests/external/brokers` has the real brokers.

mod contention;
mod embedding;
mod fixture;
mod no_broker;
mod options;
mod readers;
mod rescue;
mod startup;
mod storing;

use std::time::Duration;

use handstamp::source::Terms;
use handstamp::testing::{MemoryQueue, conformance};

fn limited(deliveries: u32) -> MemoryQueue {
    let mut terms = Terms::default();
    (terms.hold, terms.max_hold) = (Some(Duration::from_secs(2)), Some(Duration::from_secs(15)));
    terms.delivery_limit = Some(deliveries);
    MemoryQueue::with_terms("events", terms)
}

mod in_memory {
    super::conformance::tests!(super::limited(10));
}

#[tokio::test]
async fn a_crashing_message_is_parked_under_a_limit_of_three_deliveries() {
    conformance::a_crashing_message_is_parked(&limited(3)).await;
}
