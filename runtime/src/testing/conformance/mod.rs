//! Tests that a [`Source`] keeps handstamp's guarantee. Needs the features `testing` and `sqlite`.
//!
//! Implement [`TestQueue`] for your broker, and pass an expression that creates an empty queue to [`tests!`]:
//!
//! ```
//! mod conformance {
//!     handstamp::testing::conformance::tests!(handstamp::testing::MemoryQueue::new("test"));
//! }
//! ```
//!
//! Each test runs real workers on a temporary SQLite database. Several wait for deliveries to expire, so give the queue
//! the shortest deadline that the broker allows, and a delivery limit of at least 10. A failure names the rule that the
//! source broke.
#![allow(clippy::missing_panics_doc, reason = "a test fails by panicking")]

mod actions;
mod cases;
mod handlers;
mod operators;
mod rules;
mod scene;
mod tap;

pub use actions::{CanDeleteGroup, CanExpire, CanFilter, CanPurge};
pub use cases::*;
pub use operators::*;
#[doc(hidden)]
pub use rules::check as __check;

use super::{MemoryQueue, MemorySource};
use handstamp_core::message::Message;
use handstamp_core::source::{Source, async_trait};

/// One queue on a test broker. Its methods panic if the broker fails.
#[async_trait]
pub trait TestQueue: Send + Sync {
    /// The source under test.
    type Source: Source;

    /// Returns a source that is not connected yet. The suite runs each source on its own Tokio runtime.
    fn source(&self) -> Self::Source;

    /// Publishes messages in order. Every message has text headers, and a key that names its ordering unit.
    async fn publish(&self, messages: &[Message]);

    /// Deletes the queue and creates an empty one with the same name.
    async fn recreate(&self);

    /// Returns sources that cannot work: one for a missing queue, and one with the wrong password `secret` if the
    /// broker checks passwords.
    async fn misconfigured(&self, secret: &str) -> Vec<Self::Source>;

    /// Returns extreme payloads that the broker accepts.
    fn payloads(&self) -> Vec<Vec<u8>> {
        vec![Vec::new(), (0..=255).collect(), vec![b'x'; 1 << 20]]
    }

    /// Returns the number of messages in a large backlog. Lower it only for a slow emulator.
    fn backlog_size(&self) -> usize {
        1_500
    }

    /// Returns whether the broker keeps the order of messages with one key.
    fn is_ordered(&self) -> bool {
        true
    }
}

#[async_trait]
impl TestQueue for MemoryQueue {
    type Source = MemorySource;

    fn source(&self) -> MemorySource {
        self.source()
    }

    async fn publish(&self, messages: &[Message]) {
        for message in messages {
            self.publish(message);
        }
    }

    async fn recreate(&self) {
        self.delete();
        self.create();
    }

    async fn misconfigured(&self, _secret: &str) -> Vec<MemorySource> {
        let missing = Self::new("missing");
        missing.delete();
        vec![missing.source()]
    }
}

/// Defines one `#[tokio::test]` per case. The argument creates a [`TestQueue`], and may use `.await`.
///
/// `tests!(queue; case case …)` defines only the named cases, such as those that need [`CanPurge`].
#[doc(hidden)]
#[macro_export]
macro_rules! __conformance_tests {
    ($queue:expr) => {
        $crate::__conformance_tests!($queue;
            messages_arrive_unchanged
            kills_lose_and_repeat_nothing
            a_republished_event_applies_once
            a_database_outage_loses_nothing
            nothing_is_acknowledged_before_its_commit
            a_slow_handler_keeps_its_messages
            a_frozen_worker_harms_nothing
            reading_resumes_after_a_lost_connection
            failed_acknowledgements_are_repeated
            a_bad_message_alone_is_parked
            a_crashing_message_is_parked
            a_restart_loop_costs_no_message
            order_survives_retries_and_kills
            a_blocked_unit_blocks_no_other
            shutdown_releases_unfinished_messages
            a_backlog_is_bounded_and_batched
            a_backlog_holds_back_retention
            a_recreated_queue_starts_afresh
            misconfiguration_is_named
            a_queue_recreated_between_workers_starts_afresh
            scaling_up_and_down_loses_nothing
        );
    };
    ($queue:expr; $($case:ident)*) => {$(
        #[::tokio::test(flavor = "multi_thread")]
        async fn $case() {
            let queue = $queue;
            let case = ::std::boxed::Box::pin($crate::testing::conformance::$case(&queue));
            $crate::testing::conformance::__check(::std::stringify!($case), case).await;
        }
    )*};
}

#[doc(inline)]
pub use __conformance_tests as tests;
