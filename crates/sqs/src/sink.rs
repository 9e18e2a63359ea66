//! Publishes outbox events.

use std::collections::HashMap;
use std::fmt;
use std::time::Duration;

use aws_sdk_sqs::Client;
use aws_sdk_sqs::error::ProvideErrorMetadata;
use aws_sdk_sqs::types::{MessageAttributeValue, SendMessageBatchRequestEntry as Entry};
use handstamp_core::batches::{
    self, BatchSender, Throttle, deduplication_id, invalid_batch, refused, unit_name,
};
use handstamp_core::error::BoxError;
use handstamp_core::record::{EVENT_ID, NewEvent};
use handstamp_core::round::KEY_HEADER;
use handstamp_core::sink::{Sent, Sink};
use handstamp_core::source::{SourceError, async_trait};
use tokio::sync::{Mutex, OnceCell};

use crate::client::{
    MAX_BATCH, classify, classify_code, from_environment, is_fifo, is_throttling, queue_url,
};

const MAX_ATTRIBUTES: usize = 10;
const MAX_ID_BYTES: usize = 128;

/// Publishes outbox events to standard and FIFO queues on Amazon SQS.
///
/// A record's topic is the queue's name or URL. On a FIFO queue, its key is the message group.
#[derive(Default)]
pub struct SqsSink {
    queues: Queues,
}

#[derive(Default)]
struct Queues {
    client: OnceCell<Client>,
    urls: Mutex<HashMap<String, String>>,
    throttle: Throttle,
}

impl SqsSink {
    /// Creates a sink with the region and credentials of the AWS SDK's default chain.
    #[must_use]
    pub fn new() -> Self {
        Self::default()
    }

    /// Uses this client instead of one configured from the environment.
    #[must_use]
    pub fn client(mut self, client: Client) -> Self {
        self.queues.client = client.into();
        self
    }
}

impl Queues {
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
}

#[async_trait]
impl BatchSender for Queues {
    type Entry = Entry;

    const MAX_ENTRIES: usize = MAX_BATCH;
    const MAX_BYTES: usize = 1 << 20;

    fn is_ordered(&self, topic: &str) -> bool {
        is_fifo(topic)
    }

    fn encode(&self, index: usize, event: &NewEvent) -> Result<Entry, BoxError> {
        encode(index, event)
    }

    async fn send_batch(&self, queue: &str, entries: Vec<Entry>) -> Result<Vec<Sent>, SourceError> {
        self.throttle.check(queue)?;
        let (client, url) = self.connect(queue).await?;
        let ids: Vec<_> = entries.iter().map(|entry| entry.id.clone()).collect();
        let output = match client.send_message_batch().queue_url(url).set_entries(Some(entries)).send().await
        {
            Ok(output) => output,
            Err(error) => {
                let status = error.raw_response().map(|response| response.status().as_u16());
                let is_throttled = status == Some(429) || error.code().is_some_and(is_throttling);
                return match classify(queue, &error) {
                    error if is_throttled => {
                        Ok(ids.iter().map(|_| self.throttle.pause(queue, Throttle::PAUSE, &error)).collect())
                    }
                    SourceError::Unavailable(error) if matches!(status, Some(400 | 413)) => {
                        Ok(ids.iter().map(|_| invalid_batch(ids.len(), &error)).collect())
                    }
                    error => Err(error),
                };
            }
        };
        let results = ids.iter().map(|id| match output.failed.iter().find(|failed| failed.id == *id) {
            Some(entry) => match classify_code(queue, &entry.code, entry.message().unwrap_or_default()) {
                error if is_throttling(&entry.code) => self.throttle.pause(queue, Throttle::PAUSE, error),
                SourceError::Unavailable(error) if entry.sender_fault => refused(error),
                error => batches::failed(&error),
            },
            None if output.successful.iter().any(|sent| sent.id == *id) => Sent::Acknowledged,
            None => Sent::Unknown("SQS returned no result for the message".into()),
        });
        Ok(results.collect())
    }
}

impl Sink for SqsSink {
    async fn send(&mut self, events: &[&NewEvent], limit: Duration) -> Result<Vec<Sent>, BoxError> {
        Ok(batches::send(&self.queues, events, limit).await)
    }
}

/// Returns an event's batch entry, or why SQS cannot carry it.
pub(crate) fn encode(index: usize, event: &NewEvent) -> Result<Entry, BoxError> {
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
        let group = unit_name(key, |key| {
            key.len() <= MAX_ID_BYTES && key.bytes().all(|byte| byte.is_ascii_graphic())
        });
        entry = entry.message_group_id(group).message_deduplication_id(deduplication_id(event));
    }
    Ok(entry.build()?)
}

/// Returns the bytes as text if SQS accepts them as such.
fn text(bytes: &[u8]) -> Option<&str> {
    let is_allowed = |character| matches!(character, '\t' | '\n' | '\r' | ' '..='\u{fffd}' | '\u{10000}'..);
    str::from_utf8(bytes).ok().filter(|text| !text.is_empty() && text.chars().all(is_allowed))
}

impl fmt::Debug for SqsSink {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("SqsSink").finish_non_exhaustive()
    }
}
