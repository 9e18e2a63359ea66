use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use rdkafka::error::{KafkaError, RDKafkaErrorCode};
use rdkafka::message::{OwnedMessage, ToBytes};
use rdkafka::producer::future_producer::{Delivery, DeliveryFuture, OwnedDeliveryResult};
use rdkafka::producer::{FutureProducer, FutureRecord, Producer as _, PurgeConfig};
use rdkafka::{ClientConfig, Offset};
use tokio::time::{Instant, sleep, timeout};

use super::diagnostics::Diagnostics;
use super::dlq::MAX_TOPIC_LENGTH;
use super::{FaultReporter, Kafka, KafkaConfigError, client, ffi};
use handstamp_core::sync::lock;

/// How long to wait for an acknowledgement before re-adding the bootstrap brokers, and between repeats.
const ACK_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a send waits for space in a full queue before it fails.
const QUEUE_TIMEOUT: Duration = Duration::from_secs(10);
/// How often a wait for a delivery checks for a fatal error.
const FATAL_ERROR_POLL: Duration = Duration::from_millis(50);

/// A producer that reconnects after losing all brokers and recreates its client after a fatal error.
pub(super) struct Producer {
    kafka: Kafka,
    config: ClientConfig,
    diagnostics: Diagnostics,
    faults: FaultReporter,
    has_delivered: AtomicBool,
    client: Mutex<Client>,
    brokers_added_at: Mutex<Instant>,
}

type Client = Arc<client::Client<FutureProducer<Diagnostics>>>;

impl Producer {
    pub(super) fn new(kafka: &Kafka, config: &ClientConfig) -> Result<Self, KafkaConfigError> {
        let diagnostics = Diagnostics::default();
        Ok(Self {
            client: create_client(kafka, config, &diagnostics)?.into(),
            kafka: kafka.clone(),
            config: config.clone(),
            diagnostics,
            faults: FaultReporter::new(kafka, None),
            has_delivered: AtomicBool::new(false),
            brokers_added_at: Mutex::new(Instant::now()),
        })
    }

    /// Adds the underlying cause, if one is known, to the text of a delivery failure.
    pub(super) fn with_cause(&self, error: &str) -> String {
        let cause = match lock(&self.client).client().fatal_error() {
            // The broker issues a producer id only to a principal that may write to some topic.
            Some((RDKafkaErrorCode::ClusterAuthorizationFailed, _)) => {
                Some("not authorized to produce: grant WRITE on the topic".to_owned())
            }
            Some((_, reason)) => Some(reason),
            None => self.diagnostics.cause(),
        };
        let cause = cause.map_or_default(|cause| format!("; last client error: {cause}"));
        self.faults.explained(format_args!("{error}{cause}"))
    }

    /// Completes with the reason if TLS or authentication fails for a producer that has never delivered a record.
    /// A producer that has worked before waits out the failure.
    pub(super) async fn rejected(&self) -> String {
        while !self.has_delivered.load(Ordering::Relaxed) {
            sleep(ACK_TIMEOUT).await;
            if let Some(reason) =
                self.diagnostics.rejection().filter(|_| !self.has_delivered.load(Ordering::Relaxed))
            {
                return reason;
            }
        }
        std::future::pending().await
    }

