//! Delivers an event to a handler as a broker's message, so that a dead letter holds its key.

use std::future::pending;
use std::sync::Arc;

use sqlx::Pool;

use crate::attempt::OnJobFailure;
use handstamp_core::message::Message;
use handstamp_flow::{AbortReason, OnFailure, Outcome, ends_attempts};
use handstamp_inbox::api::Store;
use handstamp_inbox::apply::{Batch, Consumer, Disposition, Origin, QueueOrigin, Task};
use handstamp_inbox::failure::{Failure, report};
use handstamp_inbox::transaction::Connections;

/// Applies, stores or parks an event. Returns a failure that the run does not retry, or that a worker would not park.
pub(crate) async fn deliver<DB: Store>(
    pool: &Pool<DB>,
    consumer: &Consumer<DB>,
    (topic, message): (&str, &Message),
    on_failure: OnJobFailure,
) -> Result<Option<Disposition>, Failure> {
    let unit = message.key().map(|key| key.to_vec().into());
    let queue =
        QueueOrigin { name: Arc::from(topic), units: vec![unit], keeps_order: true, server_started_ms: None };
    let mut batch = Batch { origin: Origin::Queue(queue), ..Batch::direct() };
    let policy = consumer.spec().options.failures;
    loop {
        let failure =
            match consumer.run(&Connections::of(pool), &[message], &batch, Box::pin(pending())).await {
                Ok(done) => return Ok(done.dispositions.first().copied()),
                Err(failed) => failed.failure,
            };
        let outcome = Outcome::from(AbortReason::from(failure.kind()));
        let is_handled =
            outcome == Outcome::Rejected || (outcome == Outcome::Failed && on_failure == OnJobFailure::Retry);
        let may_park =
            is_handled && policy.on_failure == OnFailure::Park && matches!(batch.task, Task::Apply);
        let Some(reason) = failure.reason().filter(|_| may_park) else { return Err(failure) };
        if ends_attempts(outcome, batch.attempt, policy.attempts) {
            batch.task = Task::Park { reason, error: report(&failure), attempts: batch.attempt };
        } else {
            batch.attempt += 1;
        }
    }
}
