use std::sync::Arc;
use std::time::Duration;

use handstamp_tests::introduce;
use rdkafka::ClientConfig;
use rdkafka::message::{Header, OwnedHeaders};
use rdkafka::producer::{DeliveryFuture, FutureProducer, FutureRecord, Producer};
use tokio::sync::{mpsc, oneshot, watch};
use tokio::task::JoinHandle;
use tokio::time::{MissedTickBehavior, interval, timeout};

use super::ledger::{Event, Fate, Ledger, index};
use super::worker::{ATTEMPTS, HandlerFault};
use handstamp_sim::random::Random;

/// How many accounts there are.
pub const ACCOUNTS: u64 = 2_000;
const TICK: Duration = Duration::from_millis(20);
/// How long the broker may be unresponsive before the producer's bootstrap servers are re-added.
const SILENCE: Duration = Duration::from_secs(5);
/// One in this many events has a long-running handler.
const LONG_EVERY: u64 = 40;
/// The maximum age, in events, of an event that is resent.
const MEMORY: u64 = 2_000;

/// The composition of the load, per thousand records.
#[derive(Clone, Copy, Debug)]
pub struct Mix {
    /// Records per second.
    pub rate: u32,
    /// Resends of an earlier event, to the same partition or another.
    pub repeated: u64,
    /// Events whose handler fails at first.
    pub flaky: u64,
    /// Events whose handler always fails, or rejects them.
    pub poison: u64,
    /// Events whose handler fails until they are parked, and succeeds on replay.
    pub replayable: u64,
    /// Events without a payload.
    pub tombstones: u64,
    /// Whether the handler skips or parks those.
    pub tombstone_fate: Fate,
    /// Every nth valid event of a partition calls the dependency. Random ones would form runs that look like a total
    /// outage.
    pub dependent_every: Option<u64>,
    /// How many accounts the events use, up to [`ACCOUNTS`].
    pub accounts: u64,
    /// The handler duration for valid events. By default, handlers do not sleep.
    pub slow: Option<Slow>,
    /// The lag above which a partition gets no more records.
    pub backlog: i64,
    /// The number of bytes of padding per payload.
    pub padding: usize,
}

/// Handler durations, in milliseconds.
#[derive(Clone, Copy, Debug)]
pub struct Slow {
    pub usual: u32,
    /// The duration for one in [`LONG_EVERY`] events.
    pub long: u32,
}

impl Default for Mix {
    fn default() -> Self {
        Self {
            rate: 300,
            repeated: 50,
            flaky: 20,
            poison: 2,
            replayable: 0,
            tombstones: 2,
            tombstone_fate: Fate::Skipped,
            dependent_every: None,
            accounts: ACCOUNTS,
            slow: None,
            backlog: 400,
            padding: 0,
        }
    }
}

/// A producer that writes continuously, and adds acknowledged records to the ledger.
pub struct Load {
    stop: oneshot::Sender<()>,
    writer: JoinHandle<()>,
    /// Purges what is not yet acknowledged when it is dropped.
    producer: FutureProducer,
    reader: JoinHandle<()>,
}

struct Writer {
    topic: String,
    producer: FutureProducer,
    ledger: Arc<Ledger>,
    committed: watch::Receiver<Vec<i64>>,
    mix: Mix,
    random: Random,
    /// The events that it created, in order. Events that scenarios write are not resent.
    own: Vec<usize>,
    /// The number of valid events that it created, by partition.
    valid: Vec<u64>,
    sent: mpsc::UnboundedSender<(usize, DeliveryFuture)>,
}

impl Load {
    pub fn start(
        brokers: &str,
        topic: &str,
        mix: Mix,
        random: Random,
        ledger: Arc<Ledger>,
        committed: watch::Receiver<Vec<i64>>,
    ) -> Self {
        let producer: FutureProducer = ClientConfig::new()
            .set("bootstrap.servers", brokers)
            .set("reconnect.backoff.max.ms", "1000")
            .set("enable.idempotence", "true")
            // Wait out broker outages of any length.
            .set("message.timeout.ms", "0")
            .create()
            .expect("failed to create a producer");
        let (stop, stopped) = oneshot::channel();
        let (sent, deliveries) = mpsc::unbounded_channel();
        let recorder = DeliveryRecorder {
            ledger: Arc::clone(&ledger),
            producer: producer.clone(),
            brokers: brokers.to_owned(),
        };
        let reader = tokio::spawn(recorder.enter(deliveries));
        let (topic, own) = (topic.to_owned(), producer.clone());
        let valid = vec![0; ledger.ends().len()];
        let writer =
            Writer { topic, producer: own, ledger, committed, mix, random, own: Vec::new(), valid, sent };
        Self { stop, writer: tokio::spawn(writer.write(stopped)), producer, reader }
    }

