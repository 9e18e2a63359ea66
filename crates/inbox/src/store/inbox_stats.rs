//! Per-consumer table statistics for operators.

use std::collections::BTreeMap;

use sqlx::{Database, Pool};

use super::Store;
use super::consumers::ConsumerId;
use super::dead_letters::HeldState;
use super::sweep::ProcessedAt;
use super::transaction::{HOUSEKEEPING, Transaction, acquire, within};
use crate::failure::Failure;

/// Row counts of the inbox tables.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct InboxStats {
    /// Whether the key counts are exact. Otherwise they are estimated from a sample.
    pub counted: bool,
    /// The counts per consumer. Consumers without rows are omitted.
    pub shares: BTreeMap<ConsumerId, ConsumerStats>,
}

/// Row counts for one consumer.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ConsumerStats {
    /// The number of stored keys.
    pub keys: u64,
    /// When the oldest key was claimed. `None` if the count is an estimate.
    pub oldest: Option<ProcessedAt>,
    /// The number of open dead letters, by reason.
    pub letters: BTreeMap<String, u64>,
    /// How many of those will be retried automatically.
    pub retrying: u64,
    /// The number of messages stored for background processing (`mode = stored`).
    pub stored: u64,
    /// The number of order keys blocked by a dead letter.
    pub blocked: u64,
}

/// One consumer's key count.
#[derive(Clone, Copy, Debug)]
pub struct KeyCount {
    /// The consumer.
    pub consumer: ConsumerId,
    /// The number of keys.
    pub keys: u64,
    /// When the oldest sampled key was claimed.
    pub oldest: Option<ProcessedAt>,
}

/// One consumer's open rows of `dead_letters` with one reason.
#[derive(Clone, Debug)]
pub struct LetterCount {
    /// The consumer.
    pub consumer: ConsumerId,
    /// The reason.
    pub reason: String,
    /// The number of rows.
    pub open: u64,
    /// How many of them will be retried automatically.
    pub retrying: u64,
}

/// Collects table statistics. On PostgreSQL, reads at most about `pages` pages of keys.
///
/// # Errors
/// `Environment`.
pub async fn inbox_stats<DB: Store>(pool: &Pool<DB>, pages: u32) -> Result<InboxStats, Failure> {
    let unread = |error| Failure::environment("reading inbox statistics", error);
    let mut connection = acquire(pool).await?;
    let keys = within(HOUSEKEEPING, DB::key_counts(&mut connection, pages)).await;
    let (counted, keys) = keys.map_err(unread)?;
    let letters = within(DB::STATEMENT_TIMEOUT, DB::open_letters(&mut connection)).await.map_err(unread)?;
    let blocked = within(DB::STATEMENT_TIMEOUT, DB::blocked_orders(&mut connection)).await.map_err(unread)?;
    let mut shares: BTreeMap<ConsumerId, ConsumerStats> = BTreeMap::new();
    for KeyCount { consumer, keys, oldest } in keys {
        let share = shares.entry(consumer).or_default();
        (share.keys, share.oldest) = (keys, oldest.filter(|_| counted));
    }
    for LetterCount { consumer, reason, open: count, retrying } in letters {
        let share = shares.entry(consumer).or_default();
        share.retrying += retrying;
        if HeldState::of(&reason) == HeldState::Queued {
            share.stored = count;
        } else {
            share.letters.insert(reason, count);
        }
    }
    for (consumer, count) in blocked {
        shares.entry(consumer).or_default().blocked = count;
    }
    Ok(InboxStats { counted, shares })
}

/// A consumer's backlog of stored messages.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Waiting {
    /// The number of messages, capped at 100,000.
    pub messages: i64,
    /// When the oldest was stored, in Unix seconds.
    pub oldest: Option<i64>,
}

/// Returns a consumer's backlog of stored messages.
///
/// # Errors
/// `Environment`.
pub async fn stored<DB: Store>(pool: &Pool<DB>, consumer: ConsumerId) -> Result<Waiting, Failure> {
    let mut transaction = Transaction::begin(pool, HOUSEKEEPING).await?;
    let counted = within(DB::STATEMENT_TIMEOUT, async {
        DB::prepare_search(transaction.connection()).await?;
        DB::stored_messages(transaction.connection(), consumer).await
    });
    let waiting = counted.await.map_err(|error| Failure::environment("counting stored messages", error))?;
    transaction.commit().await.map(|()| waiting)
}

/// The SQL for table statistics.
pub trait StatsStore: Database {
    /// Counts each consumer's keys. The flag is `true` for exact counts, and `false` for estimates from about `pages`
    /// pages.
    fn key_counts(
        connection: &mut Self::Connection,
        pages: u32,
    ) -> impl Future<Output = sqlx::Result<(bool, Vec<KeyCount>)>> + Send;

    /// Counts open dead letters by consumer and reason.
    fn open_letters(
        connection: &mut Self::Connection,
    ) -> impl Future<Output = sqlx::Result<Vec<LetterCount>>> + Send;

    /// Returns a consumer's backlog of stored messages.
    fn stored_messages(
        connection: &mut Self::Connection,
        consumer: ConsumerId,
    ) -> impl Future<Output = sqlx::Result<Waiting>> + Send;

    /// Counts each consumer's order keys that are blocked by a dead letter.
    fn blocked_orders(
        connection: &mut Self::Connection,
    ) -> impl Future<Output = sqlx::Result<Vec<(ConsumerId, u64)>>> + Send;
}
