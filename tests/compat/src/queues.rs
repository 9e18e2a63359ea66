//! The modules `source`, `sink` and `testing::conformance`, whose types the lists of the API omit.

use std::fmt::Debug;
use std::time::{Duration, SystemTime};

use bytes::Bytes;
use handstamp::sink::{NewEvent, RefusalScope, Sent};
use handstamp::source::{Backlog, Delivery, Demand, Settle, Settled, SourceError, Terms, async_trait};
use handstamp::{BoxError, Headers, Message, Sink, Source};

use crate::traits::Custom;

#[async_trait]
impl Source for Custom {
    type Receipt = u8;

    fn name(&self) -> String {
        String::new()
    }

    async fn open(&self, _: &Demand) -> Result<Terms, SourceError> {
        Ok(Terms::default())
    }

    async fn receive(&self, _: usize, _: Duration) -> Result<Vec<Delivery<u8>>, SourceError> {
        Ok(vec![Delivery::new(Message::builder().build(), "receipt").map_receipt(|_| 0)])
    }

    async fn settle(&self, _: &[&u8], how: Settle) -> Vec<Settled> {
        // Users can match these enums exhaustively, so a new variant must fail here.
        let settled = match how {
            Settle::Ack => Settled::Done,
            Settle::Extend(Duration { .. }) => Settled::Expired,
            Settle::Release => Settled::Failed(SourceError::unavailable("unreachable")),
        };
        let (Settled::Done | Settled::Expired | Settled::Failed(_)) = &settled;
        vec![settled]
    }
}

impl Sink for Custom {
    async fn send(&mut self, _: &[&NewEvent], _: Duration) -> Result<Vec<Sent>, BoxError> {
        Ok(vec![Sent::Refused { error: String::new(), refused: RefusalScope::Record }])
    }
}

fn demand() -> (String, [bool; 3], [usize; 2]) {
    let Demand { consumer, ordered, starts_at_latest, prunes, max_messages, max_bytes, .. } = Demand::new("");
    (consumer, [ordered, starts_at_latest, prunes], [max_messages, max_bytes])
}

fn terms(terms: Terms) -> ([Option<Duration>; 3], Option<u32>, Option<String>, Vec<String>) {
    ([terms.hold, terms.max_hold, terms.window], terms.delivery_limit, terms.group, terms.warnings)
}

fn delivery(delivery: Delivery<u8>) -> (Message, u8, Option<Bytes>, bool, [Option<String>; 2]) {
    let Delivery { message, receipt, order, redelivered, identity, malformed, .. } = delivery;
    (message, receipt, order, redelivered, [identity, malformed])
}

fn source_errors(error: BoxError) -> [impl std::error::Error + Send + Sync; 3] {
    let lost = SourceError::Lost { messages: 0_u64, cause: String::new() };
    [SourceError::Unavailable(error), SourceError::Misconfigured(String::new()), lost]
}

fn new_event(bytes: Option<Vec<u8>>, headers: Headers) -> impl Clone + Debug {
    NewEvent { event_id: String::new(), topic: String::new(), key: bytes.clone(), payload: bytes, headers }
}

fn sent(sent: Sent) -> Option<String> {
    match sent {
        Sent::Acknowledged | Sent::Pending => None,
        Sent::Refused { error, refused: RefusalScope::Record | RefusalScope::Topic }
        | Sent::Unknown(error) => Some(error),
    }
}

// Since 0.1.2.
fn resumed_demand(demand: Demand) -> (usize, [Option<String>; 2]) {
    (demand.prefetch, [demand.group, demand.bookmark])
}

fn reader_terms(terms: Terms) -> (String, bool, Option<String>) {
    (terms.server, terms.prefetches, terms.unordered)
}

fn counted_delivery(delivery: &Delivery<u8>) -> [Option<u32>; 2] {
    [delivery.deliveries, delivery.delivery_limit]
}

fn backlog() -> (Option<u64>, bool, Option<String>) {
    let Backlog { messages, is_approximate, bookmark, .. } = Backlog::default();
    (messages, is_approximate, bookmark)
}

// Since 0.1.3.
fn group_terms(terms: Terms) -> ([bool; 2], Vec<String>) {
    ([terms.closes_for_free, terms.bookmark_per_group], terms.replaced_groups)
}

fn is_reread(delivery: &Delivery<u8>) -> bool {
    delivery.reread
}

// Since 0.1.4.
fn pruned_before(demand: &Demand) -> Option<SystemTime> {
    demand.pruned_before
}

fn is_processed(delivery: &Delivery<u8>) -> bool {
    delivery.processed
}

#[cfg(all(feature = "testing", feature = "sqlite"))]
mod conformance {
    use handstamp::Message;
    use handstamp::source::async_trait;
    #[expect(unused_imports, reason = "expanding the macro would declare tests")]
    use handstamp::testing::conformance::tests;
    use handstamp::testing::conformance::{CanDeleteGroup, CanExpire, CanFilter, CanPurge, TestQueue};

    use crate::traits::Custom;

    #[async_trait]
    impl TestQueue for Custom {
        type Source = Self;

        fn source(&self) -> Self {
            Self
        }

        async fn publish(&self, _: &[Message]) {}

        async fn recreate(&self) {}

        async fn misconfigured(&self, _: &str) -> Vec<Self> {
            Vec::new()
        }
    }

    // Since 0.1.3.
    #[async_trait]
    impl CanPurge for Custom {
        async fn purge(&self) {}
    }

    #[async_trait]
    impl CanExpire for Custom {
        async fn publish_expired(&self, _: &[Message]) {}
    }

    #[async_trait]
    impl CanFilter for Custom {
        async fn publish_excluded(&self, _: &str, _: Message) {}
    }

    #[async_trait]
    impl CanDeleteGroup for Custom {
        async fn delete_group(&self) {}
    }
}
