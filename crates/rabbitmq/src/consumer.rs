//! Consumes on one channel, acknowledges, and changes the prefetch count when [`Tags`] allows it.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::future::{OptionFuture, try_join, try_join_all};
use handstamp_core::source::SourceError;
use lapin::message::Delivery;
use lapin::options::{
    BasicAckOptions, BasicCancelOptions, BasicConsumeOptions, BasicQosOptions, QueueDeclareOptions,
};
use lapin::types::{AMQPValue, FieldTable, ShortString};
use lapin::{Channel, Connection, Queue};
use tokio::sync::{Notify, mpsc, watch};
use tokio::time::{Instant, sleep, sleep_until};

use crate::endpoint::{call, classify};
use crate::reader_lock;
use crate::tags::{Step, Tags};

const PREDECESSOR_POLL: Duration = Duration::from_millis(250);

pub(crate) type Deliveries = mpsc::UnboundedSender<Result<Delivery, SourceError>>;

pub(crate) struct Consumer {
    pub channel: Channel,
    queue: ShortString,
    is_ordered: bool,
    /// Whether the queue has a single active consumer, if that is known.
    pub single_active: Option<bool>,
    pub is_version_3: bool,
    tags: Mutex<Tags>,
    tags_changed: Notify,
    is_paused: watch::Sender<bool>,
    /// Held while acknowledging: a single ack that arrives after a multiple one covering it closes the channel.
    pub acknowledging: tokio::sync::Mutex<()>,
    pub is_consuming: AtomicBool,
    /// Whether the queue had no other consumer when this one started.
    pub started_first: AtomicBool,
    pub ack_failed: AtomicBool,
}

impl Consumer {
    pub fn new(channel: Channel, queue: ShortString, is_ordered: bool, prefetch: u16) -> Self {
        Self {
            channel,
            queue,
            is_ordered,
            single_active: None,
            is_version_3: false,
            tags: Mutex::new(Tags::new(prefetch)),
            tags_changed: Notify::new(),
            is_paused: watch::Sender::default(),
            acknowledging: tokio::sync::Mutex::default(),
            is_consuming: AtomicBool::default(),
            started_first: AtomicBool::default(),
            ack_failed: AtomicBool::default(),
        }
    }

    pub fn tags(&self) -> MutexGuard<'_, Tags> {
        self.tags.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub async fn inspect(&self) -> Result<Queue, SourceError> {
        let passive = QueueDeclareOptions { passive: true, ..QueueDeclareOptions::default() };
        call(self.channel.queue_declare(self.queue.clone(), passive, FieldTable::default())).await
    }

    pub fn set_prefetch(&self, count: u16) {
        self.tags().wanted = count;
        self.tags_changed.notify_one();
    }

    /// Cancels the consumer, which keeps its deliveries. One that keeps the queue's order stays, because another would take
    /// over and pass them. It is the only one that gets messages, so it takes none that another has returned.
    pub async fn pause(&self) {
        let has_peers = async || self.inspect().await.is_ok_and(|queue| queue.consumer_count() > 1);
        if !self.is_ordered || (self.single_active == Some(false) && has_peers().await) {
            self.is_paused.send_replace(true);
            self.tags_changed.notify_one();
        }
    }

    pub fn resume(&self) {
        self.is_paused.send_if_modified(std::mem::take);
    }

    /// Returns whether the deliveries are acknowledged, or will be unless the channel closes.
    pub async fn acknowledge(&self, tags: Vec<u64>) -> bool {
        let _ack_guard = self.acknowledging.lock().await;
        self.tags().finish(tags);
        self.tags_changed.notify_one();
        let acks = self.tags().take_acks();
        let acks =
            acks.into_iter().map(|(tag, multiple)| self.channel.basic_ack(tag, BasicAckOptions { multiple }));
        let sent = call(try_join_all(acks)).await.is_ok();
        self.ack_failed.fetch_or(!sent, Ordering::Relaxed);
        sent
    }

