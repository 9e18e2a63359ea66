use std::collections::BTreeSet;
use std::time::Duration;

use rdkafka::ClientConfig;
use rdkafka::admin::ResourceSpecifier;
use rdkafka::error::KafkaError;
use rdkafka::message::{Header, OwnedHeaders};
use rdkafka::producer::FutureRecord;
use tokio::time::{Instant, timeout, timeout_at};

use super::client::Client;
use super::dlq::{SendError, header_name};
use super::producer::Producer;
use super::settings::settings;
use super::{Kafka, KafkaConfigError, dlq};
use handstamp_core::error::BoxError;
use handstamp_core::record::EVENT_ID;
use handstamp_core::record::NewEvent;
use handstamp_core::sink::{Sent, Sink};

/// The default `batch.size` of the Java client, which nearly every topic accepts.
const BATCH_BYTES: usize = 16 << 10;
/// An upper bound on the framing of a batch that holds one record.
const FRAMING_BYTES: usize = 128;
const DESCRIBE_TIMEOUT: Duration = Duration::from_secs(1);

/// Sends outbox events, keeping those of one topic and key in order.
///
/// A topic's `max.message.bytes` limits a whole batch, and librdkafka neither splits a refused batch nor holds back the
/// batches after it. So batches stay below the limit of every topic, and an event too large to share a batch must be
/// acknowledged before the next event of its key is sent.
pub struct Sender {
    kafka: Kafka,
    config: ClientConfig,
    batch_bytes: usize,
    /// Topics whose limit has been requested.
    described: BTreeSet<String>,
    /// Created on the first event, because many handlers that can publish never do.
    producer: Option<Producer>,
}

impl Sink for Sender {
    async fn outbox_route(&mut self) -> Result<Option<String>, BoxError> {
        let kafka = self.kafka.clone();
        let (answer, route) = tokio::sync::oneshot::channel();
        // A runtime's shutdown would wait for a blocking task.
        std::thread::Builder::new().spawn(move || answer.send(super::metadata::route(&kafka)))?;
        Ok(Some(route.await??))
    }

    async fn send(&mut self, events: &[&NewEvent], limit: Duration) -> Result<Vec<Sent>, BoxError> {
        let _unanswered = timeout(DESCRIBE_TIMEOUT, self.describe_new_topics(events)).await;
        let started = Instant::now();
        let mut results: Vec<_> = events.iter().map(|_| Sent::Pending).collect();
        // A round that starts late would time out, and its events would be sent twice.
        while self.send_round(events, &mut results, started + limit).await? && started.elapsed() < limit / 2 {
        }
        Ok(results)
    }
}

impl Sender {
    pub fn new(kafka: &Kafka) -> Self {
        let batch_bytes = kafka.get("batch.size").and_then(|size| size.parse().ok()).unwrap_or(BATCH_BYTES);
        let mut config = dlq::config(kafka);
        // A round queues all its events at once, so the default of 5 ms would wait for nothing.
        if config.get("linger.ms").is_none() {
            config.set("linger.ms", "1");
        }
        Self { kafka: kafka.clone(), config, batch_bytes, described: BTreeSet::new(), producer: None }
    }

    /// Lowers the batch size to the limits of topics. Without the `DescribeConfigs` privilege, refusals lower it
    /// instead.
    async fn describe_new_topics(&mut self, events: &[&NewEvent]) {
        let new: Vec<_> = events
            .iter()
            .map(|event| &event.topic)
            .filter(|topic| self.described.insert((*topic).clone()))
            .collect();
        if new.is_empty() {
            return;
        }
        let Ok(admin) = Client::admin(&self.kafka) else { return };
        for topic in new {
            let settings = settings(&admin, ResourceSpecifier::Topic(topic)).await.unwrap_or_default();
            if let Some(limit) = settings.get("max.message.bytes").and_then(|limit| limit.parse().ok()) {
                self.limit_batches(limit);
            }
        }
        tokio::task::spawn_blocking(move || drop(admin));
    }

