//! Rewinds a consumer so that it rereads a topic by its event keys alone, and so applies what it had filtered.

use sqlx::Pool;

use super::{Progress, lock_offsets, rows, write_reset};
use crate::consumers::key_history;
use crate::consumers::pruning::{self, SweepRecord};
use crate::db::{Consumer, ConsumerId, Timed as _, sql};
use crate::failure::{Failure, FailureKind};
use crate::transaction::{HOUSEKEEPING, Transaction, TransactionStore};
use handstamp_core::partition::TrackedPartition;
use handstamp_flow::NextOffset;
use handstamp_flow::reread::{Reread, RereadPartition};

/// An operator's request to reread a topic.
#[derive(Clone, Copy, Debug)]
pub struct RereadRequest<'a> {
    pub consumer: &'a Consumer,
    pub topic: &'a str,
    /// The `when` filter of each of its running workers.
    pub filters: &'a [String],
    /// Whether the operator rules out what the database cannot.
    pub assumes_complete: bool,
    /// Whether to write the change, and not only plan it.
    pub is_confirmed: bool,
}

/// Rewinds all partitions in one transaction, which fences running workers as a reset does. Returns each row as it was,
/// with its new start offset. `log_start` returns a partition's first offset, or `None` if the brokers have another log.
///
/// # Errors
/// `Configuration` if an event could be applied twice; `Superseded`, `Environment` or `CommitUnknown`. Retrying is safe.
pub async fn rewind<DB: TransactionStore>(
    pool: &Pool<DB>,
    request: RereadRequest<'_>,
    log_start: impl Fn(&TrackedPartition) -> Option<i64>,
) -> Result<Vec<(Progress, i64)>, Failure> {
    let RereadRequest { consumer, topic, filters, assumes_complete, is_confirmed } = request;
    let mut transaction = Transaction::begin(pool, HOUSEKEEPING).await?;
    let connection = transaction.connection();
    // The locks come before the checks, so that nothing is pruned or parked in between.
    let sweep = pruning::lock_sweep::<DB>(connection, consumer.id).await?;
    let stored = rows::<DB>(connection, consumer.id, topic).await?;
    let mut partitions = Vec::with_capacity(stored.len());
    for row in &stored {
        let Some(processed) = lock_offsets::<DB>(connection, consumer.id, &row.partition).await? else {
            let text = "the progress was reset or removed concurrently; run the command again";
            return Err(Failure::new(FailureKind::Superseded, text));
        };
        let low = log_start(&row.partition).map(NextOffset);
        partitions.push(RereadPartition { low, next: NextOffset(row.next), processed });
    }
    let history = key_history::read::<DB>(connection, consumer, sweep.as_ref()).await?;
    let has_waiting = has_waiting::<DB>(connection, consumer.id).await?;
    let reread = Reread { history, partitions, has_waiting, filters: filters.to_vec(), assumes_complete };
    let rewound = reread.decide().map_err(|refusal| {
        let text = format!("`{}` cannot reread topic `{topic}`: {refusal}", consumer.name);
        Failure::new(FailureKind::Configuration, text)
    })?;
    if is_confirmed {
        for (Progress { partition, .. }, processed) in stored.iter().zip(&rewound) {
            let action = "progress apply-filtered";
            write_reset::<DB>(connection, action, consumer, partition, processed.passed.0, processed).await?;
            suspend_pruning::<DB>(connection, consumer.id, partition).await?;
        }
        // A sweep in progress has already computed its cutoff. It stops once it has lost its lease.
        if let Some(sweep) = sweep {
            let released = SweepRecord { sweeper: None, held_until: None, ..sweep };
            pruning::write_sweep::<DB>(connection, consumer.id, &released).await?;
        }
    }
    transaction.commit().await?;
    Ok(stored.into_iter().zip(rewound.iter().map(|processed| processed.passed.0)).collect())
}

/// Returns whether a broker's messages wait in the database. The reread would not find their rows, because a claim
/// looks for those only at processed offsets.
async fn has_waiting<DB: TransactionStore>(
    connection: &mut DB::Connection,
    consumer: ConsumerId,
) -> Result<bool, Failure> {
    sql("
        SELECT EXISTS (SELECT 1 FROM handstamp.dead_letters
                       WHERE consumer = $1 AND closed_at IS NULL AND source IS DISTINCT FROM 'apply')")
    .bind(consumer.0)
    .fetch_one(connection)
    .timed::<DB>("looking for waiting messages")
    .await
}

/// Marks a partition as never caught up, so that no key is pruned before the reread has used it. Unlike a delete, the
/// upsert waits for a sweeper that is inserting the row.
async fn suspend_pruning<DB: TransactionStore>(
    connection: &mut DB::Connection,
    consumer: ConsumerId,
    partition: &TrackedPartition,
) -> Result<(), Failure> {
    sql("
        INSERT INTO handstamp.caught_up (consumer, topic, partition, cluster, topic_id) VALUES ($1, $2, $3, $4, $5)
        ON CONFLICT (consumer, topic, partition) DO UPDATE SET caught_up_at = NULL, mark_at = NULL, mark_end = NULL")
    .bind(consumer.0)
    .bind(&*partition.topic)
    .bind(partition.partition)
    .bind(&*partition.cluster)
    .bind(partition.topic_id)
    .execute(connection)
    .timed::<DB>("suspending pruning")
    .await
    .map(drop)
}
