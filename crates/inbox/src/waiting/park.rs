//! Writes a message to the `dead_letters` table.

use std::time::Duration;

use sha2::{Digest, Sha256};
use uuid::Uuid;

use super::{tenants, transitions};
use crate::db::{self, ConsumerId, id_sequences, sql};
use crate::failure::Reason;
use crate::transaction::TransactionStore;
use handstamp_core::message::Message;
use handstamp_core::partition::TrackedPartition;
use handstamp_flow::Build;

/// How much of a stored digest always comes from its message.
pub(crate) const PREFIX_BYTES: usize = 16;

/// A message to insert into the `dead_letters` table.
#[derive(Clone, Copy, Debug)]
pub struct NewRow<'a> {
    /// The consumer that parks the message.
    pub consumer: ConsumerId,
    /// The reason for parking it.
    pub reason: Reason,
    /// The error text, sanitized for storage.
    pub error: &'a str,
    /// The number of attempts.
    pub attempts: u32,
    pub message: &'a Message,
    /// The stored form of its key, if it has one.
    pub key: Option<&'a [u8]>,
    /// The order key. Later messages with the same one wait behind this message.
    pub order_key: Option<&'a [u8]>,
    /// The entity and version, if versions must be applied in sequence.
    pub sequence: Option<(&'a [u8], i64)>,
    /// The partition and offset. They are unique per consumer, so a redelivery adds no row. Without them,
    /// [`digest`](Self::digest) identifies the message.
    pub position: Option<(&'a TrackedPartition, i64)>,
    /// The queue's name, or [`DIRECT_SOURCE`](crate::waiting::DIRECT_SOURCE). Unused if the message has a position.
    pub source: &'a str,
    pub tenant: Option<&'a [u8]>,
    /// Whether its digest includes its tenant, because another tenant's equal message has the plain one. [`park`] sets this.
    pub is_set_apart: bool,
    /// A hash of its ordering unit at a queue broker, or [`NO_UNIT`](crate::waiting::NO_UNIT).
    pub unit: i32,
    /// The delay of its first automatic retry, if it gets one.
    pub retry_in: Option<Duration>,
    /// The build that cannot apply it, if another is to try.
    pub failed_build: Option<Build>,
}

impl NewRow<'_> {
    /// Returns in how many seconds a worker is to run it.
    pub(super) fn due_in(&self) -> Option<i32> {
        self.retry_in.map(db::seconds).or((self.reason == Reason::Stored).then_some(0))
    }

    /// Returns the column `turn` of a stored message: that of its tenant, or the hash of a key that orders nothing.
    pub(crate) fn key_hash(&self) -> Option<i32> {
        let of_key = || self.message.ordering_key().filter(|_| self.order_key.is_none()).map(key_hash);
        self.tenant.map(tenants::turn).or_else(of_key).filter(|_| self.reason == Reason::Stored)
    }

    /// Returns whether it starts a schedule of retries.
    pub(super) fn is_retrying(&self) -> bool {
        self.retry_in.is_some() && self.reason != Reason::Stored
    }

    /// Returns the column `payload_digest`. A Kafka record needs it only to be told from a correction after its erasure.
    pub(super) fn stored_digest(&self) -> Option<[u8; 32]> {
        (self.position.is_none() || self.key.is_some()).then(|| self.digest())
    }

    /// Returns the [`digest`] of the message, or a unique one if it waits without a key. With `mode = upsert`, an
    /// equal message may undo one in between.
    #[must_use]
    pub fn digest(&self) -> [u8; 32] {
        let waits =
            self.reason == Reason::Stored || (self.reason == Reason::Blocked && self.message.id().is_none());
        let mut digest = digest(self.message, self.key);
        if let Some(tenant) = self.tenant.filter(|_| self.is_set_apart) {
            digest = set_apart(&digest, tenant);
        }
        if self.reason == Reason::Resent && self.position.is_none() {
            // It must not replace the dropped row, for which a sequence may be waiting.
            digest = Sha256::digest(digest).into();
        } else if waits && self.key.is_none() {
            // A reread finds the row by the first half.
            digest[PREFIX_BYTES..].copy_from_slice(Uuid::now_v7().as_bytes());
        }
        digest
    }
}

/// Returns the digest of a message whose plain one another tenant's row has.
pub(crate) fn set_apart(digest: &[u8], tenant: &[u8]) -> [u8; 32] {
    Sha256::new().chain_update(digest).chain_update(tenant).finalize().into()
}

/// Hashes a key for the column `turn`. Keys that collide only split one round-robin share.
pub(crate) fn key_hash(key: &[u8]) -> i32 {
    i32::from_be_bytes(Sha256::digest(key).first_chunk().copied().unwrap_or_default()) & i32::MAX
}

