use std::collections::BTreeSet;

use super::cause::ParkCause;
use super::context::BatchContext;
use super::read::DecodedMessage;
use super::{Origin, Task};
use crate::api::Store;
use crate::compact::CollectTree as _;
use crate::db::{ConsumerId, Timed as _, within};
use crate::failure::{CancelCause, Failure, FailureKind, Reason};
use crate::keys;
use crate::transaction::{Connections, HOUSEKEEPING, Transaction};
use crate::waiting::{self, NewRow, order_keys, transitions};
use handstamp_core::error::storable;
use handstamp_core::failpoint::{self, Point};
use handstamp_flow::Millis;

/// Writes dead letters for messages whose handler ended the transaction. Their keys may be committed, so this changes
/// neither the keys nor the progress.
pub(super) async fn park_in_doubt<DB: Store>(
    connections: &Connections<DB>,
    rows: &[NewRow<'_>],
    failure: Failure,
) -> Failure {
    let parked = async {
        let mut transaction = Transaction::begin(connections.pool(), HOUSEKEEPING).await?;
        for row in rows {
            write(&mut transaction, row).await?;
        }
        transaction.commit().await
    };
    match parked.await {
        Ok(()) => failure,
        Err(park_failure) => {
            let text = format!("{failure} (parking the affected messages also failed: {park_failure})");
            Failure::new(FailureKind::TransactionEnded, text)
        }
    }
}

impl ParkCause {
    pub(super) fn letter<'a, DB: Store>(
        &'a self,
        context: &BatchContext<'a, DB>,
        decoded: &'a DecodedMessage<'_>,
        consumer: ConsumerId,
        order_key: Option<&'a [u8]>,
        sequence: Option<(&'a [u8], i64)>,
    ) -> NewRow<'a> {
        let retry_in = context
            .retries
            .filter(|_| self.reason == Reason::Failed)
            .and_then(|schedule| schedule.delay(Millis(0)));
        NewRow {
            retry_in: retry_in.map(Into::into),
            failed_build: None,
            is_set_apart: false,
            consumer,
            reason: self.reason,
            error: &self.error,
            attempts: self.attempts,
            message: decoded.message,
            key: decoded.stored.as_deref(),
            tenant: decoded.tenant_name(),
            unit: decoded.unit,
            order_key,
            sequence,
            position: context.position(decoded.message),
            source: if let Origin::Queue(queue) = &context.batch.origin {
                &queue.name
            } else {
                waiting::DIRECT_SOURCE
            },
        }
    }
}

/// Writes a row that blocks later messages with its order key. Returns its id, unless the message already has
/// one.
pub(super) async fn write_blocking<DB: Store>(
    transaction: &mut Transaction<DB>,
    row: &NewRow<'_>,
) -> Result<Option<i64>, Failure> {
    block_successors(transaction, row).await?;
    let id = write(transaction, row).await?;
    // The message's row may lack the order key, and nothing would then lift the block.
    if let (None, Some(order_key)) = (id, row.order_key) {
        order_keys::unblock_if_unused::<DB>(transaction.connection(), row.consumer, order_key).await?;
    }
    Ok(id)
}

/// Blocks later messages with the row's order key. For a `Blocked` message, checks that the block still exists.
///
/// # Errors
/// Fails with `Cancelled` if the block was lifted, so that the message can run now.
async fn block_successors<DB: Store>(
    transaction: &mut Transaction<DB>,
    row: &NewRow<'_>,
) -> Result<(), Failure> {
    let Some(order_key) = row.order_key else { return Ok(()) };
    let connection = transaction.connection();
    if row.reason != Reason::Blocked {
        return order_keys::block::<DB>(connection, row.consumer, order_key).await;
    }
    let is_blocked = keys::is_blocked::<DB>(connection, row.consumer, order_key);
    if is_blocked.timed::<DB>("blocking messages behind a dead letter").await? {
        return Ok(());
    }
    Err(Failure::cancelled(
        CancelCause::Unblocked,
        "the blocking dead letter was replayed or dropped concurrently",
    ))
}

/// Writes a row in the open transaction. Returns its id, unless the message already has one.
pub(super) async fn write<DB: Store>(
    transaction: &mut Transaction<DB>,
    row: &NewRow<'_>,
) -> Result<Option<i64>, Failure> {
    let error = storable(row.error);
    let row = NewRow { error: &error, ..*row };
    let id = waiting::park::<DB>(transaction.connection(), &row).timed::<DB>("writing a dead letter").await?;
    failpoint::reached(Point::InDeadLetter);
    Ok(id)
}

/// Writes stored messages in the open transaction.
pub(super) async fn store<DB: Store>(
    transaction: &mut Transaction<DB>,
    context: &BatchContext<'_, DB>,
    consumer: ConsumerId,
    messages: &mut [DecodedMessage<'_>],
) -> Result<(), Failure> {
    let failed = |error| Failure::environment("storing messages", error);
    let (attempts, delay) = match context.batch.task {
        Task::Store { attempts, delay, .. } => (attempts, Some(delay)),
        _ => (0, None),
    };
    let cause = ParkCause { reason: Reason::Stored, error: String::new(), attempts };
    let mut rows = Vec::with_capacity(messages.len());
    for decoded @ DecodedMessage { order_key, unit_key, version, .. } in &*messages {
        let sequence = version
            .as_ref()
            .filter(|_| context.start.is_some())
            .map(|version| (&*version.entity, version.number));
        let order_key = unit_key.as_ref().or(order_key.as_ref()).map(<[u8; 16]>::as_slice);
        let row = cause.letter(context, decoded, consumer, order_key, sequence);
        rows.push(NewRow { retry_in: delay, ..row });
    }
    let keys: BTreeSet<_> =
        rows.iter().filter_map(|row| row.order_key).filter(|_| context.stored_block).collect_set();
    for key in &keys {
        order_keys::block::<DB>(transaction.connection(), consumer, key).await?;
    }
    // Dropping one of these later advances its entity, which must exist by then.
    let entities: BTreeSet<_> = rows.iter().filter_map(|row| Some(row.sequence?.0)).collect_set();
    let inserted = if entities.is_empty() {
        within(DB::STATEMENT_TIMEOUT, transitions::store_all::<DB>(transaction.connection(), &rows)).await
    } else {
        let entities = Vec::from_iter(entities);
        let waiting = DB::lock_versions(transaction.connection(), consumer, &entities, context.start);
        within(DB::STATEMENT_TIMEOUT, waiting).await.map(|_| false)
    };
    if !inserted.map_err(failed)? {
        for row in &rows {
            write(transaction, row).await?;
        }
        // Nothing was stored for a key whose messages already had rows.
        for key in &keys {
            order_keys::unblock_if_unused::<DB>(transaction.connection(), consumer, key).await?;
        }
    }
    Ok(())
}
