//! Publishes outbox events to SNS.

use std::fmt;
use std::time::Duration;

use aws_sdk_sns::Client;
use aws_sdk_sns::error::ProvideErrorMetadata;
use aws_sdk_sns::operation::publish_batch::PublishBatchOutput;
use aws_sdk_sns::types::{MessageAttributeValue, PublishBatchRequestEntry as Entry};
use handstamp_core::batches::{self, BatchSender, Throttle, failed, invalid_batch, refused};
use handstamp_core::error::{BoxError, report};
use handstamp_core::sink::{NewEvent, Sent, Sink};
use handstamp_core::source::{SourceError, async_trait};
use tokio::sync::OnceCell;

use crate::client::{MAX_BATCH, is_fifo, is_throttling, load_config};

/// Publishes outbox events to standard and FIFO topics on Amazon SNS.
///
/// A record's topic is the topic's ARN. On a FIFO topic, its key is the message group.
#[derive(Default)]
pub struct SnsSink {
    topics: Topics,
}

#[derive(Default)]
struct Topics {
    client: OnceCell<Client>,
    throttle: Throttle,
}

impl SnsSink {
    /// Creates a sink with the region and credentials of the AWS SDK's default chain.
    #[must_use]
    pub fn new() -> Self {
        Self::default()
    }

    /// Uses this client instead of one configured from the environment.
    #[must_use]
    pub fn client(mut self, client: Client) -> Self {
        self.topics.client = client.into();
        self
    }
}

impl Sink for SnsSink {
    async fn send(&mut self, events: &[&NewEvent], limit: Duration) -> Result<Vec<Sent>, BoxError> {
        Ok(batches::send(&self.topics, events, limit).await)
    }
}

#[async_trait]
impl BatchSender for Topics {
    type Entry = Entry;

    const MAX_ENTRIES: usize = MAX_BATCH;
    /// The default of a topic's `MaximumMessageSize`, which also limits a batch.
    const MAX_BYTES: usize = 256 << 10;

    fn is_ordered(&self, topic: &str) -> bool {
        is_fifo(topic)
    }

    /// Applies the rules of SQS, because SNS accepts and then discards what a subscribed queue cannot carry.
    fn encode(&self, index: usize, event: &NewEvent) -> Result<Entry, BoxError> {
        let message = crate::sink::encode(index, event)?;
        let mut entry = Entry::builder()
            .id(message.id)
            .message(message.message_body)
            .set_message_group_id(message.message_group_id)
            .set_message_deduplication_id(message.message_deduplication_id);
        for (name, value) in message.message_attributes.into_iter().flatten() {
            let attribute = MessageAttributeValue::builder()
                .data_type(value.data_type)
                .set_string_value(value.string_value)
                .set_binary_value(value.binary_value);
            entry = entry.message_attributes(name, attribute.build()?);
        }
        Ok(entry.build()?)
    }

    async fn send_batch(&self, topic: &str, entries: Vec<Entry>) -> Result<Vec<Sent>, SourceError> {
        if !matches!(topic.split(':').collect::<Vec<_>>()[..], ["arn", _, "sns", _, _, _]) {
            return Err(SourceError::Misconfigured(
                "invalid SNS topic; write arn:aws:sns:REGION:ACCOUNT:NAME".into(),
            ));
        }
        self.throttle.check(topic)?;
        let client = self.client.get_or_try_init(|| Box::pin(from_environment())).await?;
        let ids: Vec<_> = entries.iter().map(|entry| entry.id.clone()).collect();
        let request =
            client.publish_batch().topic_arn(topic).set_publish_batch_request_entries(Some(entries));
        let error = match Box::pin(request.send()).await {
            Ok(output) => {
                return Ok(ids.iter().map(|id| outcome(&output, id, topic, &self.throttle)).collect());
            }
            Err(error) => error,
        };
        let status = error.raw_response().map(|response| response.status().as_u16());
        let is_throttled = status == Some(429) || error.code().is_some_and(is_throttling);
        let error = match error.code() {
            Some(code) => classify(code, error.message().unwrap_or_default()),
            None => SourceError::unavailable(format!("SNS request failed: {}", report(&error))),
        };
        match error {
            error if is_throttled => {
                Ok(ids.iter().map(|_| self.throttle.pause(topic, Throttle::PAUSE, &error)).collect())
            }
            SourceError::Unavailable(error) if matches!(status, Some(400 | 413)) => {
                Ok(ids.iter().map(|_| invalid_batch(ids.len(), &error)).collect())
            }
            error => Err(error),
        }
    }
}

async fn from_environment() -> Result<Client, SourceError> {
    Ok(Client::new(&Box::pin(load_config("")).await?))
}

/// Returns one entry's result. A request succeeds even if all its entries fail.
fn outcome(output: &PublishBatchOutput, id: &str, topic: &str, throttle: &Throttle) -> Sent {
    match output.failed().iter().find(|failure| failure.id == id) {
        Some(failure) => match classify(&failure.code, failure.message().unwrap_or_default()) {
            error if is_throttling(&failure.code) => throttle.pause(topic, Throttle::PAUSE, error),
            SourceError::Unavailable(error) if failure.sender_fault => refused(error),
            error => failed(&error),
        },
        None if output.successful().iter().any(|sent| sent.id() == Some(id)) => Sent::Acknowledged,
        None => Sent::Unknown("SNS returned no result for the message".into()),
    }
}

fn classify(code: &str, message: &str) -> SourceError {
    let is = |parts: &[&str]| parts.iter().any(|part| code.contains(part));
    let remedy = if is(&["Signature", "Token", "UnrecognizedClient", "InvalidSecurity", "RequestExpired"]) {
        // The message can quote the signed request, with its session token.
        "check the AWS credentials and the clock".to_owned()
    } else if is(&["AuthorizationError", "AccessDenied"]) {
        format!("grant the missing permission: {message}")
    } else if code.starts_with("KMS") && !is_throttling(code) {
        format!("check the topic's encryption key: {message}")
    } else if code == "NotFound" || (code == "InvalidParameter" && message.contains("TopicArn")) {
        "check the topic's ARN and the client's region, or create the topic".to_owned()
    } else {
        return SourceError::unavailable(format!("SNS request failed: {code}: {message}"));
    };
    SourceError::Misconfigured(format!("SNS refused the request: {code}; {remedy}"))
}

impl fmt::Debug for SnsSink {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("SnsSink").finish_non_exhaustive()
    }
}
