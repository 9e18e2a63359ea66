//! Forwards dead letters to `<topic>.dlq` in the background.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};

use sqlx::Pool;
use tokio::sync::Notify;
use tokio::time::timeout;
use tracing::warn;

use handstamp_core::error::BoxError;
use handstamp_inbox::api::Store;
use handstamp_inbox::db::ConsumerId;
use handstamp_inbox::dead_letters::copies;
use handstamp_inbox::waiting::WaitingRow;
use handstamp_inbox::waiting::transitions::Refusal;
use handstamp_kafka::{self as kafka, DlqForwarder, DlqRecord, Kafka, NotReady, RefusalScope, dlq_topic};
use handstamp_ops::limiter::Limiter;
use handstamp_ops::metrics::{RelayMetrics, RelayResult};
use handstamp_ops::tasks::MaintenanceTask;

/// The maximum number of dead letters per batch.
const MAX_BATCH: u32 = 100;
/// The time limit for one batch, which locks its dead letters (on SQLite, the whole database).
const BATCH_TIMEOUT: Duration = Duration::from_secs(5);
/// The polling interval for dead letters left by other processes, which trigger no notification.
const POLL_INTERVAL: Duration = Duration::from_secs(10);

/// `MIN_RETRY_DELAY` and `MAX_RETRY_DELAY` bound the retry delay of a refused copy, in seconds.
const MIN_RETRY_DELAY: i32 = 10;
const MAX_RETRY_DELAY: i32 = 24 * 60 * 60;

/// The state of one pass over all uncopied dead letters, oldest first.
#[derive(Debug, Default)]
struct Cursor {
    /// The id of the last dead letter visited.
    after: i64,
    /// Topics to skip for the rest of this pass. Each further refusal would take a second.
    refused: BTreeSet<String>,
}

/// Warns about unusable dead-letter topics at startup, rather than at the first dead letter.
pub(super) async fn check_topics(kafka: Kafka, topics: BTreeSet<Arc<str>>) {
    for topic in topics {
        let found = match dlq_topic(&topic) {
            Ok(copies) => {
                let kafka = kafka.clone();
                let checked = kafka::spawn_detached(move || kafka::check(&kafka, &[copies.into()])).await;
                checked.unwrap_or(Ok(())).map_err(|not_ready| match not_ready {
                    NotReady::Misconfigured(text) | NotReady::Unavailable(text) => text,
                })
            }
            Err(error) => Err(text(error)),
        };
        if let Err(error) = found {
            warn!(
                "failed to copy the dead letters of `{topic}` to Kafka; they remain in the database: {error}"
            );
        }
    }
}

/// Forwards dead letters, and one last batch at shutdown.
pub(super) struct Forwarding<DB: Store> {
    pool: Pool<DB>,
    forwarder: DlqForwarder,
    consumers: Vec<ConsumerId>,
    parked: Arc<Notify>,
    cursor: Cursor,
    log: Limiter,
    metrics: RelayMetrics,
}

impl<DB: Store> Forwarding<DB> {
    pub(super) fn new(
        pool: Pool<DB>,
        forwarder: DlqForwarder,
        consumers: Vec<ConsumerId>,
        parked: Arc<Notify>,
    ) -> Self {
        let (cursor, log) = Default::default();
        Self { pool, forwarder, consumers, parked, cursor, log, metrics: RelayMetrics::new() }
    }
}

impl<DB: Store> MaintenanceTask for Forwarding<DB> {
    const ACTIVITY: &'static str = "copying dead letters to Kafka";
    const DRAIN: Option<Duration> = Some(Duration::ZERO);
    const RETRY_DELAY: Duration = POLL_INTERVAL;

    async fn pass(&mut self) -> Result<Duration, BoxError> {
        let mut cursor = std::mem::take(&mut self.cursor);
        let batch = forward_batch(
            &self.pool,
            &self.forwarder,
            &self.consumers,
            &mut cursor,
            &mut self.log,
            &self.metrics,
        );
        if timeout(BATCH_TIMEOUT, batch)
            .await
            .map_err(|_| "timed out; check that a broker is reachable")??
            == 0
        {
            return Ok(POLL_INTERVAL);
        }
        self.cursor = cursor;
        Ok(Duration::ZERO)
    }

    async fn wait(&mut self, delay: Duration) {
        let _elapsed = timeout(delay, self.parked.notified()).await;
    }
}