/// Identifies a message that has no position by its payload and event key. Headers differ between deliveries of one
/// webhook, so they, the message key and its id count only when there is no event key.
#[must_use]
pub fn digest(message: &Message, key: Option<&[u8]>) -> [u8; 32] {
    let part = |bytes: Option<&[u8]>| bytes.map(Sha256::digest);
    let mut digest = Sha256::new();
    let mut parts = vec![part(message.payload()), part(key)];
    if key.is_none() {
        parts.extend([part(message.key()), part(Some(message.headers().as_encoded()))]);
        parts.extend(message.id().map(|id| part(Some(id.as_bytes()))));
    }
    for part in parts {
        digest.update([u8::from(part.is_some())]);
        digest.update(part.unwrap_or_default());
    }
    digest.finalize().into()
}

/// Writes a row, unless the message already has an open one. Replaces a closed one, because the message was
/// redelivered and parked again. Returns the id of a new row.
pub async fn park<DB: TransactionStore>(
    connection: &mut DB::Connection,
    row: &NewRow<'_>,
) -> sqlx::Result<Option<i64>> {
    let row = &mut { *row };
    for _ in 0..id_sequences::INSERT_ATTEMPTS {
        let mut inserted = transitions::insert::<DB>(connection, row).await?;
        if inserted.is_none() && has_other_tenants_row::<DB>(connection, row).await? {
            row.is_set_apart = true;
            inserted = transitions::insert::<DB>(connection, row).await?;
        }
        if inserted.is_some() {
            return Ok(inserted);
        }
        if transitions::remove_closed::<DB>(connection, row).await? {
            continue;
        }
        let Some(id) = open_id::<DB>(connection, row).await? else {
            id_sequences::repair_on::<DB>(connection).await?;
            continue;
        };
        if row.reason == Reason::TransactionEnded {
            // With its earlier reason, the row would close as soon as a worker saw the committed key.
            transitions::put_in_doubt::<DB>(connection, id, row).await?;
        }
        if row.reason != Reason::Stored && (row.order_key.is_some() || row.sequence.is_some()) {
            // The existing row has neither if its handler ended the transaction, because that message was to be run again.
            transitions::complete_order::<DB>(connection, row).await?;
        }
        return Ok(None);
    }
    Err(id_sequences::unwritten("dead_letters"))
}

/// Returns whether the row with the message's digest may belong to another tenant. One from before the option has only its headers.
async fn has_other_tenants_row<DB: TransactionStore>(
    connection: &mut DB::Connection,
    row: &NewRow<'_>,
) -> sqlx::Result<bool> {
    let (Some(tenant), None, false) = (row.tenant, row.position, row.is_set_apart) else { return Ok(false) };
    sql(r#"
        SELECT EXISTS (SELECT 1 FROM handstamp.dead_letters
                       WHERE consumer = $1 AND source = $2 AND payload_digest = $3 AND "offset" IS NULL
                         AND coalesce(tenant <> $4, headers <> $5))"#)
    .persistent(false)
    .bind(row.consumer.0)
    .bind(row.source)
    .bind(row.digest().as_slice())
    .bind(tenant)
    .bind(row.message.headers().as_encoded())
    .fetch_one(connection)
    .await
}

/// Returns the id of the message's row, if that is open.
async fn open_id<DB: TransactionStore>(
    connection: &mut DB::Connection,
    row: &NewRow<'_>,
) -> sqlx::Result<Option<i64>> {
    const BY_POSITION: &str = r#"
        SELECT CASE WHEN closed_at IS NULL THEN id END FROM handstamp.dead_letters
        WHERE consumer = $1 AND cluster = $2 AND topic_id = $3 AND topic = $4 AND partition = $5 AND "offset" = $6"#;
    const BY_DIGEST: &str = r#"
        SELECT CASE WHEN closed_at IS NULL THEN id END FROM handstamp.dead_letters
        WHERE consumer = $1 AND source = $2 AND payload_digest = $3 AND "offset" IS NULL"#;
    let find = match row.position {
        Some((partition, offset)) => sql(BY_POSITION)
            .bind(row.consumer.0)
            .bind(&*partition.cluster)
            .bind(partition.topic_id)
            .bind(&*partition.topic)
            .bind(partition.partition)
            .bind(offset),
        None => sql(BY_DIGEST).bind(row.consumer.0).bind(row.source).bind(row.digest().as_slice()),
    };
    Ok(find.persistent(false).fetch_optional(connection).await?.flatten())
}
