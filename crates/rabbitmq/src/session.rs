//! One connection and its channel, within which delivery tags are unique.

use std::collections::BTreeSet;
use std::time::{Duration, Instant, SystemTime};

use futures_util::future::try_join_all;
use futures_util::{FutureExt, StreamExt};
use handstamp_core::source::SourceError;
use lapin::message::Delivery;
use lapin::options::{BasicAckOptions, BasicConsumeOptions, BasicQosOptions, QueueDeclareOptions};
use lapin::types::{FieldTable, ShortString};
use lapin::{Channel, Connection, Consumer, Queue};
use tokio::sync::Mutex;
use tokio::time::timeout;

use crate::endpoint::{call, classify};
use crate::management::Management;

const CLOSE_TIMEOUT: Duration = Duration::from_secs(2);
/// An upper bound on the age of the management API's counts. The broker refreshes them every 5 s by default.
const STATISTICS_LAG: Duration = Duration::from_mins(2);

pub(crate) struct Session {
    connection: Connection,
    channel: Channel,
    queue: ShortString,
    max_bytes: usize,
    pub management: Option<Management>,
    pub single_active: bool,
    /// Started by the first `receive`.
    consumer: Mutex<Option<Consumer>>,
    tags: Mutex<Tags>,
    /// Held while acknowledging: a single ack that arrives after a multiple one covering it closes the channel.
    acknowledging: Mutex<()>,
}

#[derive(Default)]
struct Tags {
    unacknowledged: BTreeSet<u64>,
    last: u64,
    /// The value of `last` at the previous `done_until`.
    last_observed: u64,
    checkpoint: Option<Checkpoint>,
    is_consuming: bool,
    ack_failed: bool,
}

/// A time at which this channel held every message of the queue.
struct Checkpoint {
    time: SystemTime,
    /// When all those messages were in the client's buffer.
    buffered: Instant,
    /// The tag that covers them, known once `receive` has drained the buffer.
    tag: Option<u64>,
}

impl Session {
    pub async fn new(
        connection: Connection,
        queue: ShortString,
        max_bytes: usize,
    ) -> Result<Self, SourceError> {
        let channel = call(connection.create_channel()).await?;
        let session = Self {
            connection,
            channel,
            queue,
            max_bytes,
            management: None,
            single_active: false,
            consumer: Mutex::default(),
            tags: Mutex::default(),
            acknowledging: Mutex::default(),
        };
        session.inspect().await?;
        Ok(session)
    }

    pub async fn set_prefetch(&self, count: u16) -> Result<(), SourceError> {
        call(self.channel.basic_qos(count, BasicQosOptions::default())).await
    }

    pub async fn holds_nothing(&self) -> bool {
        self.tags.lock().await.unacknowledged.is_empty()
    }

    async fn inspect(&self) -> Result<Queue, SourceError> {
        let passive = QueueDeclareOptions { passive: true, ..QueueDeclareOptions::default() };
        call(self.channel.queue_declare(self.queue.clone(), passive, FieldTable::default())).await
    }

    pub async fn receive(&self, room: usize, wait: Duration) -> Result<Vec<Delivery>, SourceError> {
        let mut slot = self.consumer.lock().await;
        let consumer = if let Some(consumer) = &mut *slot {
            consumer
        } else {
            let (options, arguments) = (BasicConsumeOptions::default(), FieldTable::default());
            slot.insert(
                call(self.channel.basic_consume(self.queue.clone(), "".into(), options, arguments)).await?,
            )
        };
        let started = Instant::now();
        let (mut received, mut bytes, mut drained) = (Vec::new(), 0, true);
        let mut next = timeout(wait, consumer.next()).await.ok();
        while let Some(item) = next {
            let cancelled = || {
                SourceError::unavailable("RabbitMQ cancelled the consumer; the queue may have been deleted")
            };
            let delivery = item.ok_or_else(cancelled)?.map_err(|error| classify(&error))?;
            bytes += delivery.data.len();
            received.push(delivery);
            if received.len() >= room || bytes >= self.max_bytes {
                drained = false;
                break;
            }
            next = consumer.next().now_or_never();
        }
        let tags = &mut *self.tags.lock().await;
        if tags.ack_failed || !self.channel.status().connected() {
            return Err(SourceError::unavailable("lost the channel to RabbitMQ"));
        }
        tags.is_consuming = true;
        tags.unacknowledged.extend(received.iter().map(|delivery| delivery.delivery_tag));
        tags.last = received.last().map_or(tags.last, |delivery| delivery.delivery_tag);
        if let Some(checkpoint) = &mut tags.checkpoint
            && drained
            && checkpoint.buffered < started
        {
            checkpoint.tag.get_or_insert(tags.last);
        }
        Ok(received)
    }

    /// Acknowledges deliveries, with one frame for all those below the oldest one still held. Returns whether it did.
    pub async fn acknowledge(&self, mut settled: Vec<u64>) -> bool {
        let _turn = self.acknowledging.lock().await;
        let oldest_held = {
            let mut tags = self.tags.lock().await;
            // A second ack of a tag closes the channel.
            settled.retain(|tag| tags.unacknowledged.remove(tag));
            tags.unacknowledged.first().copied().unwrap_or(u64::MAX)
        };
        let prefix = settled.iter().copied().filter(|tag| *tag < oldest_held).max();
        settled.retain(|tag| *tag > oldest_held);
        settled.extend(prefix);
        let acks = settled
            .into_iter()
            .map(|tag| self.channel.basic_ack(tag, BasicAckOptions { multiple: tag < oldest_held }));
        let sent = call(try_join_all(acks)).await.is_ok();
        self.tags.lock().await.ack_failed |= !sent;
        sent
    }

    pub async fn done_until(&self) -> Result<Option<SystemTime>, SourceError> {
        let (passed, is_active) = {
            let _turn = self.acknowledging.lock().await;
            let tags = &mut *self.tags.lock().await;
            let oldest_held = tags.unacknowledged.first().copied().unwrap_or(u64::MAX);
            let passed =
                tags.checkpoint.take_if(|checkpoint| checkpoint.tag.is_some_and(|tag| tag < oldest_held));
            (
                passed.filter(|_| !tags.ack_failed),
                std::mem::replace(&mut tags.last_observed, tags.last) < tags.last,
            )
        };
        let is_consuming = self.tags.lock().await.is_consuming;
        let time = SystemTime::now();
        // The answer also proves that the broker has read the acks before it.
        let queue = self.inspect().await?;
        let mut done = passed.map(|checkpoint| checkpoint.time);
        if queue.message_count() > 0 {
            return Ok(done);
        }
        // That count omits delivered messages, so it is conclusive only if no other consumer can hold any.
        let consumers = queue.consumer_count();
        if is_consuming && (consumers == 1 || (consumers > 1 && self.single_active && is_active)) {
            // The first answer can overtake deliveries inside the broker. The second one follows them.
            self.inspect().await?;
            self.tags.lock().await.checkpoint.get_or_insert(Checkpoint {
                time,
                buffered: Instant::now(),
                tag: None,
            });
        } else if let Some(management) = &self.management
            && management.queue().await.map_err(SourceError::Unavailable)?.is_empty()
        {
            done = done.max(Some(time - STATISTICS_LAG));
        }
        Ok(done)
    }

    pub async fn close(&self) {
        let _already_broken = timeout(CLOSE_TIMEOUT, async {
            // The broker answers this only after it has processed the channel's acks.
            let _already_closed = self.channel.close(200, "OK".into()).await;
            self.connection.close(200, "OK".into()).await
        })
        .await;
    }
}
