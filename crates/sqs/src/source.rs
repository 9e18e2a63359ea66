//! The source and its options.

use std::fmt;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant, SystemTime};

use aws_sdk_sqs::Client;
use aws_sdk_sqs::types::{
    BatchResultErrorEntry, ChangeMessageVisibilityBatchRequestEntry, DeleteMessageBatchRequestEntry,
    MessageSystemAttributeName,
};
use futures_util::future::join_all;
use futures_util::{StreamExt, stream};
use handstamp_core::round::KEY_HEADER;
use handstamp_core::source::{Delivery, Demand, Settle, Settled, Source, SourceError, Terms, async_trait};
use tokio::sync::{Mutex, OnceCell};
use uuid::Uuid;

use crate::client::{
    CALL_TIMEOUT, MAX_BATCH, MAX_PARALLEL, call, from_environment, is_fifo, queue_name, queue_url,
};
use crate::delivery::{Format, SqsReceipt};
use crate::queue::QueueState;

/// SQS refuses to hide a message for longer than this after its receive.
const MAX_VISIBILITY: Duration = Duration::from_hours(12);
/// How long one `receive` keeps starting requests after its first message.
const FILL_TIME: Duration = Duration::from_millis(100);
/// An upper bound on the lag of the approximate counts.
const COUNT_LAG: Duration = Duration::from_mins(5);

/// A standard or FIFO queue on Amazon SQS.
pub struct Sqs {
    queue: String,
    format: Format,
    hold: Duration,
    client: OnceCell<Client>,
    url: OnceCell<String>,
    max_bytes: AtomicUsize,
    /// The start of the current run of zero counts.
    empty_since: Mutex<Option<(tokio::time::Instant, SystemTime)>>,
}

impl Sqs {
    /// Creates a source for the queue with this URL or name. Credentials come from the AWS SDK's default chain.
    pub fn new(queue: impl Into<String>) -> Self {
        let queue = queue.into();
        Self {
            format: Format {
                is_fifo: is_fifo(&queue),
                unwraps_sns: false,
                key_attribute: KEY_HEADER.to_owned(),
            },
            queue,
            hold: Duration::from_secs(30),
            client: OnceCell::new(),
            url: OnceCell::new(),
            max_bytes: AtomicUsize::new(0),
            empty_since: Mutex::default(),
        }
    }

    /// Uses this client instead of one configured from the environment.
    #[must_use]
    pub fn client(mut self, client: Client) -> Self {
        self.client = client.into();
        self
    }

    /// Unwraps each message from its SNS envelope. The worker parks a message that has none.
    #[must_use]
    pub fn sns_envelope(mut self) -> Self {
        self.format.unwraps_sns = true;
        self
    }

    /// Sets the message attribute that holds the key for `order = key`. The default is `key`. On a FIFO queue, a message
    /// without it has its `MessageGroupId` as the key.
    #[must_use]
    pub fn key_attribute(mut self, name: impl Into<String>) -> Self {
        self.format.key_attribute = name.into();
        self
    }

    /// Sets the visibility timeout, in whole seconds from 1 s to 1 h. The default is 30 s, whatever the queue's is.
    #[must_use]
    pub fn hold(mut self, hold: Duration) -> Self {
        self.hold = Duration::from_secs(hold.as_secs().clamp(1, 3600));
        self
    }

    async fn connect(&self) -> Result<(&Client, &str), SourceError> {
        let client = self.client.get_or_try_init(|| Box::pin(from_environment(&self.queue))).await?;
        Ok((client, self.url.get_or_try_init(|| Box::pin(queue_url(client, &self.queue, None))).await?))
    }

    async fn receive_batch(
        &self,
        room: usize,
        wait: Duration,
        limit: Duration,
    ) -> Result<Vec<Delivery<SqsReceipt>>, SourceError> {
        let (client, url) = self.connect().await?;
        let request = client
            .receive_message()
            .queue_url(url)
            .set_max_number_of_messages(room.min(MAX_BATCH).try_into().ok())
            .wait_time_seconds(seconds(wait))
            .visibility_timeout(seconds(self.hold))
            .message_attribute_names("All")
            .message_system_attribute_names(MessageSystemAttributeName::All)
            // The SDK's retries reuse this id, so a lost response does not block its groups.
            .set_receive_request_attempt_id(self.format.is_fifo.then(|| Uuid::now_v7().to_string()));
        let messages = call(url, limit, request.send()).await?.messages.unwrap_or_default();
        Ok(messages.into_iter().map(|message| self.format.delivery(message)).collect())
    }

    /// Sends one request. Returns its failed entries, whose ids are indices into `receipts`.
    async fn request_settlement(
        &self,
        receipts: &[&SqsReceipt],
        how: Settle,
    ) -> Result<Vec<BatchResultErrorEntry>, SourceError> {
        let (client, url) = self.connect().await?;
        let visibility = match how {
            Settle::Extend(hold) => seconds(hold),
            Settle::Release => 0,
            Settle::Ack => {
                let mut request = client.delete_message_batch().queue_url(url);
                for (index, receipt) in receipts.iter().enumerate() {
                    let entry = DeleteMessageBatchRequestEntry::builder()
                        .id(index.to_string())
                        .receipt_handle(&receipt.0);
                    request = request.entries(entry.build().map_err(SourceError::unavailable)?);
                }
                return Ok(call(url, CALL_TIMEOUT, request.send()).await?.failed);
            }
        };
        let mut request = client.change_message_visibility_batch().queue_url(url);
        for (index, receipt) in receipts.iter().enumerate() {
            let entry = ChangeMessageVisibilityBatchRequestEntry::builder()
                .id(index.to_string())
                .receipt_handle(&receipt.0);
            request = request
                .entries(entry.visibility_timeout(visibility).build().map_err(SourceError::unavailable)?);
        }
        Ok(call(url, CALL_TIMEOUT, request.send()).await?.failed)
    }

