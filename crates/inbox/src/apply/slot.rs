//! Admits a transaction to the pool.

use std::pin::pin;

use super::call::{Cancel, cancelled};
use super::context::CallPhase;
use super::instance::HandlerInstance;
use super::{Batch, BatchDone, BatchFailure, Origin, Task, execute};
use crate::api::Store;
use crate::transaction::pools::HandlerSlot;
use crate::transaction::{Connections, SharedPool};
use crate::waiting::transitions::drop_late_copies;
use handstamp_core::message::Message;

/// Waits for one of the pool's slots, and runs a batch's messages. Returns `None` if the consumer is not registered.
pub(super) async fn admit_and_execute<DB: Store>(
    handler: &HandlerInstance<DB>,
    connections: &Connections<DB>,
    messages: &[&Message],
    batch: &Batch,
    mut cancel: Cancel<'_>,
    phase: &mut CallPhase<DB>,
) -> Result<Option<BatchDone>, BatchFailure> {
    if let (Some(_), Some(waiting)) = (&handler.spec.on_dead, batch.waiting())
        && !matches!(phase, CallPhase::Made(_))
    {
        let ids = waiting.ids();
        // The batch then finds such a row closed, as after an operator's drop.
        let dropped = tokio::select! {
            biased;
            dropped = Box::pin(drop_late_copies(connections, &ids)) => dropped,
            () = cancel.as_mut() => Err(cancelled()),
        };
        dropped.map_err(BatchFailure::elsewhere)?;
    }
    if let Some(waiting) = batch.waiting().filter(|_| !matches!(phase, CallPhase::Made(_))) {
        let followed = tokio::select! {
            biased;
            followed = waiting.follow_dead_letters(connections) => followed,
            () = cancel.as_mut() => Err(cancelled()),
        };
        followed.map_err(BatchFailure::elsewhere)?;
    }
    let is_direct = matches!(batch.origin, Origin::Direct);
    // Storing must not wait for handlers, and a worker's external calls wait for connections of its own.
    if !is_direct && (matches!(batch.task, Task::Store { .. }) || handler.spec.options.lease.is_some()) {
        let running =
            pin!(execute::execute_with_reruns(handler, connections, messages, batch, cancel, phase));
        return SharedPool::of(connections.pool()).scope(running).await;
    }
    let slot = tokio::select! {
        biased;
        slot = HandlerSlot::acquire(connections, is_direct) => slot,
        () = cancel.as_mut() => Err(cancelled()),
    };
    let slot = slot.map_err(BatchFailure::elsewhere)?;
    slot.scope(pin!(execute::execute_with_reruns(handler, connections, messages, batch, cancel, phase))).await
}
