//! A source that reads a queue in a SQLite table. It ignores `Demand::max_bytes`, which matters for large messages.

use std::path::PathBuf;
use std::time::{Duration, Instant, SystemTime};

use handstamp::source::{Backlog, Delivery, Demand, Settle, Settled, SourceError, Terms, async_trait};
use handstamp::{Message, Source};
use sqlx::SqlitePool;
use sqlx::sqlite::SqliteConnectOptions;
use tokio::sync::Mutex;

/// The queue. Ids are random, so a recreated table reuses none. Times are in seconds since 1970.
pub const SCHEMA: &str = "PRAGMA journal_mode = WAL;
    CREATE TABLE messages (
        id TEXT PRIMARY KEY DEFAULT (hex(randomblob(16))),
        key BLOB,
        headers TEXT NOT NULL DEFAULT '[]',
        payload BLOB NOT NULL,
        sent_at INTEGER NOT NULL DEFAULT (unixepoch()),
        hidden_until REAL NOT NULL DEFAULT 0,
        deliveries INTEGER NOT NULL DEFAULT 0
    )";

const HOLD: Duration = Duration::from_secs(2);
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// A message's position, id, key, headers, payload and number of deliveries.
type Row = (i64, String, Option<Vec<u8>>, String, Vec<u8>, u32);

/// Reads the table `messages` of a SQLite file.
pub struct TableSource {
    path: PathBuf,
    pool: Mutex<Option<SqlitePool>>,
}

impl TableSource {
    pub fn new(path: impl Into<PathBuf>) -> Self {
        Self { path: path.into(), pool: Mutex::default() }
    }

    /// Returns a clone, so that a waiting `receive` does not block `settle`.
    async fn pool(&self) -> Result<SqlitePool, SourceError> {
        self.pool.lock().await.clone().ok_or_else(|| SourceError::unavailable("the queue is not open"))
    }

    async fn update(&self, ids: &[&String], how: Settle) -> Result<(), SourceError> {
        let hide = "UPDATE messages SET hidden_until = unixepoch('subsec') + ?
                    WHERE id IN (SELECT value FROM json_each(?))";
        let query = match how {
            Settle::Ack => sqlx::query("DELETE FROM messages WHERE id IN (SELECT value FROM json_each(?))"),
            Settle::Extend(hold) => sqlx::query(hide).bind(hold.as_secs_f64()),
            Settle::Release => sqlx::query(hide).bind(0.0_f64),
        };
        let ids = serde_json::to_string(ids).map_err(SourceError::unavailable)?;
        query.bind(ids).execute(&self.pool().await?).await.map(drop).map_err(SourceError::unavailable)
    }
}

#[async_trait]
impl Source for TableSource {
    /// The message's id. No other message ever has it, so a late acknowledgement is harmless.
    type Receipt = String;

    fn name(&self) -> String {
        "table:messages".to_owned()
    }

    async fn open(&self, demand: &Demand) -> Result<Terms, SourceError> {
        if demand.starts_at_latest {
            return Err(SourceError::Misconfigured(
                "a table cannot skip its backlog; remove `start_at`".into(),
            ));
        }
        if !self.path.exists() {
            return Err(SourceError::Misconfigured(format!(
                "{} does not exist; create it",
                self.path.display()
            )));
        }
        let options = SqliteConnectOptions::new().filename(&self.path);
        let pool = SqlitePool::connect_with(options).await.map_err(SourceError::unavailable)?;
        *self.pool.lock().await = Some(pool);
        let mut terms = Terms::default();
        terms.hold = Some(HOLD);
        terms.server = self.path.display().to_string();
        // Newer messages overtake those of a dead worker.
        terms.unordered = Some("use a broker that keeps order".into());
        Ok(terms)
    }

    async fn receive(&self, room: usize, wait: Duration) -> Result<Vec<Delivery<String>>, SourceError> {
        let (pool, started) = (self.pool().await?, Instant::now());
        loop {
            let mut rows: Vec<Row> = sqlx::query_as(
                "UPDATE messages SET hidden_until = unixepoch('subsec') + ?, deliveries = deliveries + 1
                 WHERE id IN (SELECT id FROM messages WHERE hidden_until <= unixepoch('subsec') ORDER BY rowid LIMIT ?)
                 RETURNING rowid, id, key, headers, payload, deliveries",
            )
            .bind(HOLD.as_secs_f64())
            .bind(i64::try_from(room).unwrap_or(i64::MAX))
            .fetch_all(&pool)
            .await
            .map_err(SourceError::unavailable)?;
            if !rows.is_empty() || started.elapsed() >= wait {
                rows.sort_by_key(|row| row.0);
                return Ok(rows.into_iter().map(delivery).collect());
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    async fn settle(&self, receipts: &[&String], how: Settle) -> Vec<Settled> {
        let result = self.update(receipts, how).await;
        let settled = |_| match &result {
            Ok(()) => Settled::Done,
            Err(error) => Settled::Failed(SourceError::unavailable(error.to_string())),
        };
        receipts.iter().map(settled).collect()
    }

    async fn done_until(&self) -> Result<Option<SystemTime>, SourceError> {
        // The table also has the messages that workers hold.
        let oldest = sqlx::query_scalar("SELECT coalesce(min(sent_at), unixepoch()) FROM messages");
        let seconds: u64 = oldest.fetch_one(&self.pool().await?).await.map_err(SourceError::unavailable)?;
        Ok(Some(SystemTime::UNIX_EPOCH + Duration::from_secs(seconds)))
    }

    async fn backlog(&self) -> Result<Backlog, SourceError> {
        let count =
            sqlx::query_scalar("SELECT count(*) FROM messages WHERE hidden_until <= unixepoch('subsec')");
        let count: u64 = count.fetch_one(&self.pool().await?).await.map_err(SourceError::unavailable)?;
        let mut backlog = Backlog::default();
        backlog.messages = Some(count);
        Ok(backlog)
    }

    async fn close(&self) {
        *self.pool.lock().await = None;
    }
}

fn delivery((_, id, key, headers, payload, deliveries): Row) -> Delivery<String> {
    let mut message = Message::builder().id(&id).payload(payload);
    if let Some(key) = key {
        message = message.key(key);
    }
    let parsed = serde_json::from_str::<Vec<(String, String)>>(&headers);
    let malformed = parsed.as_ref().err().map(|error| format!("`headers` is not a list of pairs: {error}"));
    // The dead letter of a malformed message must contain all of it.
    for (name, value) in parsed.unwrap_or_else(|_| vec![("headers".to_owned(), headers)]) {
        message = message.header(name, value);
    }
    let mut delivery = Delivery::new(message.build(), id.clone());
    delivery.identity = Some(id);
    delivery.redelivered = deliveries > 1;
    delivery.malformed = malformed;
    delivery
}
