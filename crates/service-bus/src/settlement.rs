//! Completes messages and renews their locks, with one confirmed result for each.

use std::collections::BTreeMap;
use std::time::Duration;

use fe2o3_amqp::types::messaging::{DeliveryState, Rejected};
use futures_util::future::join_all;
use handstamp_core::source::{Settled, SourceError};
use tokio::time::{Instant, timeout_at};

use crate::client::Client;
use crate::error;
use crate::frames::PendingOutcome;
use crate::management::{self, LockOperation};
use crate::receipt::{MessageLock, ServiceBusReceipt};

const MAX_LOCKS_PER_REQUEST: usize = 100;
/// Leaves time to report partial results before the worker's timeout.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(8);

/// Completes messages on their links. A second attempt goes through the management node.
pub(crate) async fn complete(client: &Client, receipts: &[&ServiceBusReceipt]) -> Vec<Settled> {
    let (mut outcomes, mut retried) = (Vec::new(), Vec::new());
    for receipt in receipts {
        let outcome = receipt.accept().await;
        retried.extend(outcome.is_none().then_some(&*receipt.lock));
        outcomes.push(outcome);
    }
    let deadline = Instant::now() + SETTLE_TIMEOUT;
    let mut second_results = apply(client, LockOperation::Complete, &retried).await.into_iter();
    let mut results = Vec::with_capacity(receipts.len());
    for (receipt, outcome) in receipts.iter().zip(outcomes) {
        let result = match outcome {
            Some(outcome) => confirmation(outcome, deadline).await,
            None => second_results.next().unwrap_or_else(timed_out),
        };
        if !matches!(result, Settled::Failed(_)) {
            receipt.lock.end();
            receipt.free_credit();
        }
        results.push(result);
    }
    results
}

pub(crate) async fn renew(client: &Client, locks: &[&MessageLock]) -> Vec<Settled> {
    apply(client, LockOperation::Renew, locks).await
}

async fn confirmation(outcome: PendingOutcome, deadline: Instant) -> Settled {
    match timeout_at(deadline, outcome).await {
        Ok(Ok(None | Some(DeliveryState::Accepted(_)))) => Settled::Done,
        Ok(Ok(Some(DeliveryState::Rejected(Rejected { error: Some(cause) }))))
            if !error::is_lock_lost(&cause) =>
        {
            Settled::Failed(error::from_broker(&cause))
        }
        Ok(_) => Settled::Expired,
        Err(_) => timed_out(),
    }
}

async fn apply(client: &Client, operation: LockOperation, locks: &[&MessageLock]) -> Vec<Settled> {
    let deadline = Instant::now() + SETTLE_TIMEOUT;
    let mut results: Vec<_> = locks.iter().map(|_| Settled::Done).collect();
    // A request covers one link and one partition.
    let mut groups = BTreeMap::<_, Vec<usize>>::new();
    for (index, lock) in locks.iter().enumerate() {
        // A session's lock covers its messages, and its link renews it.
        let is_needed = operation != LockOperation::Renew || lock.link.session_id.is_none();
        if !lock.is_held() {
            results[index] = Settled::Expired;
        } else if is_needed {
            groups.entry((&lock.link.name, lock.partition)).or_default().push(index);
        }
    }
    let mut pending: Vec<_> = groups.values().flat_map(|group| group.chunks(MAX_LOCKS_PER_REQUEST)).collect();
    while !pending.is_empty() {
        let mut requests = Vec::new();
        for chunk in &pending {
            let tokens = chunk.iter().map(|index| locks[*index].token()).collect();
            let request = management::update_locks(client, operation, &locks[chunk[0]].link, tokens);
            requests.push(timeout_at(deadline, request));
        }
        let responses = join_all(requests).await;
        for (chunk, response) in std::mem::take(&mut pending).into_iter().zip(responses) {
            match (response, chunk) {
                (Ok(Ok(true)), _) => {}
                (Ok(Ok(false)), &[index]) => {
                    locks[index].end();
                    results[index] = Settled::Expired;
                }
                // One lost lock fails the whole request, and the response does not say which.
                (Ok(Ok(false)), _) => pending.extend(chunk.chunks(chunk.len().div_ceil(2))),
                (Ok(Err(cause)), _) => {
                    for index in chunk {
                        results[*index] = Settled::Failed(SourceError::unavailable(cause.to_string()));
                    }
                }
                (Err(_), _) => chunk.iter().for_each(|index| results[*index] = timed_out()),
            }
        }
    }
    results
}

fn timed_out() -> Settled {
    Settled::Failed(SourceError::unavailable("Service Bus did not answer in time"))
}
