//! One connection and its channel, within which delivery tags are unique.

use std::sync::atomic::Ordering;
use std::sync::{Arc, OnceLock};
use std::time::{Duration, SystemTime};

use handstamp_core::source::{Backlog, SourceError};
use lapin::Connection;
use lapin::message::Delivery;
use tokio::sync::{Mutex, mpsc};
use tokio::time::timeout;

use crate::consumer::Consumer;
use crate::management::Management;
use crate::repair::Removed;
use crate::wire::Wire;

const CLOSE_TIMEOUT: Duration = Duration::from_secs(2);
/// An upper bound on the age of the management API's counts. The broker refreshes them every 5 s by default.
const STATISTICS_LAG: Duration = Duration::from_mins(2);

type Received = mpsc::UnboundedReceiver<Result<Delivery, SourceError>>;

pub(crate) struct Session {
    connection: Arc<Connection>,
    wire: Wire,
    pub consumer: Arc<Consumer>,
    max_bytes: usize,
    management: Option<Management>,
    /// The first `receive` starts the consumer's task. Dropping this ends it.
    received: OnceLock<Mutex<Received>>,
    progress: Mutex<Progress>,
}

#[derive(Default)]
struct Progress {
    /// The latest tag at the previous `done_until`.
    last_observed: u64,
    /// A time at which every message of the queue was in flight on this channel, and the tag that covers them.
    checkpoint: Option<(SystemTime, u64)>,
}

impl Session {
    pub fn new(
        connection: Connection,
        wire: Wire,
        consumer: Consumer,
        management: Option<Management>,
        max_bytes: usize,
    ) -> Self {
        let (consumer, (received, progress)) = (Arc::new(consumer), Default::default());
        Self { connection: Arc::new(connection), wire, consumer, max_bytes, management, received, progress }
    }

    fn start(&self) -> Mutex<Received> {
        let (consumer, (sender, received)) = (Arc::clone(&self.consumer), mpsc::unbounded_channel());
        let connection = Arc::clone(&self.connection);
        tokio::spawn(async move {
            let mut stream = None;
            let running = async {
                let Err(error) = consumer.run(&connection, &mut stream, &sender).await;
                let _closed = sender.send(Err(error));
                std::future::pending::<()>().await;
            };
            tokio::select! {
                () = running => {}
                () = sender.closed() => {}
            }
        });
        Mutex::new(received)
    }

    pub async fn receive(
        &self,
        room: usize,
        wait: Duration,
    ) -> Result<Vec<(Delivery, Removed)>, SourceError> {
        self.consumer.resume();
        let mut deliveries = self.received.get_or_init(|| self.start()).lock().await;
        let (mut received, mut bytes) = (Vec::new(), 0);
        let mut next = timeout(wait, deliveries.recv()).await.ok().flatten();
        while let Some(delivery) = next.transpose()? {
            bytes += delivery.data.len();
            let removed = self.wire.lock().received(delivery.delivery_tag, delivery.data.len());
            received.push((delivery, removed));
            next = (received.len() < room && bytes < self.max_bytes)
                .then(|| deliveries.try_recv().ok())
                .flatten();
        }
        if self.consumer.ack_failed.load(Ordering::Relaxed) || !self.consumer.channel.status().connected() {
            return Err(SourceError::unavailable("lost the channel to RabbitMQ"));
        }
        Ok(received)
    }

    pub async fn backlog(&self) -> Result<Backlog, SourceError> {
        let is_consuming = self.consumer.is_consuming.load(Ordering::Relaxed);
        let queue = self.consumer.inspect().await?;
        // A quorum queue without a leader answers with zeros.
        if is_consuming && queue.consumer_count() == 0 {
            return Err(SourceError::unavailable(
                "RabbitMQ does not know this consumer; check that a majority of the queue's nodes is running",
            ));
        }
        let mut backlog = Backlog::default();
        backlog.messages = Some(queue.message_count().into());
        Ok(backlog)
    }

    pub async fn done_until(&self) -> Result<Option<SystemTime>, SourceError> {
        let (consumer, mut progress) = (&self.consumer, self.progress.lock().await);
        let (passed, is_active) = {
            let _ack_guard = consumer.acknowledging.lock().await;
            let tags = consumer.tags();
            (
                progress.checkpoint.take_if(|(_, tag)| tags.is_acknowledged_through(*tag)),
                std::mem::replace(&mut progress.last_observed, tags.last) < tags.last,
            )
        };
        let is_consuming = consumer.is_consuming.load(Ordering::Relaxed);
        let time = SystemTime::now();
        // The answer also proves that the broker has read the acks before it.
        let queue = consumer.inspect().await?;
        let mut done = passed.filter(|_| !consumer.ack_failed.load(Ordering::Relaxed)).map(|(time, _)| time);
        if queue.message_count() > 0 {
            return Ok(done);
        }
        // That count omits delivered messages, so it is conclusive only if no other consumer can hold any. A quorum queue
        // does not count standbys, so a single consumer may be another.
        let is_alone = match (queue.consumer_count(), consumer.single_active) {
            (1, Some(false)) => true,
            (1, None) => is_active || consumer.started_first.load(Ordering::Relaxed),
            (1.., Some(true)) => is_active,
            _ => false,
        };
        if is_consuming && is_alone {
            // The first answer can overtake deliveries inside the broker. The second one follows them.
            consumer.inspect().await?;
            progress.checkpoint.get_or_insert((time, self.wire.lock().last_tag));
        } else if let Some(management) = &self.management
            && management.queue().await.map_err(SourceError::Unavailable)?.is_empty()
        {
            done = done.max(Some(time - STATISTICS_LAG));
        }
        Ok(done)
    }

    pub async fn close(&self) {
        self.wire.lock().close();
        self.consumer.tags().stop_withholding();
        let _already_broken = timeout(CLOSE_TIMEOUT, async {
            self.consumer.acknowledge(Vec::new()).await;
            // The broker answers this only after it has processed the channel's acks.
            let _already_closed = self.consumer.channel.close(200, "OK".into()).await;
            self.connection.close(200, "OK".into()).await
        })
        .await;
    }
}

impl Drop for Session {
    fn drop(&mut self) {
        self.wire.lock().close();
    }
}