/// Forwards the next batch and returns its size. Dead letters that cannot be copied stay in the database for a later
/// pass.
async fn forward_batch<DB: Store>(
    pool: &Pool<DB>,
    forwarder: &DlqForwarder,
    consumers: &[ConsumerId],
    cursor: &mut Cursor,
    log: &mut Limiter,
    metrics: &RelayMetrics,
) -> Result<usize, String> {
    let batch = copies::Uncopied::take(pool, consumers, cursor.after, MAX_BATCH).await.map_err(text)?;
    let letters = batch.letters.len();
    let mut done = Vec::new();
    let mut refusals = Vec::new();
    let mut failed = None;
    // Leave time to record what was sent, or a slow broker would get the same copies again and again.
    let deadline = Instant::now() + BATCH_TIMEOUT / 2;
    for letter in batch.letters.iter().take_while(|_| Instant::now() < deadline) {
        let Some(topic) = letter.topic.as_deref().filter(|topic| !cursor.refused.contains(*topic)) else {
            cursor.after = letter.id;
            continue;
        };
        let added = headers(letter);
        let copy = DlqRecord {
            topic,
            key: letter.message_key.as_deref(),
            payload: letter.payload.as_deref(),
            headers: &letter.headers,
            added: &added,
        };
        match forwarder.copy(&copy).await {
            Ok(()) => done.push(letter.id),
            Err(error) => {
                let Some(refused) = error.refused() else {
                    metrics.copied(RelayResult::Failed);
                    failed = Some(error);
                    break;
                };
                metrics.copied(RelayResult::Refused);
                if refused == RefusalScope::Topic {
                    cursor.refused.insert(topic.to_owned());
                }
                if let Some(repeats) = log.should_log(&error.to_string(), Instant::now()) {
                    warn!(
                        letter = letter.id,
                        repeats, "failed to copy a dead letter to Kafka; it remains in the database: {error}"
                    );
                }
                let retry_in_seconds = retry_delay(refused, now() - letter.parked_at);
                refusals.push(Refusal { letter: letter.id, error: error.to_string(), retry_in_seconds });
            }
        }
        cursor.after = letter.id;
    }
    batch.done(&done, &refusals).await.map_err(text)?;
    for _ in &done {
        metrics.copied(RelayResult::Copied);
    }
    failed.map_or(Ok(letters), |error| Err(text(error)))
}

/// Returns the retry delay in seconds. A refused record waits for half its age, so a prompt fix to the topic takes
/// effect soon and a lasting refusal costs little.
fn retry_delay(refused: RefusalScope, age: i64) -> i32 {
    match refused {
        RefusalScope::Topic => MIN_RETRY_DELAY,
        RefusalScope::Record => {
            i32::try_from(age / 2).unwrap_or(MAX_RETRY_DELAY).clamp(MIN_RETRY_DELAY, MAX_RETRY_DELAY)
        }
    }
}

/// Returns the current Unix time in seconds.
fn now() -> i64 {
    let since = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
    i64::try_from(since.as_secs()).unwrap_or(i64::MAX)
}

#[expect(clippy::needless_pass_by_value, reason = "made for map_err")]
fn text(error: impl ToString) -> String {
    error.to_string()
}

/// Returns the diagnostic headers to add to the record's own.
fn headers(letter: &WaitingRow) -> Vec<(&'static str, String)> {
    let mut headers = vec![
        ("handstamp_dead_letter", letter.id.to_string()),
        ("handstamp_consumer", letter.consumer.clone()),
        ("handstamp_reason", letter.reason.clone()),
        ("handstamp_error", letter.error.clone()),
        ("handstamp_attempts", letter.attempts.to_string()),
    ];
    headers.extend(letter.topic.clone().map(|topic| ("handstamp_topic", topic)));
    headers.extend(letter.partition.map(|partition| ("handstamp_partition", partition.to_string())));
    headers.extend(letter.offset.map(|offset| ("handstamp_offset", offset.to_string())));
    headers
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn refused_copies_back_off_from_seconds_to_a_day() {
        let day = 86_400;
        assert_eq!(retry_delay(RefusalScope::Topic, 30 * day), 10);
        let letters =
            [-5, 0, 60, 7_200, 30 * day, i64::MAX].map(|waited| retry_delay(RefusalScope::Record, waited));
        assert_eq!(letters, [10, 10, 30, 3_600, 86_400, 86_400]);
    }
}
