//! Operator lookup and deletion of a single key.

use serde_json::json;
use sqlx::{Database, Pool};

use super::consumers::{self, ConsumerId};
use super::dead_letters::DeadLetter;
use super::retention::SweepRecord;
use super::sweep::ProcessedAt;
use super::transaction::{HOUSEKEEPING, Transaction, acquire, within};
use super::{Store, audit};
use crate::failure::{Failure, FailureKind};

/// A key's inbox entry and dead letters.
#[derive(Clone, Debug)]
pub struct KeyStatus {
    /// When the key was claimed, if it is in the inbox.
    pub stamped_at: Option<ProcessedAt>,
    /// The open and closed dead letters with this key, oldest first.
    pub letters: Vec<DeadLetter>,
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
///
/// # Errors
/// `Environment`.
pub async fn look<DB: Store>(
    pool: &Pool<DB>,
    consumer: ConsumerId,
    key: &[u8],
) -> Result<KeyStatus, Failure> {
    let mut connection = acquire(pool).await?;
    let stamped_at = within(DB::STATEMENT_TIMEOUT, DB::stamped_at(&mut connection, consumer, key));
    let stamped_at = stamped_at.await.map_err(unread)?;
    let letters = within(DB::STATEMENT_TIMEOUT, DB::letters_of(&mut connection, consumer, key));
    Ok(KeyStatus { stamped_at, letters: letters.await.map_err(unread)? })
}

/// Deletes a key and returns when it was claimed. The next unread message with this key will be applied.
///
/// # Errors
/// `Configuration` if the consumer or key does not exist, or the key has an open dead letter; `Environment` or
/// `CommitUnknown`.
pub async fn forget<DB: Store>(
    pool: &Pool<DB>,
    consumer: &str,
    key: NamedKey<'_>,
    reason: &str,
) -> Result<ProcessedAt, Failure> {
    let mut transaction = Transaction::begin(pool, HOUSEKEEPING).await?;
    let connection = transaction.connection();
    let id = consumers::find::<DB>(connection, consumer).await?.id;
    // Lock the sweep record first, as a sweep does, to avoid a deadlock.
    let record = within(DB::STATEMENT_TIMEOUT, DB::lock_sweep(connection, id)).await.map_err(untold)?;
    // Delete before reading dead letters: from here on, no worker parks a message because of this key.
    let forgotten = within(DB::STATEMENT_TIMEOUT, DB::forget(connection, id, key.stored));
    let forgotten = forgotten.await.map_err(|error| Failure::environment("deleting a key", error))?;
    let letters = within(DB::STATEMENT_TIMEOUT, DB::letters_of(connection, id, key.stored));
    let known = KeyStatus { stamped_at: forgotten, letters: letters.await.map_err(unread)? };
    let stamped_at = known.may_be_forgotten(consumer, key.name)?;
    // If this was the oldest key that the last sweep left, the next sweep must not report it as missing.
    if let Some(record) = record.filter(|record| record.oldest == Some(stamped_at)) {
        let record = SweepRecord { oldest: None, ..record };
        within(DB::STATEMENT_TIMEOUT, DB::write_sweep(connection, id, &record)).await.map_err(untold)?;
    }
    let details = json!({
        "key": key.name,
        "stored": key.hex,
        "stamped_at": stamped_at.unix(),
        "reason": reason,
    });
    audit::record::<DB>(connection, "forget", Some(consumer), &details).await?;
    transaction.commit().await?;
    Ok(stamped_at)
}

impl KeyStatus {
    /// Returns the open dead letters.
    pub fn open(&self) -> impl Iterator<Item = &DeadLetter> {
        self.letters.iter().filter(|letter| letter.closed_at.is_none())
    }

    /// Checks that the key can be deleted and returns when it was claimed.
    ///
    /// # Errors
    /// `Configuration` if the key has an open dead letter or is not in the inbox.
    pub fn may_be_forgotten(&self, consumer: &str, key: &str) -> Result<ProcessedAt, Failure> {
        let refuse = |text| Err(Failure::new(FailureKind::Configuration, text));
        if let Some(id) = self.open().map(|letter| letter.id).next() {
            return refuse(format!(
                "key {key} of `{consumer}` has an open dead letter; first run `handstamp dlq replay {id}` \
                 or `handstamp dlq drop {id}`"
            ));
        }
        match self.stamped_at {
            Some(stamped_at) => Ok(stamped_at),
            None => refuse(format!("the inbox of `{consumer}` does not contain key {key}")),
        }
    }
}

fn unread(error: sqlx::Error) -> Failure {
    Failure::environment("looking up a key", error)
}

fn untold(error: sqlx::Error) -> Failure {
    Failure::environment("updating the sweep record", error)
}

/// The SQL for single keys.
pub trait KeyStore: Database {
    /// Returns when a key was claimed, if it is in the inbox.
    fn stamped_at(
        connection: &mut Self::Connection,
        consumer: ConsumerId,
        key: &[u8],
    ) -> impl Future<Output = sqlx::Result<Option<ProcessedAt>>> + Send;

    /// Returns whether a key is in the inbox, or committed and about to appear there. May wait for an open claim.
    fn is_committed(
        connection: &mut Self::Connection,
        consumer: ConsumerId,
        key: &[u8],
    ) -> impl Future<Output = sqlx::Result<bool>> + Send {
        let stamped_at = Self::stamped_at(connection, consumer, key);
        async move { stamped_at.await.map(|at| at.is_some()) }
    }

    /// Returns the dead letters with this key, oldest first.
    fn letters_of(
        connection: &mut Self::Connection,
        consumer: ConsumerId,
        key: &[u8],
    ) -> impl Future<Output = sqlx::Result<Vec<DeadLetter>>> + Send;

    /// Deletes a key and its stored result. Returns when it was claimed, if it existed.
    fn forget(
        connection: &mut Self::Connection,
        consumer: ConsumerId,
        key: &[u8],
    ) -> impl Future<Output = sqlx::Result<Option<ProcessedAt>>> + Send;
}
