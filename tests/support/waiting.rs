//! Leases waiting messages as a worker does.

use std::time::Duration;

use handstamp::Store;
use handstamp_flow::Millis;
use handstamp_flow::waiting::WaitingSearch;
use handstamp_inbox::db::ConsumerId;
use handstamp_inbox::waiting::WaitingRow;
use handstamp_inbox::waiting::dispatch::{self, LeaseRequest};

/// Leases a due retry, or else the oldest untried message.
///
/// # Panics
/// Panics on a database error.
pub async fn lease_next<DB: Store>(
    pool: &sqlx::Pool<DB>,
    consumer: ConsumerId,
    duration: Duration,
) -> Option<WaitingRow> {
    let request = LeaseRequest {
        consumer,
        count: 1,
        retries: 1,
        is_failing: false,
        almost_due: &[],
        successors: (0, 0),
        follows_versions: false,
        duration,
        now: Millis(0),
    };
    for request in [LeaseRequest { count: 0, ..request }, LeaseRequest { retries: 0, ..request }] {
        // Each request gives one key its share.
        let mut search = WaitingSearch::new(Millis(1));
        loop {
            if let Some(mut chain) = dispatch::lease(pool, &mut search, request).await.expect("a lease").pop()
            {
                return chain.pop();
            }
            let has_more = if request.count == 0 { search.has_retries() } else { search.has_backlog() };
            if !has_more {
                break;
            }
        }
    }
    None
}
