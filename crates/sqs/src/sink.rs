//! Publishes outbox events.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::fmt;
use std::time::Duration;

use aws_sdk_sqs::Client;
use aws_sdk_sqs::error::ProvideErrorMetadata;
use aws_sdk_sqs::types::{MessageAttributeValue, SendMessageBatchRequestEntry as Entry};
use futures_util::future::join_all;
use handstamp_core::error::BoxError;
use handstamp_core::record::{EVENT_ID, NewEvent};
use handstamp_core::round::{KEY_HEADER, next_round};
use handstamp_core::sink::{RefusalScope, Sent, Sink};
use handstamp_core::source::SourceError;
use sha2::{Digest, Sha256};
use tokio::sync::{Mutex, OnceCell};
use tokio::time::{Instant, timeout_at};

use crate::client::{MAX_BATCH, MAX_PARALLEL, classify, from_environment, is_fifo, queue_url};

const MAX_ATTRIBUTES: usize = 10;
const MAX_ID_BYTES: usize = 128;
/// Payloads above this size are sent alone, which keeps a batch below the limit of 1 MiB.
const LARGE_BYTES: usize = 64 << 10;

/// Publishes outbox events to standard and FIFO queues on Amazon SQS.
///
/// A record's topic is the queue's name or URL. On a FIFO queue, its key is the message group.
#[derive(Default)]
pub struct SqsSink {
    client: OnceCell<Client>,
    urls: Mutex<HashMap<String, String>>,
}

/// Entries for one queue, each with its event's index.
type Batch = Vec<(usize, Entry)>;

impl SqsSink {
    /// Creates a sink with the region and credentials of the AWS SDK's default chain.
    #[must_use]
    pub fn new() -> Self {
        Self::default()
    }

    /// Uses this client instead of one configured from the environment.
    #[must_use]
    pub fn client(mut self, client: Client) -> Self {
        self.client = client.into();
        self
    }

    async fn connect(&self, queue: &str) -> Result<(&Client, String), SourceError> {
        let client = self.client.get_or_try_init(|| Box::pin(from_environment(""))).await?;
        // The lock is not held during the request, so that one queue's lookup cannot time out the others.
        let known = self.urls.lock().await.get(queue).cloned();
        if let Some(url) = known {
            return Ok((client, url));
        }
        let url = Box::pin(queue_url(client, queue, None)).await?;
        self.urls.lock().await.insert(queue.to_owned(), url.clone());
        Ok((client, url))
    }

    /// Returns one result per entry. All stay pending if SQS refuses the request because of one of several.
    async fn send_batch(&self, queue: &str, batch: &[(usize, Entry)]) -> Result<Vec<Sent>, SourceError> {
        let (client, url) = self.connect(queue).await?;
        let entries = batch.iter().map(|(_, entry)| entry.clone()).collect();
        let output = match client.send_message_batch().queue_url(url).set_entries(Some(entries)).send().await
        {
            Ok(output) => output,
            Err(error) => {
                let is_invalid = error
                    .raw_response()
                    .is_some_and(|response| matches!(response.status().as_u16(), 400 | 413))
                    && error.code().is_none_or(|code| !code.contains("Throttl"));
                return match classify(queue, &error) {
                    SourceError::Unavailable(_) if is_invalid && batch.len() > 1 => {
                        Ok(batch.iter().map(|_| Sent::Pending).collect())
                    }
                    SourceError::Unavailable(error) if is_invalid => Ok(vec![refused(error)]),
                    error => Err(error),
                };
            }
        };
        let results =
            batch.iter().map(|(_, entry)| match output.failed.iter().find(|failed| failed.id == entry.id) {
                Some(failed) => {
                    let error = format!(
                        "SQS rejected the message: {}: {}",
                        failed.code,
                        failed.message().unwrap_or_default()
                    );
                    if failed.sender_fault { refused(error) } else { Sent::Unknown(error) }
                }
                None if output.successful.iter().any(|sent| sent.id == entry.id) => Sent::Acknowledged,
                None => Sent::Unknown("SQS returned no result for the message".into()),
            });
        Ok(results.collect())
    }
}