    /// Sends a record and waits for the acknowledgement.
    pub(super) async fn send<K, P>(&self, record: FutureRecord<'_, K, P>) -> OwnedDeliveryResult
    where
        K: ToBytes + ?Sized,
        P: ToBytes + ?Sized,
    {
        let (client, topic) = (self.working_client(), record.topic);
        let mut sending = std::pin::pin!(client.send(record, QUEUE_TIMEOUT));
        loop {
            match timeout(ACK_TIMEOUT, &mut sending).await {
                Ok(Ok(delivery)) if is_inferred(&delivery) => {
                    let Delivery { partition, offset, timestamp } = delivery;
                    let error = KafkaError::MessageProduction(RDKafkaErrorCode::OutOfOrderSequenceNumber);
                    return Err((
                        error,
                        OwnedMessage::new(None, None, String::new(), timestamp, partition, offset, None),
                    ));
                }
                Ok(delivered) => {
                    return delivered.inspect(|_| self.has_delivered.store(true, Ordering::Relaxed));
                }
                Err(_) => {
                    self.faults.request_failed([topic]);
                    self.readd_brokers();
                }
            }
        }
    }

    /// Appends a record to the send queue without waiting.
    pub(super) fn enqueue<K, P>(&self, record: FutureRecord<'_, K, P>) -> Result<DeliveryFuture, KafkaError>
    where
        K: ToBytes + ?Sized,
        P: ToBytes + ?Sized,
    {
        // The client's own errors for such names would pass for an outage.
        if !(1..=MAX_TOPIC_LENGTH).contains(&record.topic.len()) || record.topic.contains('\0') {
            return Err(KafkaError::MessageProduction(RDKafkaErrorCode::InvalidTopic));
        }
        lock(&self.client).send_result(record).map_err(|(error, _)| error)
    }

    /// Waits for the outcome of an [enqueued](Self::enqueue) record.
    pub(super) async fn delivered(&self, mut delivery: DeliveryFuture) -> Result<Delivery, KafkaError> {
        loop {
            match timeout(FATAL_ERROR_POLL, &mut delivery).await {
                Ok(outcome) => {
                    return outcome.or(Err(KafkaError::Canceled))?.map_err(|(error, _)| error);
                }
                // A request that fails after a fatal error returns to the queue, which is never sent again.
                Err(_) if self.has_fatal_error() => {
                    lock(&self.client).purge(PurgeConfig::default().queue().non_blocking());
                }
                Err(_) => {}
            }
        }
    }

    pub(super) fn flush(&self, limit: Duration) -> Result<(), KafkaError> {
        let client = lock(&self.client).clone();
        client.flush(limit)
    }

    /// Returns whether the client has had a fatal error and rejects all sends. An idempotent producer does so when a
    /// broker loses acknowledged records, because the state of the log is then unknown.
    pub(super) fn has_fatal_error(&self) -> bool {
        has_fatal_error(&lock(&self.client))
    }

    /// Returns the client, first replacing it if it has had a fatal error.
    fn working_client(&self) -> Client {
        let mut client = lock(&self.client);
        if has_fatal_error(&client)
            && let Ok(new) = create_client(&self.kafka, &self.config, &self.diagnostics)
        {
            let old = std::mem::replace(&mut *client, new);
            // Dropping a client blocks until its threads exit.
            std::thread::spawn(move || drop(old));
        }
        client.clone()
    }

    /// Re-adds the bootstrap brokers at most once per `ACK_TIMEOUT`, however many sends are waiting.
    fn readd_brokers(&self) {
        let mut brokers_added_at = lock(&self.brokers_added_at);
        if brokers_added_at.elapsed() >= ACK_TIMEOUT {
            *brokers_added_at = Instant::now();
            if let Some(reason) = self.diagnostics.rejection() {
                tracing::warn!("the Kafka producer cannot connect: {reason}");
            }
            let brokers = self.config.get("bootstrap.servers").unwrap_or_default();
            ffi::add_brokers(lock(&self.client).client(), brokers);
        }
    }
}

/// Returns whether librdkafka reports a success only because a later batch succeeded. That proves nothing until the
/// partition has a batch of this producer, because the broker accepts any first sequence number.
pub(super) fn is_inferred(delivery: &Delivery) -> bool {
    Offset::from_raw(delivery.offset) == Offset::Invalid
}

fn create_client(
    kafka: &Kafka,
    config: &ClientConfig,
    diagnostics: &Diagnostics,
) -> Result<Client, KafkaConfigError> {
    client::Client::new(kafka, config, diagnostics.clone()).map(Arc::new)
}

fn has_fatal_error(client: &Client) -> bool {
    client.client().fatal_error().is_some()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::MockBroker;

    #[tokio::test]
    async fn a_client_is_replaced_after_a_fatal_error() {
        let broker = MockBroker::start(&["events"]).unwrap();
        let producer = Producer::new(&broker.kafka(), &broker.kafka().producer()).unwrap();
        let record = || FutureRecord::<str, str>::to("events").payload("{}");
        producer.send(record()).await.unwrap();
        ffi::inject_fatal_error(lock(&producer.client).client());
        assert!(producer.has_fatal_error());
        producer.send(record()).await.unwrap();
        assert!(!producer.has_fatal_error());
    }
}