    /// Stops, and waits until everything is acknowledged.
    pub async fn stop(self) {
        let _ended = self.stop.send(());
        self.writer.await.expect("writing does not panic");
        self.reader.await.expect("the ledger takes what was written");
        drop(self.producer);
    }
}

impl Writer {
    async fn write(mut self, mut stopped: oneshot::Receiver<()>) {
        let mut tick = interval(TICK);
        tick.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut owed = 0.0;
        loop {
            tokio::select! {
                _ = &mut stopped => return,
                _ = tick.tick() => {}
            }
            owed += f64::from(self.mix.rate) * TICK.as_secs_f64();
            let ends = self.ledger.ends();
            while owed >= 1.0 {
                owed -= 1.0;
                self.write_one(&ends);
            }
        }
    }

    fn write_one(&mut self, ends: &[i64]) {
        let partition = self.random.index(ends.len());
        if ends[partition] - self.committed.borrow()[partition] > self.mix.backlog {
            return;
        }
        let number = self.choose(partition);
        let event = self.ledger.event(number);
        let (mut payload, key) = (event.payload(number), event.account.to_string());
        if let Some(payload) = &mut payload {
            // Pad with spaces, which JSON allows.
            payload.resize(payload.len() + self.mix.padding, b' ');
        }
        let id = format!("event-{number}");
        let header = Header { key: "event_id", value: Some(&id) };
        let record = FutureRecord {
            topic: &self.topic,
            partition: Some(i32::try_from(partition).expect("partitions are few")),
            payload: payload.as_ref(),
            key: Some(&key),
            timestamp: None,
            headers: Some(OwnedHeaders::new().insert(header)),
        };
        match self.producer.send_result(record) {
            Ok(delivery) => self.sent.send((number, delivery)).expect("the ledger is read to the end"),
            Err((error, _)) => panic!("not sent: {error}"),
        }
    }

    fn choose(&mut self, partition: usize) -> usize {
        let (known, random) = (self.own.len(), &mut self.random);
        if known > 0 && random.chance(self.mix.repeated) {
            let back = random.below(MEMORY.min(u64::try_from(known).expect("numbers fit")));
            return self.own[known - 1 - usize::try_from(back).expect("numbers fit")];
        }
        let account = i64::try_from(random.below(self.mix.accounts)).expect("accounts are few");
        let amount = i64::try_from(random.between(1, 1_000)).expect("amounts are small");
        let fate = self.fate(partition);
        let number = self.ledger.add(Event { account, amount, fate });
        self.own.push(number);
        number
    }

    fn fate(&mut self, partition: usize) -> Fate {
        let Mix { flaky, poison, replayable, tombstones, .. } = self.mix;
        let drawn = self.random.below(1_000);
        if drawn < flaky {
            return Fate::flaky(if drawn.is_multiple_of(2) { 1 } else { 2 });
        }
        if drawn < flaky + poison {
            let trouble =
                if self.random.chance(500) { HandlerFault::Rejected } else { HandlerFault::Fails(u32::MAX) };
            return Fate::Parked(trouble);
        }
        if drawn < flaky + poison + replayable {
            return Fate::Applied(HandlerFault::Fails(ATTEMPTS));
        }
        if drawn < flaky + poison + replayable + tombstones {
            return self.mix.tombstone_fate;
        }
        self.valid[partition] += 1;
        if self.mix.dependent_every.is_some_and(|nth| self.valid[partition].is_multiple_of(nth)) {
            return Fate::Applied(HandlerFault::NeedsDependency);
        }
        Fate::Applied(match self.mix.slow {
            None => HandlerFault::None,
            Some(Slow { usual, long }) => {
                HandlerFault::Works(if self.random.below(LONG_EVERY) == 0 { long } else { usual })
            }
        })
    }
}

/// Adds acknowledged records to the ledger.
struct DeliveryRecorder {
    ledger: Arc<Ledger>,
    producer: FutureProducer,
    brokers: String,
}

impl DeliveryRecorder {
    async fn enter(self, mut sent: mpsc::UnboundedReceiver<(usize, DeliveryFuture)>) {
        // Await them in send order, which is also each partition's order.
        while let Some((number, mut delivery)) = sent.recv().await {
            let delivered = loop {
                match timeout(SILENCE, &mut delivery).await {
                    Ok(delivered) => break delivered,
                    Err(_) => introduce(self.producer.client(), &self.brokers),
                }
            };
            match delivered.expect("the producer lives until everything is delivered") {
                Ok(delivery) => {
                    debug_assert!(index(delivery.partition) < self.ledger.ends().len());
                    self.ledger.written(number, delivery.partition, delivery.offset);
                }
                Err(_) => self.ledger.not_written(),
            }
        }
    }
}
