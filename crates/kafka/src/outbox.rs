mod rounds;
#[cfg(test)]
mod tests;

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use rdkafka::admin::ResourceSpecifier;
use rdkafka::message::{Header, OwnedHeaders};
use rdkafka::producer::FutureRecord;
use tokio::time::{Instant, timeout, timeout_at};

use self::rounds::{ProducerKind, Rounds};
use super::client::Client;
use super::dlq::{SendError, header_name};
use super::producer::{Producer, is_inferred};
use super::settings::settings;
use super::{FaultReporter, Kafka, KafkaConfigError, dlq, spawn_detached};
use handstamp_core::error::BoxError;
use handstamp_core::record::EVENT_ID;
use handstamp_core::record::NewEvent;
use handstamp_core::sink::{RefusalScope, Sent, Sink};

/// The default `batch.size` of the Java client, which nearly every topic accepts.
const BATCH_BYTES: usize = 16 << 10;
const DESCRIBE_TIMEOUT: Duration = Duration::from_secs(1);

/// Sends outbox events, keeping those of one topic and key in order.
///
/// Kafka refuses a whole batch for one bad record, so an event counts as refused only if it fails in a batch of its own.
pub struct Sender {
    kafka: Kafka,
    /// A topic's `max.message.bytes` limits a whole batch, so this stays below that of every topic.
    batch_bytes: usize,
    /// Topics whose limit has been requested.
    described: BTreeSet<String>,
    /// Each is created for its first event, because many handlers that can publish never do.
    producers: BTreeMap<ProducerKind, Producer>,
    /// It outlives the producers, which are replaced after a timeout.
    faults: FaultReporter,
}

impl Sink for Sender {
    async fn outbox_route(&mut self) -> Result<Option<String>, BoxError> {
        let kafka = self.kafka.clone();
        Ok(Some(spawn_detached(move || super::metadata::route(&kafka)).await??))
    }

    async fn send(&mut self, events: &[&NewEvent], limit: Duration) -> Result<Vec<Sent>, BoxError> {
        let _unanswered = timeout(DESCRIBE_TIMEOUT, self.describe_new_topics(events)).await;
        let started = Instant::now();
        let (mut rounds, mut too_large) = (Rounds::new(events), Vec::new());
        // A round that starts late would time out, and its events would be sent twice.
        while self.send_round(events, &mut rounds, &mut too_large, started + limit).await?
            && started.elapsed() < limit / 2
        {}
        // Such an event was too large only together with others.
        if too_large.into_iter().any(|index| matches!(rounds.results[index], Sent::Acknowledged)) {
            self.limit_batches(self.batch_bytes / 2);
        }
        self.explain_failures(events, &mut rounds.results);
        Ok(rounds.results)
    }
}

impl Sender {
    pub fn new(kafka: &Kafka) -> Self {
        let batch_bytes = kafka.get("batch.size").and_then(|size| size.parse().ok()).unwrap_or(BATCH_BYTES);
        let faults = FaultReporter::new(kafka, None);
        Self {
            kafka: kafka.clone(),
            batch_bytes,
            described: BTreeSet::new(),
            producers: BTreeMap::new(),
            faults,
        }
    }

    /// Asks the cluster why events were not acknowledged, and adds its last answer to their errors.
    fn explain_failures(&self, events: &[&NewEvent], results: &mut [Sent]) {
        let mut topics = BTreeSet::new();
        for (event, result) in events.iter().zip(results) {
            if let Sent::Unknown(error) = result {
                topics.insert(&*event.topic);
                *error = self.faults.explained(&error);
            }
        }
        if !topics.is_empty() {
            self.faults.request_failed(topics);
        }
    }

    /// Lowers the batch size to the limits of topics. Without the `DescribeConfigs` privilege, refusals lower it
    /// instead.
    async fn describe_new_topics(&mut self, events: &[&NewEvent]) {
        let new: Vec<_> = events
            .iter()
            .map(|event| &event.topic)
            .filter(|topic| !self.described.contains(*topic) && self.described.insert((*topic).clone()))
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
        spawn_detached(move || drop(admin));
    }

