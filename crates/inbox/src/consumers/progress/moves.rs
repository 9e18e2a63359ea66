//! Moves several progress rows in one transaction.

use sqlx::Pool;

use super::{TrackedPartition, lock_offsets, rows, write_reset};
use crate::db::consumer::find;
use crate::failure::Failure;
use crate::transaction::{HOUSEKEEPING, Transaction, TransactionStore};

/// A consumer's name, a partition, and the offset at which it resumes there.
pub type Move<'a> = (&'a str, TrackedPartition, i64);

/// Moves rows to a predecessor's offsets, and creates those that are missing. A row that has come as far stays.
pub async fn skip_to<DB: TransactionStore>(pool: &Pool<DB>, moves: &[Move<'_>]) -> Result<(), Failure> {
    write(pool, "follow predecessor", moves, true).await
}

/// Like [`reset`](super::reset), for rows of which a worker must see all or none.
pub async fn reset_all<DB: TransactionStore>(pool: &Pool<DB>, moves: &[Move<'_>]) -> Result<(), Failure> {
    write(pool, "progress reset", moves, false).await
}

async fn write<DB: TransactionStore>(
    pool: &Pool<DB>,
    action: &str,
    moves: &[Move<'_>],
    only_forward: bool,
) -> Result<(), Failure> {
    let mut transaction = Transaction::begin(pool, HOUSEKEEPING).await?;
    let connection = transaction.connection();
    for (name, partition, next) in moves {
        let consumer = find::<DB>(connection, name).await?;
        let processed = lock_offsets::<DB>(connection, consumer.id, partition).await?;
        if only_forward && processed.is_some() {
            let stored = rows::<DB>(connection, consumer.id, &partition.topic).await?;
            if stored.iter().any(|row| row.partition.partition == partition.partition && row.next >= *next) {
                continue;
            }
        }
        write_reset::<DB>(connection, action, &consumer, partition, *next, &processed.unwrap_or_default())
            .await?;
    }
    transaction.commit().await
}
