//! A queue broker in memory.

use std::collections::{BTreeMap, HashSet};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant, SystemTime};

use handstamp_core::message::Message;
use handstamp_core::source::{
    Backlog, Delivery, Demand, Settle, Settled, Source, SourceError, Terms, async_trait,
};

const POLL_INTERVAL: Duration = Duration::from_millis(5);

/// An in-memory queue for tests. Clones share the queue.
///
/// It redelivers what is not acknowledged, and orders messages by their key: while one connection holds a message, no
/// other receives the later ones with that key.
///
/// ```
/// use handstamp::{Message, testing::MemoryQueue};
///
/// let queue = MemoryQueue::new("deposits");
/// queue.publish(&Message::builder().header("event_id", "evt-1").payload("{}").build());
/// // Pass this to `WorkerBuilder::consume_from`.
/// let source = queue.source();
/// assert_eq!(queue.len(), 1);
/// ```
#[derive(Clone, Debug)]
pub struct MemoryQueue(Arc<Mutex<Broker>>);

#[derive(Debug, Default)]
struct Broker {
    name: String,
    terms: Terms,
    entries: BTreeMap<u64, Entry>,
    /// The last number given to a message or a connection.
    serial: u64,
    is_deleted: bool,
}

#[derive(Debug)]
struct Entry {
    message: Message,
    sent: SystemTime,
    deliveries: u32,
    hold: Option<Hold>,
}

#[derive(Clone, Copy, Debug)]
struct Hold {
    connection: u64,
    since: Instant,
    until: Option<Instant>,
}

impl MemoryQueue {
    /// Creates an empty queue without deadlines or a delivery limit.
    #[must_use]
    pub fn new(name: &str) -> Self {
        Self::with_terms(name, Terms::default())
    }

    /// Creates an empty queue that reports `terms`, and enforces their `hold`, `max_hold` and `delivery_limit`.
    #[must_use]
    pub fn with_terms(name: &str, terms: Terms) -> Self {
        Self(Arc::new(Mutex::new(Broker { name: format!("memory:{name}"), terms, ..Broker::default() })))
    }

    /// Appends a message, with a new id unless it has one.
    pub fn publish(&self, message: &Message) {
        let id = message.id().map_or_else(|| uuid::Uuid::now_v7().to_string(), str::to_owned);
        let mut copy = Message::builder().id(&id);
        for (name, value) in &message.headers() {
            copy = if let Some(value) = value { copy.header(name, value) } else { copy.null_header(name) };
        }
        if let Some(key) = message.key() {
            copy = copy.key(key);
        }
        if let Some(payload) = message.payload() {
            copy = copy.payload(payload);
        }
        if let Some(timestamp) = message.timestamp() {
            copy = copy.timestamp(timestamp);
        }
        let broker = &mut *self.broker();
        broker.serial += 1;
        broker.entries.insert(
            broker.serial,
            Entry { message: copy.build(), sent: SystemTime::now(), deliveries: 0, hold: None },
        );
    }

    /// Returns a source with its own connection to this queue.
    #[must_use]
    pub fn source(&self) -> MemorySource {
        MemorySource { queue: self.clone(), connection: AtomicU64::new(0) }
    }

    /// Returns the number of unacknowledged messages.
    #[must_use]
    pub fn len(&self) -> usize {
        self.broker().entries.len()
    }

    /// Returns whether no message is left.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Deletes the queue and its messages. Its sources fail until [`create`](Self::create).
    pub fn delete(&self) {
        let mut broker = self.broker();
        broker.entries.clear();
        broker.is_deleted = true;
    }

    /// Creates a deleted queue again.
    pub fn create(&self) {
        self.broker().is_deleted = false;
    }

    fn broker(&self) -> MutexGuard<'_, Broker> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Broker {
    fn check(&self) -> Result<(), SourceError> {
        if self.is_deleted {
            Err(SourceError::Misconfigured("the queue does not exist; create it".into()))
        } else {
            Ok(())
        }
    }

