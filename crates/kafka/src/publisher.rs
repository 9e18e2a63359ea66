use std::sync::Arc;
use std::time::Duration;

use rdkafka::error::{KafkaError, RDKafkaErrorCode};
use rdkafka::message::{Header, OwnedHeaders};
use rdkafka::producer::FutureRecord;
use uuid::Uuid;

use super::producer::Producer;
use super::{Kafka, KafkaConfigError};
use handstamp_core::error::BoxError;
use handstamp_core::record::{EVENT_ID, PublishError, Record};

/// Publishes events that consumers can deduplicate.
///
/// Each record carries an `event_id` header and its entity's key, and goes through an idempotent producer (`acks=all`).
///
/// ```no_run
/// # use handstamp::{Kafka, Publisher, Record};
/// # async fn f() -> Result<(), Box<dyn std::error::Error>> {
/// let publisher = Publisher::new(&Kafka::from_env()?)?;
/// let deposit = serde_json::json!({ "account_id": 7, "amount": 5 });
/// let event_id = publisher.publish(Record::to("wallet.deposits").key("account-7").json(&deposit)?).await?;
/// # Ok(()) }
/// ```
#[derive(Clone)]
pub struct Publisher {
    producer: Arc<Producer>,
}

impl Publisher {
    /// Creates a publisher with this configuration.
    ///
    /// # Errors
    /// If librdkafka refuses the configuration.
    pub fn new(kafka: &Kafka) -> Result<Self, KafkaConfigError> {
        let producer = Arc::new(Producer::new(kafka, &kafka.producer())?);
        tracing::info!("publishing to {}", kafka.summary());
        Ok(Self { producer })
    }

    /// Publishes a record, waits for the acknowledgement and returns the event id.
    ///
    /// Dropping the future does not cancel the send.
    ///
    /// # Errors
    /// Fails if the record is invalid, uses [`Record::via`] or was not acknowledged. An unacknowledged record may still
    /// have arrived. Until a publisher has delivered its first record, a TLS or authentication failure is returned
    /// after five seconds.
    pub async fn publish(&self, record: Record) -> Result<String, PublishError> {
        let record = record.require_kafka()?.into_event(|| Uuid::now_v7().to_string())?;
        let mut headers =
            OwnedHeaders::new().insert(Header { key: EVENT_ID, value: Some(record.event_id.as_bytes()) });
        for (name, value) in &record.headers {
            headers = headers.insert(Header { key: &String::from_utf8_lossy(name), value });
        }
        let mut outgoing: FutureRecord<'_, [u8], [u8]> = FutureRecord::to(&record.topic).headers(headers);
        outgoing.key = record.key.as_deref();
        outgoing.payload = record.payload.as_deref();
        let error = tokio::select! {
            biased;
            delivery = self.producer.send(outgoing) => match delivery {
                Ok(_) => return Ok(record.event_id.clone()),
                Err((error, _)) => explain(&self.producer, &error, &record.topic),
            },
            reason = self.producer.rejected() => reason.into(),
        };
        Err(PublishError::not_acknowledged(record, error))
    }

    /// Blocks the thread until every queued record is acknowledged or has failed. Needed only if a
    /// [`publish`](Self::publish) future was not awaited to completion.
    ///
    /// # Errors
    /// If that takes longer than `limit`.
    pub fn flush(&self, limit: Duration) -> Result<(), BoxError> {
        self.producer.flush(limit).map_err(Into::into)
    }
}

fn explain(producer: &Producer, error: &KafkaError, topic: &str) -> BoxError {
    match error.rdkafka_error_code() {
        Some(RDKafkaErrorCode::UnknownTopicOrPartition | RDKafkaErrorCode::UnknownTopic) => {
            format!("topic `{topic}` does not exist: create it first").into()
        }
        Some(RDKafkaErrorCode::QueueFull) => {
            "the producer's queue stayed full; check that a broker is reachable".into()
        }
        Some(RDKafkaErrorCode::TopicAuthorizationFailed) => {
            format!("not authorized to write to topic `{topic}`: grant WRITE on it").into()
        }
        _ => producer.with_cause(&error.to_string()).into(),
    }
}

impl std::fmt::Debug for Publisher {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Publisher").finish_non_exhaustive()
    }
}