    /// Sends a round, and notes its events that were refused for size. Returns whether another round may send more.
    async fn send_round(
        &mut self,
        events: &[&NewEvent],
        rounds: &mut Rounds,
        too_large: &mut Vec<usize>,
        deadline: Instant,
    ) -> Result<bool, KafkaConfigError> {
        let mut deliveries = Vec::new();
        rounds.start(|index, kind| {
            let queued = self.producer(kind)?.enqueue(record(events[index]));
            let is_queued = queued.is_ok();
            deliveries.push((index, kind, queued));
            Ok::<_, KafkaConfigError>(is_queued)
        })?;
        let (any_sent, mut timed_out) = (!deliveries.is_empty(), false);
        for (index, kind, queued) in deliveries {
            let (producer, result) = (&self.producers[&kind], &mut rounds.results[index]);
            let error = match timeout_at(deadline, async { producer.delivered(queued?).await }).await {
                Ok(Ok(delivery)) if is_inferred(&delivery) && !rounds.is_pipelined[index] => {
                    rounds.producers[index] = ProducerKind::Isolating;
                    continue;
                }
                Ok(Ok(_)) => {
                    *result = Sent::Acknowledged;
                    continue;
                }
                Ok(Err(error)) => SendError::of(error, events[index].topic.clone()),
                Err(_) => {
                    (*result, timed_out) =
                        (Sent::Unknown(producer.with_cause("no broker acknowledged it in time")), true);
                    continue;
                }
            };
            too_large.extend(matches!(error, SendError::TooLarge(_)).then_some(index));
            match (kind, error.refused()) {
                (ProducerKind::Gapless, _) => rounds.has_gap = true,
                (ProducerKind::Ordinary, None | Some(RefusalScope::Record))
                    if !producer.has_fatal_error() =>
                {
                    rounds.producers[index] = ProducerKind::Isolating;
                }
                (_, Some(refused)) => *result = Sent::Refused { error: error.to_string(), refused },
                (_, None) => *result = Sent::Unknown(producer.with_cause(&error.to_string())),
            }
        }
        if rounds.has_gap {
            close(self.producers.remove(&ProducerKind::Gapless));
        }
        let is_broken = timed_out || self.producers.values().any(Producer::has_fatal_error);
        if is_broken {
            // Events still in a queue would arrive after the ones sent next.
            close(std::mem::take(&mut self.producers).into_values());
        }
        Ok(any_sent && !is_broken)
    }

    fn producer(&mut self, kind: ProducerKind) -> Result<&Producer, KafkaConfigError> {
        let entry = match self.producers.entry(kind) {
            Entry::Occupied(known) => return Ok(known.into_mut()),
            Entry::Vacant(entry) => entry,
        };
        let mut config = dlq::config(&self.kafka);
        // A round queues all its events at once, so the default of 5 ms would wait for nothing.
        if config.get("linger.ms").is_none() {
            config.set("linger.ms", "1");
        }
        config.set("batch.size", self.batch_bytes.to_string()).remove("enable.gapless.guarantee");
        // Until all producers know of new partitions, a key alternates between two.
        config
            .set("topic.metadata.refresh.interval.ms", self.kafka.refresh_interval().as_millis().to_string());
        match kind {
            ProducerKind::Ordinary => &mut config,
            // The guarantee does not cover a message that times out or uses up its retries.
            ProducerKind::Gapless => config
                .set("enable.gapless.guarantee", "true")
                .set("message.timeout.ms", "0")
                .remove("retries"),
            // An idempotent producer would pause after each refusal. Any other could repeat an event by retrying.
            ProducerKind::Isolating => {
                config.set("batch.num.messages", "1").set("enable.idempotence", "false").set("retries", "0")
            }
        };
        Ok(entry.insert(Producer::new(&self.kafka, &config)?))
    }

    fn limit_batches(&mut self, bytes: usize) {
        if bytes < self.batch_bytes {
            self.batch_bytes = bytes.max(1);
            close(std::mem::take(&mut self.producers).into_values());
        }
    }
}

/// Drops producers in the background, because each joins its threads.
fn close(producers: impl IntoIterator<Item = Producer>) {
    for producer in producers {
        spawn_detached(move || drop(producer));
    }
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
