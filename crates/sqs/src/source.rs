//! The source and its options.

use std::fmt;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, SystemTime};

use aws_sdk_sqs::Client;
use aws_sdk_sqs::types::{
    BatchResultErrorEntry, ChangeMessageVisibilityBatchRequestEntry, DeleteMessageBatchRequestEntry,
};
use futures_util::{StreamExt, stream};
use handstamp_core::round::KEY_HEADER;
use handstamp_core::source::{
    Backlog, Delivery, Demand, Settle, Settled, Source, SourceError, Terms, async_trait,
};
use tokio::sync::{Mutex, OnceCell};
use tokio::task::JoinHandle;

use crate::client::{
    CALL_TIMEOUT, MAX_BATCH, MAX_PARALLEL, call, config_loader, from_environment, is_fifo, queue_name,
    queue_url,
};
use crate::delivery::{Format, SqsReceipt};
use crate::queue::{QueueState, waiting};
use crate::receive::{Receive, Received, seconds, short_hold_warning};

/// SQS refuses to hide a message for longer than this after its receive.
const MAX_VISIBILITY: Duration = Duration::from_hours(12);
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
    /// The task of a running or cancelled `receive`.
    receiving: Mutex<Option<JoinHandle<Received>>>,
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
            receiving: Mutex::default(),
            empty_since: Mutex::default(),
        }
    }

    /// Returns the AWS SDK's default loader with an HTTPS client, which the re-exported `aws_config` lacks.
    #[must_use = "call `load` to get the configuration"]
    pub fn config_loader() -> aws_config::ConfigLoader {
        config_loader()
    }

    /// Uses this client instead of one configured from the environment. Build it with [`Self::config_loader`].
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

    /// Sets the message attribute that holds the message key. The default is `key`. On a FIFO queue, a message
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

    /// Returns the messages of a cancelled `receive` to the queue.
    async fn finish_receive(&self) {
        let Some(task) = self.receiving.lock().await.take() else { return };
        if let Ok(Ok(received)) = task.await {
            let receipts: Vec<_> = received.iter().map(|delivery| &delivery.receipt).collect();
            self.settle_all(&receipts, Settle::Release).await;
        }
    }

    async fn settle_all(&self, receipts: &[&SqsReceipt], how: Settle) -> Vec<Settled> {
        let requests: Vec<_> =
            receipts.chunks(MAX_BATCH).map(|batch| self.settle_batch(batch, how)).collect();
        stream::iter(requests).buffered(MAX_PARALLEL).concat().await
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
            return Err(SourceError::Misconfigured(
                "an SQS queue cannot skip its backlog; remove `start_at = latest` and purge the queue instead"
                    .into(),
            ));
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
        terms.warnings.extend(state.delivery_limit.and_then(|_| short_hold_warning(self.hold)));
        url.clone_into(&mut terms.server);
        terms.unordered = (!self.format.is_fifo).then(|| "use a FIFO queue".into());
        Ok(terms)
    }

    async fn receive(&self, room: usize, wait: Duration) -> Result<Vec<Delivery<SqsReceipt>>, SourceError> {
        self.finish_receive().await;
        let (client, url) = self.connect().await?;
        let receive = Receive {
            client: client.clone(),
            url: url.to_owned(),
            format: self.format.clone(),
            hold: self.hold,
            max_bytes: self.max_bytes.load(Ordering::Relaxed),
        };
        let mut receiving = self.receiving.lock().await;
        let received = receiving.insert(tokio::spawn(receive.run(room, wait))).await;
        *receiving = None;
        received.map_err(SourceError::unavailable)?
    }

    async fn settle(&self, receipts: &[&SqsReceipt], how: Settle) -> Vec<Settled> {
        // A pending poll would receive the released messages, which costs each another delivery.
        if how == Settle::Release {
            self.finish_receive().await;
        }
        self.settle_all(receipts, how).await
    }

    async fn backlog(&self) -> Result<Backlog, SourceError> {
        let ((client, url), mut backlog) = (self.connect().await?, Backlog::default());
        // The count includes the messages of a FIFO group that another message blocks.
        (backlog.messages, backlog.is_approximate) = (waiting(client, url).await?, true);
        Ok(backlog)
    }

    async fn close(&self) {
        self.finish_receive().await;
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

impl fmt::Debug for Sqs {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Sqs").field("queue", &queue_name(&self.queue)).finish_non_exhaustive()
    }
}