impl Sink for SqsSink {
    async fn send(&mut self, events: &[&NewEvent], limit: Duration) -> Result<Vec<Sent>, BoxError> {
        let started = Instant::now();
        let mut results: Vec<_> = events.iter().map(|_| Sent::Pending).collect();
        let mut alone: Vec<_> = events
            .iter()
            .map(|event| event.payload.as_ref().is_some_and(|payload| payload.len() > LARGE_BYTES))
            .collect();
        let mut failed_queues = HashSet::<&String>::new();
        // A round that starts late would time out, and its events would be sent twice.
        while started.elapsed() < limit / 2 {
            let mut round = next_round(events, &results, |event| is_fifo(&event.topic));
            round.retain(|&index| !failed_queues.contains(&events[index].topic));
            if round.is_empty() {
                break;
            }
            let mut groups = BTreeMap::<_, Batch>::new();
            for index in round.into_iter().take(MAX_PARALLEL * MAX_BATCH) {
                match encode(index, events[index]) {
                    Ok(entry) => groups
                        .entry((&events[index].topic, alone[index].then_some(index)))
                        .or_default()
                        .push((index, entry)),
                    Err(error) => results[index] = refused(error),
                }
            }
            let batches: Vec<_> = groups
                .iter()
                .flat_map(|((queue, _), group)| group.chunks(MAX_BATCH).map(move |batch| (*queue, batch)))
                .take(MAX_PARALLEL)
                .collect();
            let requests: Vec<_> = batches
                .iter()
                .map(|(queue, batch)| timeout_at(started + limit, self.send_batch(queue, batch)))
                .collect();
            let responses = join_all(requests).await;
            for ((queue, batch), response) in batches.iter().zip(responses) {
                let response =
                    response.unwrap_or_else(|_| Err(SourceError::unavailable("SQS did not answer in time")));
                if response.is_err() {
                    failed_queues.insert(*queue);
                }
                let sent = response.unwrap_or_else(|error| batch.iter().map(|_| failed(&error)).collect());
                for (&(index, _), sent) in batch.iter().zip(sent) {
                    alone[index] = matches!(sent, Sent::Pending);
                    results[index] = sent;
                }
            }
        }
        Ok(results)
    }
}

fn refused(error: impl fmt::Display) -> Sent {
    Sent::Refused { error: error.to_string(), refused: RefusalScope::Record }
}

fn failed(error: &SourceError) -> Sent {
    match error {
        SourceError::Misconfigured(error) => {
            Sent::Refused { error: error.clone(), refused: RefusalScope::Topic }
        }
        error => Sent::Unknown(error.to_string()),
    }
}

/// Returns an event's batch entry, or why SQS cannot carry it.
fn encode(index: usize, event: &NewEvent) -> Result<Entry, BoxError> {
    let body = event.payload.as_deref().and_then(text).ok_or(
        "SQS needs a payload of non-empty text without control characters; encode it, for example as base64",
    )?;
    let key =
        event.key.as_deref().filter(|key| !key.is_empty()).map(|key| (KEY_HEADER.as_bytes(), Some(key)));
    let mut attributes = HashMap::new();
    for (name, value) in
        event.headers.iter().chain([(EVENT_ID.as_bytes(), Some(event.event_id.as_bytes()))]).chain(key)
    {
        let name = String::from_utf8_lossy(name);
        // SQS has no empty attributes, and tracing often adds an empty `tracestate`.
        let Some(value) = value.filter(|value| !value.is_empty()) else { continue };
        let attribute = match text(value) {
            Some(text) => MessageAttributeValue::builder().data_type("String").string_value(text),
            None => MessageAttributeValue::builder().data_type("Binary").binary_value(value.into()),
        };
        if attributes.insert(name.to_string(), attribute.build()?).is_some() {
            return Err(format!("SQS allows attribute `{name}` only once").into());
        }
    }
    if attributes.len() > MAX_ATTRIBUTES {
        return Err(format!(
            "SQS allows {MAX_ATTRIBUTES} attributes, including `{EVENT_ID}` and `{KEY_HEADER}`"
        )
        .into());
    }
    let mut entry =
        Entry::builder().id(index.to_string()).message_body(body).set_message_attributes(Some(attributes));
    if is_fifo(&event.topic) {
        let key = event.key.as_deref().unwrap_or(event.event_id.as_bytes());
        let group = text(key)
            .filter(|key| key.len() <= MAX_ID_BYTES && key.bytes().all(|byte| byte.is_ascii_graphic()));
        entry = entry
            .message_group_id(group.map_or_else(|| digest(&[key]), String::from))
            // SQS silently drops a repeated id, so only an identical event may repeat it.
            .message_deduplication_id(digest(&[
                event.event_id.as_bytes(),
                key,
                body.as_bytes(),
                event.headers.as_encoded(),
            ]));
    }
    Ok(entry.build()?)
}

/// Returns the bytes as text if SQS accepts them as such.
fn text(bytes: &[u8]) -> Option<&str> {
    let is_allowed = |character| matches!(character, '\t' | '\n' | '\r' | ' '..='\u{fffd}' | '\u{10000}'..);
    str::from_utf8(bytes).ok().filter(|text| !text.is_empty() && text.chars().all(is_allowed))
}

fn digest(parts: &[&[u8]]) -> String {
    hex::encode(
        parts.iter().fold(Sha256::new(), |digest, part| digest.chain_update(Sha256::digest(part))).finalize(),
    )
}

impl fmt::Debug for SqsSink {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("SqsSink").finish_non_exhaustive()
    }
}