    /// Forwards deliveries until an error. The caller keeps `stream`, because dropping it would cancel it.
    pub async fn run(
        &self,
        connection: &Connection,
        stream: &mut Option<lapin::Consumer>,
        to: &Deliveries,
    ) -> Result<!, SourceError> {
        self.started_first.store(self.wait_for_predecessor(connection).await?, Ordering::Relaxed);
        loop {
            let count = self.tags().start_consumer();
            self.acknowledge(Vec::new()).await;
            drop(self.is_paused.subscribe().wait_for(|is_paused| !is_paused).await);
            let stream = stream.insert(self.consume(count).await?);
            self.is_consuming.store(true, Ordering::Relaxed);
            try_join(self.prevent_recovery(), self.forward(stream, to)).await?;
            self.started_first.store(false, Ordering::Relaxed);
            self.is_consuming.store(false, Ordering::Relaxed);
            call(self.channel.basic_cancel(stream.tag(), BasicCancelOptions::default())).await?;
            // A later acknowledgement would cover any delivery that was skipped here.
            while let Some(delivery) = stream.next().await {
                self.deliver(delivery, to)?;
            }
        }
    }

    /// Stands by while another consumer reads an ordered queue, unless the broker does that. One whose connection broke
    /// holds earlier messages until the broker notices. Returns whether no other is left.
    async fn wait_for_predecessor(&self, connection: &Connection) -> Result<bool, SourceError> {
        let is_alone = async || Ok::<_, SourceError>(self.inspect().await?.consumer_count() == 0);
        if !self.is_ordered || self.single_active == Some(true) {
            return is_alone().await;
        }
        let (mut has_waited, mut unread_since) = (false, Instant::now());
        loop {
            let is_unread = is_alone().await?;
            if !is_unread {
                unread_since = Instant::now();
            }
            if is_unread && reader_lock::take(connection, self.queue.as_str()).await? && is_alone().await? {
                return Ok(true);
            }
            if unread_since.elapsed() > reader_lock::MAX_IDLE && is_alone().await? {
                tracing::warn!(
                    queue = self.queue.as_str(),
                    "reading without the reader's lock, whose holder has no consumer; its node may be down"
                );
                return Ok(true);
            }
            if !std::mem::replace(&mut has_waited, true) {
                tracing::info!(
                    queue = self.queue.as_str(),
                    "standing by while another consumer reads the queue; set `order = none` to read beside it"
                );
            }
            sleep(PREDECESSOR_POLL).await;
        }
    }

    async fn consume(&self, count: u16) -> Result<lapin::Consumer, SourceError> {
        call(self.channel.basic_qos(count, BasicQosOptions::default())).await?;
        let mut arguments = FieldTable::default();
        // A quorum queue then activates the consumer with the lowest count, so a standby can take all that it returns.
        if self.is_ordered && self.single_active != Some(false) {
            arguments.insert("x-priority".into(), AMQPValue::LongInt(-i32::from(count)));
        }
        call(self.channel.basic_consume(
            self.queue.clone(),
            "".into(),
            BasicConsumeOptions::default(),
            arguments,
        ))
        .await
    }

    /// RabbitMQ 3 moves a consumer to a quickly recreated quorum queue, and then discards its deliveries. Such a queue
    /// refuses a new consumer whose channel has a global prefetch count, so the broker cancels it instead. `consume`
    /// clears that count.
    async fn prevent_recovery(&self) -> Result<(), SourceError> {
        if !self.is_version_3 {
            return Ok(());
        }
        // No timeout applies, because the answer may wait behind deliveries for which the worker has no room.
        self.channel
            .basic_qos(u16::MAX, BasicQosOptions { global: true })
            .await
            .map_err(|error| classify(&error))
    }

    /// Returns when the consumer is to be replaced or paused.
    async fn forward(&self, stream: &mut lapin::Consumer, to: &Deliveries) -> Result<(), SourceError> {
        let cancelled =
            || SourceError::unavailable("RabbitMQ cancelled the consumer; the queue may have been deleted");
        while !*self.is_paused.borrow() {
            let step = self.tags().next_step(self.is_ordered);
            match step {
                Step::Replace => break,
                Step::SendAcks => drop(self.acknowledge(Vec::new()).await),
                Step::Wait(until) => tokio::select! {
                    biased;
                    delivery = stream.next() => self.deliver(delivery.ok_or_else(cancelled)?, to)?,
                    () = self.tags_changed.notified() => {}
                    Some(()) = OptionFuture::from(until.map(|at| sleep_until(at.into()))) => {}
                },
            }
        }
        Ok(())
    }

    fn deliver(&self, delivery: lapin::Result<Delivery>, to: &Deliveries) -> Result<(), SourceError> {
        let delivery = delivery.map_err(|error| classify(&error))?;
        self.tags().delivered(delivery.delivery_tag);
        to.send(Ok(delivery)).map_err(|_| SourceError::unavailable("the source is closed"))
    }
}
