//! Repairs a consumer's progress after log truncation.

use std::ops::Range;

use sqlx::Pool;

use super::UNKNOWN_END;
use crate::consumers::{progress, pruning};
use crate::db::{self, Timed as _, sql};
use crate::failure::{Failure, FailureKind};
use crate::transaction::{HOUSEKEEPING, Transaction, TransactionStore};
use handstamp_core::partition::TrackedPartition;
use handstamp_flow::truncation::{Divergence, Hazard, Recovery};
use handstamp_flow::{NextOffset, ProcessedOffsets};

/// Rewinds a progress row, or marks it so that it stays halted until an operator resets it.
///
/// # Errors
/// `Superseded` if the row was reset meanwhile; `Environment` or `CommitUnknown`.
pub async fn recover<DB: TransactionStore>(
    pool: &Pool<DB>,
    name: &str,
    partition: &TrackedPartition,
    divergence: Divergence,
    log: Range<i64>,
    handler: Option<Hazard>,
) -> Result<Recovery, Failure> {
    let mut transaction = Transaction::begin(pool, HOUSEKEEPING).await?;
    let connection = transaction.connection();
    let consumer = db::consumer::find::<DB>(connection, name).await?;
    let processed = progress::lock_offsets::<DB>(connection, consumer.id, partition).await?;
    let rows = progress::rows::<DB>(connection, consumer.id, &partition.topic).await?;
    let pruned = pruning::sweep_record::<DB>(connection, consumer.id)
        .await?
        .and_then(|record| record.forgotten_before);
    let has_dropped: bool = sql(r#"
        SELECT EXISTS (SELECT 1 FROM handstamp.dead_letters
                       WHERE consumer = $1 AND topic = $2 AND partition = $3 AND "offset" >= $4
                         AND outcome = 'dropped')"#)
    .bind(consumer.id.0)
    .bind(&*partition.topic)
    .bind(partition.partition)
    .bind(log.start)
    .fetch_one(connection)
    .timed::<DB>("recovering from log truncation")
    .await?;
    let history = pruned.map(|_| Hazard::PrunedKeys).or(has_dropped.then_some(Hazard::DroppedLetters));
    let (Some(processed), Some(row)) = (processed, rows.into_iter().find(|row| row.partition == *partition))
    else {
        return Err(Failure::new(FailureKind::Superseded, "the progress was reset or removed concurrently"));
    };
    let recovery = divergence.recovery(log, &processed, handler, history);
    if let Recovery::Rewind(offset) = recovery {
        let processed = ProcessedOffsets { log_end: Some(NextOffset(offset)), ..processed };
        progress::write_reset::<DB>(
            connection,
            "log truncation",
            &consumer,
            partition,
            row.next.min(offset),
            &processed,
        )
        .await?;
    } else {
        let log_end = if let Divergence::At(offset) = divergence { offset } else { UNKNOWN_END };
        sql("
            UPDATE handstamp.progress SET log_end = {least log_end, $5}
            WHERE consumer = $1 AND topic = $2 AND partition = $3 AND incarnation = $4")
        .bind(consumer.id.0)
        .bind(&*partition.topic)
        .bind(partition.partition)
        .bind(partition.incarnation)
        .bind(log_end)
        .execute(connection)
        .timed::<DB>("recovering from log truncation")
        .await?;
    }
    transaction.commit().await?;
    Ok(recovery)
}
