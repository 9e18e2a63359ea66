//! Leases waiting messages as a worker does.

use std::time::Duration;

use handstamp::Store;
use handstamp_flow::queue::QueueConfig;
use handstamp_flow::waiting::{DispatchOptions, Dispatcher, LeaseEnd, LeaseQuota, TenantLimits};
use handstamp_flow::{Millis, OnFailure, Order, RetryPolicy};
use handstamp_inbox::db::ConsumerId;
use handstamp_inbox::waiting::WaitingRow;
use handstamp_inbox::waiting::dispatch::{self, LeaseRequest};
use handstamp_inbox::waiting::transitions::FailedRow;

/// Returns a dispatcher for tests that set each lease's quota themselves.
#[must_use]
pub fn dispatcher() -> Dispatcher {
    dispatcher_with(None)
}

/// The same, for a handler with tenants or without.
#[must_use]
pub fn dispatcher_with(tenants: Option<TenantLimits>) -> Dispatcher {
    let config = QueueConfig {
        max_running: 1,
        batch_size: 1,
        max_messages: 1_000,
        max_bytes: usize::MAX,
        prefetch: Millis(0),
        refill_at: 0,
        order: Order::None,
        retry: RetryPolicy { attempts: 1, on_failure: OnFailure::Park, parks_stuck: false },
        park_limit: None,
        circuit_breaker: false,
        retries_parked: true,
        is_leased: true,
        chains: false,
        drain: Millis(0),
        seed: 0,
        unix_time: Millis(0),
    };
    Dispatcher::new(config, DispatchOptions { poll: Millis(250), tenants, ..DispatchOptions::default() })
}

/// Leases a due retry, or else the oldest untried message.
///
/// # Panics
/// Panics on a database error.
pub async fn lease_next<DB: Store>(
    pool: &sqlx::Pool<DB>,
    consumer: ConsumerId,
    duration: Duration,
) -> Option<WaitingRow> {
    let request = LeaseRequest { consumer, follows_versions: false, duration };
    for (untried, retries) in [(0, 1), (1, 0)] {
        // Each lease gives one key its share.
        let mut dispatcher = dispatcher();
        loop {
            let mut steps = dispatcher.begin(Millis(0));
            steps.quota = LeaseQuota { untried, retries, ..LeaseQuota::default() };
            if let Some(mut chain) =
                dispatch::lease(&handstamp_inbox::transaction::Connections::of(pool), &mut steps, request)
                    .await
                    .expect("a lease")
                    .pop()
            {
                return chain.pop();
            }
            let has_more = if untried == 0 { steps.has_retries() } else { steps.has_backlog() };
            dispatcher.end(Millis(0), steps, LeaseEnd::Committed);
            if !has_more {
                break;
            }
        }
    }
    None
}

/// Returns a failed row that holds back no other.
#[must_use]
pub fn passable(id: i64) -> FailedRow {
    FailedRow { holds: false, ..id.into() }
}
