//! Repairs a consumer's progress after log truncation.

use std::ops::Range;

use sqlx::Pool;

use super::Store;
use super::consumers;
use super::progress::{self, TrackedPartition, UNKNOWN_END};
use super::transaction::{HOUSEKEEPING, Transaction, within};
use crate::failure::{Failure, FailureKind};
use handstamp_flow::truncation::{Divergence, Hazard, Recovery};
use handstamp_flow::{NextOffset, ProcessedOffsets};

/// Rewinds a progress row, or marks it so that it stays halted until an operator resets it.
///
/// # Errors
/// `Superseded` if the row was reset meanwhile; `Environment` or `CommitUnknown`.
pub async fn recover<DB: Store>(
    pool: &Pool<DB>,
    name: &str,
    partition: &TrackedPartition,
    divergence: Divergence,
    log: Range<i64>,
    handler: Option<Hazard>,
) -> Result<Recovery, Failure> {
    let failed = |error| Failure::environment("recovering from log truncation", error);
    let mut transaction = Transaction::begin(pool, HOUSEKEEPING).await?;
    let connection = transaction.connection();
    let consumer = consumers::find::<DB>(connection, name).await?;
    let state = within(DB::STATEMENT_TIMEOUT, async {
        let known = DB::known_offsets(connection, consumer.id, partition).await?;
        let rows = DB::progress(connection, consumer.id, &partition.topic).await?;
        let pruned =
            DB::sweep_record(connection, consumer.id).await?.and_then(|record| record.forgotten_before);
        let dropped = DB::has_dropped_letters(connection, consumer.id, partition, log.start).await?;
        let history = pruned.map(|_| Hazard::PrunedKeys).or(dropped.then_some(Hazard::DroppedLetters));
        Ok((known, rows.into_iter().find(|row| row.partition == *partition), history))
    });
    let (Some(known), Some(row), history) = state.await.map_err(failed)? else {
        return Err(Failure::new(FailureKind::Superseded, "the progress was reset or removed concurrently"));
    };
    let recovery = divergence.recovery(log, &known, handler, history);
    if let Recovery::Rewind(offset) = recovery {
        let known = ProcessedOffsets { log_end: Some(NextOffset(offset)), ..known };
        progress::write_reset::<DB>(
            connection,
            "log truncation",
            &consumer,
            partition,
            row.next.min(offset),
            &known,
        )
        .await?;
    } else {
        let log_end = if let Divergence::At(offset) = divergence { offset } else { UNKNOWN_END };
        let noted = DB::note_log_end(connection, consumer.id, partition, log_end);
        within(DB::STATEMENT_TIMEOUT, noted).await.map_err(failed)?;
    }
    transaction.commit().await?;
    Ok(recovery)
}
