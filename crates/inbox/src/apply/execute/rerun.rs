//! Reruns a batch at once after a failure that must not cost it an attempt.

use std::time::Duration;

use super::prepare::execute_once;
use crate::api::Store;
use crate::apply::call::Cancel;
use crate::apply::context::CallPhase;
use crate::apply::instance::HandlerInstance;
use crate::apply::learned::UNOBSERVED;
use crate::apply::{Batch, BatchDone, BatchFailure, Origin};
use crate::db::hints;
use crate::failure::CancelCause;
use crate::server;
use crate::transaction::Connections;
use handstamp_core::message::Message;

/// A call that ends this soon would have counted under any usual lock timeout, watched or not.
const QUICK_CALL: Duration = Duration::from_millis(500);

/// What earlier failures have changed about a transaction.
#[derive(Clone, Copy)]
pub(super) struct Precautions {
    /// See [`UNOBSERVED`].
    pub(super) is_unobserved: bool,
    /// Whether its connection prepares its statements again, because the schema has changed.
    pub(super) clears_statements: bool,
}

/// Runs a batch's messages. Returns `None` if the consumer is not registered.
pub(in crate::apply) async fn execute_with_reruns<DB: Store>(
    handler: &HandlerInstance<DB>,
    connections: &Connections<DB>,
    messages: &[&Message],
    batch: &Batch,
    mut cancel: Cancel<'_>,
    phase: &mut CallPhase<DB>,
) -> Result<Option<BatchDone>, BatchFailure> {
    let mut conflicts = 0;
    let mut precautions =
        Precautions { is_unobserved: UNOBSERVED.contains(handler.spec.type_id), clears_statements: false };
    loop {
        let run = Box::pin(execute_once(
            handler,
            connections,
            messages,
            batch,
            cancel.as_mut(),
            phase,
            precautions,
        ));
        // Only the application knows when its own transaction commits.
        let result = if connections.is_joined() {
            run.await
        } else {
            hints::after_commit(|| server::address(connections.pool()), run).await
        };
        match result {
            Err(failed) if failed.sharing.needs_precaution => {}
            // The live batches that waited behind this one are backing off, so its unit is probably free now.
            Err(failed)
                if failed.failure.cancel_cause() == Some(CancelCause::OldSnapshot)
                    && batch.waiting().is_some()
                    && conflicts == 0 =>
            {
                conflicts = 1;
            }
            Err(failed) if messages.len() == 1 && failed.failure.is_unobserved() => {
                tracing::warn!(
                    consumer = handler.spec.consumer,
                    "failed to watch a slow call for lock waits, so it runs again, and only the handler's `timeout` limits \
                     them; watching needs a spare connection with the same login"
                );
                precautions.is_unobserved = true;
                UNOBSERVED.insert(handler.spec.type_id);
            }
            // A worker retries on a new connection, but the sender of a direct call may never resend.
            Err(failed)
                if failed.failure.is_stale_statement()
                    && matches!(batch.origin, Origin::Direct)
                    && !precautions.clears_statements =>
            {
                precautions.clears_statements = true;
            }
            // The application's transaction keeps its snapshot, so only the application can retry.
            Err(failed) if failed.failure.is_serialization_failure() && connections.is_joined() => {
                return Err(failed);
            }
            Err(failed) if messages.len() == 1 && failed.failure.is_serialization_failure() => {
                conflicts += 1;
                let seed = uuid::Uuid::now_v7().as_u64_pair().1;
                let delay = handstamp_flow::serialization_delay(conflicts, seed).ok_or(failed)?;
                tokio::time::sleep(Duration::from_millis(delay.0)).await;
            }
            Err(failed) if failed.sharing.mispredicted => handler.forecast().missed(),
            Ok(Some(done)) => {
                if precautions.is_unobserved && done.times.handlers < QUICK_CALL {
                    UNOBSERVED.remove(handler.spec.type_id);
                }
                handler.forecast().committed(done.dispositions.len(), !done.duplicates.is_empty());
                return Ok(Some(done));
            }
            ended => return ended,
        }
    }
}