    fn deliver(&mut self, connection: u64, room: usize) -> Result<Vec<Delivery<(u64, u32)>>, SourceError> {
        self.check()?;
        let (now, terms) = (Instant::now(), &self.terms);
        let (mut deliveries, mut blocked, mut dropped) = (Vec::new(), HashSet::new(), Vec::new());
        for (&number, entry) in &mut self.entries {
            let key = entry.message.key().map(<[u8]>::to_vec);
            entry.hold.take_if(|hold| {
                hold.until.into_iter().chain(terms.max_hold.map(|max| hold.since + max)).any(|end| end <= now)
            });
            if deliveries.len() == room {
                break;
            } else if let Some(hold) = entry.hold {
                blocked.extend(key.filter(|_| hold.connection != connection));
            } else if terms.delivery_limit == Some(entry.deliveries) {
                dropped.push(number);
            } else if key.as_ref().is_none_or(|key| !blocked.contains(key)) {
                entry.deliveries += 1;
                entry.hold = Some(Hold { connection, since: now, until: terms.hold.map(|hold| now + hold) });
                let mut delivery = Delivery::new(entry.message.clone(), (number, entry.deliveries));
                delivery.order = key.map(Into::into);
                (delivery.redelivered, delivery.deliveries) = (entry.deliveries > 1, Some(entry.deliveries));
                delivery.identity = Some(number.to_string());
                deliveries.push(delivery);
            }
        }
        for number in dropped {
            self.entries.remove(&number);
        }
        Ok(deliveries)
    }

    fn settle(&mut self, (number, delivery): (u64, u32), how: Settle) -> Option<()> {
        let entry = self.entries.get_mut(&number).filter(|entry| entry.deliveries == delivery)?;
        let hold = entry.hold.as_mut()?;
        match how {
            Settle::Ack => drop(self.entries.remove(&number)),
            Settle::Extend(by) => hold.until = Some(Instant::now() + by),
            Settle::Release => entry.hold = None,
        }
        Some(())
    }
}

/// A connection to a [`MemoryQueue`]. Closing or dropping it releases the messages that it holds.
#[derive(Debug)]
pub struct MemorySource {
    queue: MemoryQueue,
    connection: AtomicU64,
}

impl MemorySource {
    fn disconnect(&self) {
        let connection = self.connection.swap(0, Ordering::Relaxed);
        for entry in self.queue.broker().entries.values_mut() {
            entry.hold.take_if(|hold| hold.connection == connection);
        }
    }
}

impl Drop for MemorySource {
    fn drop(&mut self) {
        self.disconnect();
    }
}

#[async_trait]
impl Source for MemorySource {
    /// The numbers of the message and of its delivery.
    type Receipt = (u64, u32);

    fn name(&self) -> String {
        self.queue.broker().name.clone()
    }

    async fn open(&self, demand: &Demand) -> Result<Terms, SourceError> {
        if demand.starts_at_latest {
            return Err(SourceError::Misconfigured(
                "a queue cannot skip its backlog; remove `start_at = latest`".into(),
            ));
        }
        let mut broker = self.queue.broker();
        broker.check()?;
        broker.serial += 1;
        self.connection.store(broker.serial, Ordering::Relaxed);
        Ok(broker.terms.clone())
    }

    async fn receive(
        &self,
        room: usize,
        wait: Duration,
    ) -> Result<Vec<Delivery<Self::Receipt>>, SourceError> {
        let started = tokio::time::Instant::now();
        loop {
            let deliveries = self.queue.broker().deliver(self.connection.load(Ordering::Relaxed), room)?;
            if !deliveries.is_empty() || started.elapsed() >= wait {
                return Ok(deliveries);
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    async fn settle(&self, receipts: &[&Self::Receipt], how: Settle) -> Vec<Settled> {
        let mut broker = self.queue.broker();
        receipts
            .iter()
            .map(|receipt| broker.settle(**receipt, how).map_or(Settled::Expired, |()| Settled::Done))
            .collect()
    }

    async fn done_until(&self) -> Result<Option<SystemTime>, SourceError> {
        Ok(Some(
            self.queue.broker().entries.values().next().map_or_else(SystemTime::now, |oldest| oldest.sent),
        ))
    }

    async fn backlog(&self) -> Result<Backlog, SourceError> {
        let waiting = self.queue.broker().entries.values().filter(|entry| entry.hold.is_none()).count();
        let mut backlog = Backlog::default();
        backlog.messages = waiting.try_into().ok();
        Ok(backlog)
    }

    async fn close(&self) {
        self.disconnect();
    }
}
