//! The settings and counts of a queue and its dead-letter queue.

use std::collections::HashMap;
use std::time::Duration;

use aws_sdk_sqs::Client;
use aws_sdk_sqs::types::QueueAttributeName as Attribute;
use handstamp_core::source::SourceError;
use serde_json::Value;

use crate::client::{CALL_TIMEOUT, call, is_fifo, queue_url};

/// The longest `MessageRetentionPeriod`.
const MAX_RETENTION: Duration = Duration::from_hours(14 * 24);

/// The state of a queue including its dead-letter queue, from which a redrive returns messages.
pub(crate) struct QueueState {
    pub delivery_limit: Option<u32>,
    /// How long SQS keeps a message, if all periods are known. Only a FIFO queue restarts the period when it moves one.
    pub window: Option<Duration>,
    /// The sum of the periods, with the maximum for each unknown one. A redrive starts a message's period again.
    pub max_age: Duration,
    pub is_empty: bool,
    pub warnings: Vec<String>,
}

#[derive(Default)]
struct Attributes(HashMap<Attribute, String>);

impl Attributes {
    async fn read(client: &Client, url: &str) -> Result<Self, SourceError> {
        let request = client.get_queue_attributes().queue_url(url).attribute_names(Attribute::All);
        Ok(Self(call(url, CALL_TIMEOUT, request.send()).await?.attributes.unwrap_or_default()))
    }

    async fn read_by_arn(client: &Client, arn: &str) -> Result<Self, SourceError> {
        let mut parts = arn.rsplit(':');
        Self::read(client, &queue_url(client, parts.next().unwrap_or(arn), parts.next()).await?).await
    }

    fn retention(&self) -> Option<Duration> {
        self.0.get(&Attribute::MessageRetentionPeriod)?.parse().ok().map(Duration::from_secs)
    }

    fn is_empty(&self) -> bool {
        [
            Attribute::ApproximateNumberOfMessages,
            Attribute::ApproximateNumberOfMessagesNotVisible,
            Attribute::ApproximateNumberOfMessagesDelayed,
        ]
        .iter()
        .all(|name| self.0.get(name).is_some_and(|count| count == "0"))
    }
}

/// Returns roughly how many messages wait to be received.
pub(crate) async fn waiting(client: &Client, url: &str) -> Result<Option<u64>, SourceError> {
    let counts = Attributes::read(client, url).await?.0;
    Ok(counts.get(&Attribute::ApproximateNumberOfMessages).and_then(|count| count.parse().ok()))
}

impl QueueState {
    pub async fn read(client: &Client, url: &str) -> Result<Self, SourceError> {
        let queue = Attributes::read(client, url).await?;
        let policy: Value = queue
            .0
            .get(&Attribute::RedrivePolicy)
            .and_then(|policy| serde_json::from_str(policy).ok())
            .unwrap_or_default();
        let (mut queues, mut warnings) = (vec![queue], Vec::new());
        if let Some(arn) = policy["deadLetterTargetArn"].as_str() {
            queues.push(Box::pin(Attributes::read_by_arn(client, arn)).await.unwrap_or_else(|error| {
                warnings.push(format!(
                    "cannot read the dead-letter queue, so event keys are kept 14 days longer: {error}"
                ));
                Attributes::default()
            }));
        }
        let periods: Option<Vec<_>> = queues.iter().map(Attributes::retention).collect();
        Ok(Self {
            // The count is a number or a string.
            delivery_limit: policy["maxReceiveCount"].to_string().trim_matches('"').parse().ok(),
            window: periods.and_then(|periods| {
                if is_fifo(url) { Some(periods.iter().sum()) } else { periods.into_iter().max() }
            }),
            max_age: queues.iter().map(|queue| queue.retention().unwrap_or(MAX_RETENTION)).sum(),
            is_empty: queues.iter().all(Attributes::is_empty),
            warnings,
        })
    }
}