    /// Sends every pending event that can go now. Returns whether another round may send more.
    async fn send_round(
        &mut self,
        events: &[&NewEvent],
        results: &mut [Sent],
        deadline: Instant,
    ) -> Result<bool, KafkaConfigError> {
        let producer = match self.producer.take() {
            Some(producer) => producer,
            None => Producer::new(&self.kafka, self.config.set("batch.size", self.batch_bytes.to_string()))?,
        };
        let (mut held_keys, mut deliveries) = (BTreeSet::new(), Vec::new());
        for (event, result) in events.iter().zip(results) {
            let key = event.key.as_deref().map(|key| (&*event.topic, key));
            match result {
                Sent::Acknowledged => {}
                Sent::Pending if key.is_none_or(|key| !held_keys.contains(&key)) => {
                    let queued = producer.enqueue(record(event));
                    if queued.is_err() || payload_bytes(event) + FRAMING_BYTES > self.batch_bytes {
                        held_keys.extend(key);
                    }
                    deliveries.push((event, result, queued));
                }
                _ => held_keys.extend(key),
            }
        }
        let any_sent = !deliveries.is_empty();
        let (mut timed_out, mut batch_refused) = (false, false);
        for (event, result, queued) in deliveries {
            *result = match queued {
                Err(error) => failed(&producer, event, error),
                Ok(delivery) => match timeout_at(deadline, delivery).await {
                    Ok(Ok(Ok(_))) => Sent::Acknowledged,
                    Ok(Ok(Err((error, _)))) if self.is_batch_refusal(event, &error) => {
                        batch_refused = true;
                        Sent::Pending
                    }
                    Ok(Ok(Err((error, _)))) => failed(&producer, event, error),
                    Ok(Err(_)) | Err(_) => {
                        timed_out = true;
                        Sent::Unknown(producer.with_cause("no broker acknowledged it in time"))
                    }
                },
            };
        }
        let broken = timed_out || producer.has_fatal_error();
        self.producer = Some(producer);
        if batch_refused {
            self.limit_batches(self.batch_bytes / 2);
        }
        if broken {
            // Events still in its queue would arrive after the ones sent next.
            self.drop_producer();
        }
        Ok(any_sent && !broken)
    }

    /// Returns whether an event was refused for size in a batch that it may have shared.
    fn is_batch_refusal(&self, event: &NewEvent, error: &KafkaError) -> bool {
        payload_bytes(event) < self.batch_bytes
            && matches!(SendError::of(error.clone(), event.topic.clone()), SendError::TooLarge(_))
    }

    fn limit_batches(&mut self, bytes: usize) {
        if bytes < self.batch_bytes {
            self.batch_bytes = bytes.max(1);
            self.drop_producer();
        }
    }

    fn drop_producer(&mut self) {
        if let Some(producer) = self.producer.take() {
            // Dropping it joins its threads.
            tokio::task::spawn_blocking(move || drop(producer));
        }
    }
}

fn failed(producer: &Producer, event: &NewEvent, error: KafkaError) -> Sent {
    let error = SendError::of(error, event.topic.clone());
    match error.refused() {
        Some(refused) => Sent::Refused { error: error.to_string(), refused },
        None => Sent::Unknown(producer.with_cause(&error.to_string())),
    }
}

/// Returns the size of an event's key, value and headers.
fn payload_bytes(event: &NewEvent) -> usize {
    let parts = [event.key.as_deref(), event.payload.as_deref(), Some(event.headers.as_encoded())];
    event.event_id.len() + parts.into_iter().flatten().map(<[u8]>::len).sum::<usize>()
}

fn record(event: &NewEvent) -> FutureRecord<'_, [u8], [u8]> {
    let mut headers =
        OwnedHeaders::new().insert(Header { key: EVENT_ID, value: Some(event.event_id.as_bytes()) });
    for (name, value) in &event.headers {
        headers = headers.insert(Header { key: &header_name(name), value });
    }
    let mut record = FutureRecord::to(&event.topic).headers(headers);
    record.key = event.key.as_deref();
    record.payload = event.payload.as_deref();
    record
}