    async fn settle_batch(&self, receipts: &[&SqsReceipt], how: Settle) -> Vec<Settled> {
        let failed = self.request_settlement(receipts, how).await;
        let result = |index| match failed
            .as_ref()
            .map(|failed| failed.iter().find(|entry| entry.id.parse() == Ok(index)))
        {
            Ok(None) => Settled::Done,
            Ok(Some(entry)) if entry.sender_fault => Settled::Expired,
            Ok(Some(entry)) => {
                Settled::Failed(SourceError::unavailable(format!("SQS failed with {}", entry.code)))
            }
            Err(error) => Settled::Failed(SourceError::unavailable(error.to_string())),
        };
        (0..receipts.len()).map(result).collect()
    }
}

#[async_trait]
impl Source for Sqs {
    type Receipt = SqsReceipt;

    fn name(&self) -> String {
        format!("sqs:{}", queue_name(&self.queue))
    }

    async fn open(&self, demand: &Demand) -> Result<Terms, SourceError> {
        if demand.starts_at_latest {
            return Err(SourceError::Misconfigured("an SQS queue cannot skip its backlog; remove `start_at = latest` and purge the queue instead".into()));
        }
        self.max_bytes.store(demand.max_bytes, Ordering::Relaxed);
        let (client, url) = self.connect().await?;
        let state = QueueState::read(client, url).await?;
        let mut terms = Terms::default();
        terms.hold = Some(self.hold);
        terms.max_hold = MAX_VISIBILITY.checked_sub(self.hold);
        terms.delivery_limit = state.delivery_limit;
        terms.window = state.window;
        terms.warnings = state.warnings;
        if demand.ordered && !self.format.is_fifo {
            terms.warnings.push(
                "a standard queue delivers in any order; use a FIFO queue, or set `order = none`".into(),
            );
        }
        Ok(terms)
    }

    async fn receive(&self, room: usize, wait: Duration) -> Result<Vec<Delivery<SqsReceipt>>, SourceError> {
        // A short poll samples only some servers, and would spin on an idle queue.
        let wait = wait.clamp(Duration::from_secs(1), Duration::from_secs(20));
        let mut received = self.receive_batch(room, wait, wait + CALL_TIMEOUT).await?;
        let (started, mut requested) = (Instant::now(), MAX_BATCH);
        // Fill the rest with parallel requests. A FIFO queue gives each group to only one of them.
        while received.len() * 2 >= requested && started.elapsed() < FILL_TIME {
            let largest = received.iter().map(|delivery| delivery.message.size()).fold(1, usize::max);
            let fits = room.min(self.max_bytes.load(Ordering::Relaxed) / largest);
            let wanted = fits.saturating_sub(received.len()).min(MAX_PARALLEL * MAX_BATCH);
            // The worker cannot extend what this call has not returned.
            let limit = (self.hold / 3).clamp(Duration::from_secs(2), CALL_TIMEOUT);
            let requests = (0..wanted)
                .step_by(MAX_BATCH)
                .map(|taken| self.receive_batch(wanted - taken, Duration::ZERO, limit));
            let before = received.len();
            // Returning an error would discard messages. If it persists, the next call reports it.
            received.extend(join_all(requests).await.into_iter().flatten().flatten());
            requested += wanted;
            if received.len() == before {
                break;
            }
        }
        Ok(received)
    }

    async fn settle(&self, receipts: &[&SqsReceipt], how: Settle) -> Vec<Settled> {
        let requests: Vec<_> =
            receipts.chunks(MAX_BATCH).map(|batch| self.settle_batch(batch, how)).collect();
        stream::iter(requests).buffered(MAX_PARALLEL).concat().await
    }

    async fn done_until(&self) -> Result<Option<SystemTime>, SourceError> {
        let mut empty_since = self.empty_since.lock().await;
        let (previous, now) = (empty_since.take(), SystemTime::now());
        let (client, url) = self.connect().await?;
        let state = QueueState::read(client, url).await?;
        let mut done = now.checked_sub(state.max_age);
        if state.is_empty {
            *empty_since = previous;
            done = done
                .max(empty_since.take_if(|(since, _)| since.elapsed() >= COUNT_LAG).map(|(_, time)| time));
            empty_since.get_or_insert((tokio::time::Instant::now(), now));
        }
        Ok(done)
    }
}

fn seconds(duration: Duration) -> i32 {
    duration.as_millis().div_ceil(1000).try_into().unwrap_or(i32::MAX)
}

impl fmt::Debug for Sqs {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Sqs").field("queue", &queue_name(&self.queue)).finish_non_exhaustive()
    }
}
