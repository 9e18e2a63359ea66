//! Finds the dead letters of messages that a source reads again. A parked message leaves no key in the inbox.

use sqlx::Pool;

use crate::db::{ConsumerId, Dialect, Fragments, FromRow, Row, Syntax, Timed as _, acquire, expand, sql};
use crate::failure::Failure;
use crate::transaction::{HOUSEKEEPING, Transaction, TransactionStore};
use crate::waiting::digest;
use crate::waiting::park::PREFIX_BYTES;
use handstamp_core::message::Message;

/// Reads the stored form of a key. It is empty if the message has none, and `None` if its schema is not cached.
pub type ReadKey<'a> = &'a (dyn Fn(&Message) -> Option<Vec<u8>> + Sync);

/// A message that a source reads again.
#[derive(Debug)]
pub struct Reread<'a> {
    message: &'a Message,
    /// The digests that its dead letter can have.
    without_key: [u8; 32],
    with_key: Option<[u8; 32]>,
}

impl<'a> Reread<'a> {
    /// Without `key`, the lookup reads all of the queue's dead letters and misses copies.
    #[must_use]
    pub fn new(message: &'a Message, key: Option<&[u8]>) -> Self {
        Self {
            message,
            without_key: digest(message, None),
            with_key: key.map(|key| digest(message, Some(key))),
        }
    }
}

/// The columns of a dead letter that identify its message.
#[derive(Debug)]
pub struct ParkedIdentity {
    /// `None` once the dead letter is erased.
    id: Option<Vec<u8>>,
    timestamp: Option<i64>,
    key: Option<Vec<u8>>,
    digest: Vec<u8>,
    has_tenant: bool,
    /// In Unix seconds.
    dropped_at: Option<i64>,
}

impl FromRow for ParkedIdentity {
    fn from_row<DB: Dialect>(row: &Row<DB>) -> sqlx::Result<Self> {
        Ok(Self {
            id: row.get("message_id")?,
            timestamp: row.get("timestamp_ms")?,
            key: row.get("event_key")?,
            digest: row.get("payload_digest")?,
            has_tenant: row.get("has_tenant")?,
            dropped_at: row.get("dropped_at")?,
        })
    }
}

impl ParkedIdentity {
    /// Returns whether this dead letter stands for the message. Copies share one, unless they were sent after its drop.
    ///
    /// `read_key` runs only for a payload whose key was read before.
    #[must_use]
    pub fn matches(&self, reread: &Reread<'_>, read_key: ReadKey<'_>) -> bool {
        let Reread { message, without_key, with_key } = *reread;
        if self.digest.starts_with(&without_key[..PREFIX_BYTES]) {
            return true;
        }
        let is_original = self.timestamp == message.timestamp()
            && (self.id.is_none() || self.id.as_deref() == message.id().map(str::as_bytes));
        let Some(with_key) = with_key else {
            return is_original
                && self.digest == digest(message, self.key.as_deref())
                && (self.id.is_some() || read_key(message) == self.key);
        };
        let precedes = |dropped_at: i64| message.timestamp().is_some_and(|sent| sent / 1000 < dropped_at);
        // What looks like a copy may be another tenant's message, which only its handler can tell.
        self.digest == with_key && (is_original || (!self.has_tenant && self.dropped_at.is_none_or(precedes)))
    }
}

/// Selects a queue's open and dropped dead letters. Other rows must not count: with `mode = upsert`, skipping a message
/// that is stored or applied would let its reread predecessor win. `IS TRUE` keeps the planner from other indexes.
const PARKED: Fragments = &[
    (
        "identity",
        "message_id, timestamp_ms, event_key, payload_digest, tenant IS NOT NULL AS has_tenant,
         {unix closed_at} AS dropped_at",
    ),
    (
        "is_parked",
        r#"consumer = :consumer AND source = :source AND "offset" IS NULL
           AND (outcome = 'dropped' OR (closed_at IS NULL AND reason <> 'stored')) IS TRUE"#,
    ),
];

/// Returns the dead letters that may belong to these messages of a queue.
pub async fn candidates<DB: TransactionStore>(
    pool: &Pool<DB>,
    consumer: ConsumerId,
    source: &str,
    rereads: &[Reread<'_>],
) -> Result<Vec<ParkedIdentity>, Failure> {
    // SQLite's transaction would wait for a running handler.
    match DB::SYNTAX {
        Syntax::Sqlite => {
            return select::<DB>(&mut *acquire(pool).await?, consumer, source, rereads).await;
        }
        Syntax::Postgres => {}
    }
    // A pooler allows unprepared statements only in a transaction.
    let mut transaction = Transaction::begin(pool, HOUSEKEEPING).await?;
    let letters = select::<DB>(transaction.connection(), consumer, source, rereads).await?;
    transaction.commit().await?;
    Ok(letters)
}

async fn select<DB: TransactionStore>(
    connection: &mut DB::Connection,
    consumer: ConsumerId,
    source: &str,
    rereads: &[Reread<'_>],
) -> Result<Vec<ParkedIdentity>, Failure> {
    let (mut prefixes, mut times) = (Vec::<String>::new(), Vec::<i64>::new());
    for reread in rereads {
        prefixes.push(hex::encode(&reread.without_key[..PREFIX_BYTES]));
        match reread.with_key {
            Some(with_key) => prefixes.push(hex::encode(&with_key[..PREFIX_BYTES])),
            None => times.push(reread.message.timestamp().unwrap_or(-1)),
        }
    }
    // `OFFSET 0` and `CROSS JOIN` force one index lookup per prefix.
    let mut letters: Vec<ParkedIdentity> = sql(expand!(
        "-- :consumer, :source, :prefixes, :padding
         SELECT found.* FROM unnest(:prefixes::text[]) AS value, LATERAL (
             SELECT {identity} FROM handstamp.dead_letters
             WHERE {is_parked} AND payload_digest BETWEEN decode(value, 'hex') AND decode(value || :padding, 'hex')
             OFFSET 0) AS found",
        PARKED
    ))
    .sqlite(expand!(
        "-- :consumer, :source, :prefixes, :padding
         SELECT {identity} FROM json_each(:prefixes) CROSS JOIN handstamp.dead_letters
         WHERE {is_parked} AND payload_digest BETWEEN unhex(value) AND unhex(value || :padding)",
        PARKED
    ))
    .persistent(false)
    .bind(consumer.0)
    .bind(source)
    .bind_list(prefixes)
    .bind("ff".repeat(32 - PREFIX_BYTES))
    .fetch_all(connection)
    .timed::<DB>("reading the dead letters")
    .await?;
    if !times.is_empty() {
        let by_time: Vec<ParkedIdentity> = sql(expand!(
            "-- :consumer, :source, :times
             SELECT {identity} FROM handstamp.dead_letters WHERE {is_parked} AND coalesce(timestamp_ms, -1) {in :times}",
            PARKED
        ))
        .persistent(false)
        .bind(consumer.0)
        .bind(source)
        .bind_list(times)
        .fetch_all(connection)
        .timed::<DB>("reading the dead letters")
        .await?;
        letters.extend(by_time);
    }
    Ok(letters)
}
