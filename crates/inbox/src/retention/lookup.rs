//! Operator lookup and deletion of a single key.

use serde_json::json;
use sqlx::Pool;

use crate::consumers::pruning::{self, SweepRecord};
use crate::db::{self, ConsumerId, Timed as _, acquire, audit, expand, sql};
use crate::failure::{Failure, FailureKind};
use crate::keys::{ProcessedAt, processed_at};
use crate::transaction::{HOUSEKEEPING, Transaction, TransactionStore};
use crate::waiting::{ROW, WaitingRow};

/// A key's inbox entry and dead letters.
#[derive(Clone, Debug)]
pub struct KeyStatus {
    /// When the key was claimed, if it is in the inbox.
    pub processed_at: Option<ProcessedAt>,
    /// The open and closed dead letters with this key, oldest first.
    pub letters: Vec<WaitingRow>,
}

/// A key in its stored and display forms.
#[derive(Clone, Copy, Debug)]
pub struct NamedKey<'a> {
    /// The stored form.
    pub stored: &'a [u8],
    /// The display form.
    pub name: &'a str,
    /// The stored form in hexadecimal.
    pub hex: &'a str,
}

/// Looks up a key's inbox entry and dead letters.
pub async fn look_up<DB: TransactionStore>(
    pool: &Pool<DB>,
    consumer: ConsumerId,
    key: &[u8],
) -> Result<KeyStatus, Failure> {
    let mut connection = acquire(pool).await?;
    let processed_at =
        processed_at::<DB>(&mut connection, consumer, key).timed::<DB>("looking up a key").await?;
    Ok(KeyStatus { processed_at, letters: letters::<DB>(&mut connection, consumer, key).await? })
}

/// Returns the dead letters with this key, oldest first.
async fn letters<DB: TransactionStore>(
    connection: &mut DB::Connection,
    consumer: ConsumerId,
    key: &[u8],
) -> Result<Vec<WaitingRow>, Failure> {
    sql(expand!("{select_rows} WHERE d.consumer = $1 AND d.event_key = $2 ORDER BY d.id", ROW))
        .bind(consumer.0)
        .bind(key)
        .fetch_all(connection)
        .timed::<DB>("looking up a key")
        .await
}

/// Deletes a key and returns when it was claimed. The next unread message with this key will be applied.
///
/// # Errors
/// `Configuration` if the consumer or key does not exist, or the key has an open dead letter; `Environment` or
/// `CommitUnknown`.
pub async fn forget<DB: TransactionStore>(
    pool: &Pool<DB>,
    consumer: &str,
    key: NamedKey<'_>,
    reason: &str,
) -> Result<ProcessedAt, Failure> {
    let mut transaction = Transaction::begin(pool, HOUSEKEEPING).await?;
    let connection = transaction.connection();
    let id = db::consumer::find::<DB>(connection, consumer).await?.id;
    // Lock the sweep record first, as a sweep does, to avoid a deadlock.
    let record = pruning::lock_sweep::<DB>(connection, id).await?;
    // Delete before reading dead letters: from here on, no worker parks a message because of this key.
    let processed_at = delete::<DB>(connection, id, key.stored, record.as_ref()).await?;
    let letters = letters::<DB>(connection, id, key.stored).await?;
    let status = KeyStatus { processed_at, letters };
    let processed_at = status.check_deletable(consumer, key.name)?;
    let details = json!({
        "key": key.name,
        "stored": key.hex,
        "stamped_at": processed_at.unix(),
        "reason": reason,
    });
    audit::record::<DB>(connection, "forget", Some(consumer), &details).await?;
    transaction.commit().await?;
    Ok(processed_at)
}

/// Deletes a key and its result, and returns when it was claimed. The transaction has locked the sweep `record`.
pub(crate) async fn delete<DB: TransactionStore>(
    connection: &mut DB::Connection,
    id: ConsumerId,
    key: &[u8],
    record: Option<&SweepRecord>,
) -> Result<Option<ProcessedAt>, Failure> {
    let deleted: Vec<ProcessedAt> = sql("
        WITH plain AS (
            DELETE FROM handstamp.inbox WHERE consumer = $1 AND key = $2 RETURNING at
        ), by_day AS (
            DELETE FROM handstamp.inbox_by_day WHERE consumer = $1 AND key = $2 RETURNING at
        ), result AS (
            DELETE FROM handstamp.results WHERE consumer = $1 AND event_key = $2
        )
        SELECT at FROM plain UNION ALL SELECT at FROM by_day")
    .sqlite(
        "DELETE FROM handstamp.inbox WHERE consumer = $1 AND key = $2 RETURNING at;
         DELETE FROM handstamp.results WHERE consumer = $1 AND event_key = $2",
    )
    .bind(id.0)
    .bind(key)
    .fetch_all(connection)
    .timed::<DB>("deleting a key")
    .await?;
    let processed_at = deleted.first().copied();
    // If this was the oldest key that the last sweep left, the next sweep must not report it as missing.
    if let Some(record) = record.filter(|record| processed_at.is_some() && record.oldest == processed_at) {
        pruning::write_sweep::<DB>(connection, id, &SweepRecord { oldest: None, ..record.clone() }).await?;
    }
    Ok(processed_at)
}

impl KeyStatus {
    /// Returns the open dead letters.
    pub fn open(&self) -> impl Iterator<Item = &WaitingRow> {
        self.letters.iter().filter(|letter| letter.closed_at.is_none())
    }

    /// Checks that the key can be deleted and returns when it was claimed.
    ///
    /// # Errors
    /// `Configuration` if the key has an open dead letter or is not in the inbox.
    pub fn check_deletable(&self, consumer: &str, key: &str) -> Result<ProcessedAt, Failure> {
        let refuse = |text| Err(Failure::new(FailureKind::Configuration, text));
        if let Some(id) = self.open().map(|letter| letter.id).next() {
            return refuse(format!(
                "key {key} of `{consumer}` has an open dead letter; first run `handstamp dlq replay {id}` \
                 or `handstamp dlq drop {id}`"
            ));
        }
        match self.processed_at {
            Some(processed_at) => Ok(processed_at),
            None => refuse(format!("the inbox of `{consumer}` does not contain key {key}")),
        }
    }
}
