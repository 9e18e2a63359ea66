//! The streams of one session, and the messages that they hold.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures_util::future::{join, join_all};
use google_cloud_pubsub::client::Subscriber;
use google_cloud_pubsub::model;
use google_cloud_pubsub::subscriber::handler::Handler;
use google_cloud_pubsub::subscriber::{ShutdownBehavior, ShutdownToken};
use handstamp_core::message::MessageBuilder;
use handstamp_core::source::{Delivery, Demand, Settled, SourceError};
use tokio::sync::{Mutex, mpsc};
use tokio::task::AbortHandle;
use tokio::time::timeout;

use crate::subscription::{CALL_TIMEOUT, DEFAULT_ATTEMPTS, classify};

pub(crate) const MAX_HOLD: Duration = Duration::from_hours(1);
const CLOSE_TIMEOUT: Duration = Duration::from_secs(3);

/// Each message keeps a reference to its stream's, which tells whether the stream holds any.
type Usage = Arc<()>;
type Pulled = Result<(model::Message, Handler, Usage), SourceError>;

struct Stream {
    shutdown: ShutdownToken,
    /// The task that owns the stream.
    reader: AbortHandle,
    /// Its limit of unacknowledged messages, or 0 once it is paused or may be dead.
    limit: usize,
    usage: Usage,
}

pub(crate) struct Pull {
    subscriber: Mutex<Subscriber>,
    name: String,
    hold: Duration,
    demand: Demand,
    sender: mpsc::Sender<Pulled>,
    pulled: Mutex<mpsc::Receiver<Pulled>>,
    /// The handlers of every delivery of each message id. Dropping a handler nacks, so receipts do not own them.
    in_flight: Mutex<HashMap<String, Vec<(Handler, Usage)>>>,
    streams: Mutex<Vec<Stream>>,
    /// When the connection was made, or a message was last delivered or acknowledged.
    last_activity: Mutex<Instant>,
}

impl Pull {
    pub fn new(subscriber: Subscriber, name: String, hold: Duration, demand: Demand) -> Self {
        let (sender, pulled) = mpsc::channel(demand.max_messages.max(1));
        let (pulled, streams) = (pulled.into(), Mutex::default());
        Self {
            subscriber: subscriber.into(),
            name,
            hold,
            demand,
            sender,
            pulled,
            in_flight: Mutex::default(),
            streams,
            last_activity: Instant::now().into(),
        }
    }

    /// Returns for how long it has delivered nothing, if the streams have room for most of `prefetch`.
    pub async fn silence(&self, prefetch: usize) -> Option<Duration> {
        let has_room =
            self.in_flight.lock().await.len() <= prefetch / 2 && self.pulled.lock().await.is_empty();
        has_room.then_some(self.last_activity.lock().await.elapsed())
    }

    /// Opens further streams on this connection. The old ones stay open for as long as they hold messages.
    pub async fn move_to(&self, subscriber: Subscriber) {
        (*self.subscriber.lock().await, *self.last_activity.lock().await) = (subscriber, Instant::now());
        self.streams.lock().await.iter_mut().for_each(|stream| stream.limit = 0);
    }

    /// Closes the replaced streams that hold no message. They would otherwise keep pulling beyond the prefetch.
    pub async fn close_replaced(&self) {
        let is_unused = |stream: &mut Stream| stream.limit == 0 && Arc::strong_count(&stream.usage) == 1;
        self.streams.lock().await.extract_if(.., is_unused).for_each(|stream| stream.reader.abort());
    }

    /// Ends every stream. The client still extends and acknowledges the messages that they have delivered.
    pub async fn pause(&self) {
        for stream in self.streams.lock().await.iter_mut() {
            stream.reader.abort();
            stream.limit = 0;
        }
    }

    /// Adds a stream if the others allow fewer messages. A stream's limit is fixed.
    pub async fn allow(&self, messages: usize) {
        let mut streams = self.streams.lock().await;
        let missing @ 1.. = messages.saturating_sub(streams.iter().map(|stream| stream.limit).sum()) else {
            return;
        };
        let Demand { max_bytes, max_messages, .. } = self.demand;
        let bytes = (max_bytes / max_messages.max(1)).saturating_mul(missing).clamp(max_bytes / 8, max_bytes);
        let limit = |limit: usize| i64::try_from(limit).unwrap_or(i64::MAX);
        let mut stream = self
            .subscriber
            .lock()
            .await
            .subscribe(&self.name)
            .set_max_outstanding_messages(limit(missing))
            .set_max_outstanding_bytes(limit(bytes))
            .set_max_lease_extension(self.hold)
            // A message can wait in the buffer before the worker starts counting.
            .set_max_lease(2 * MAX_HOLD)
            .set_shutdown_behavior(ShutdownBehavior::WaitForProcessing)
            .build();
        let usage = Usage::default();
        let (sender, name, used) = (self.sender.clone(), self.name.clone(), Arc::downgrade(&usage));
        let shutdown = stream.shutdown_token();
        // The client extends only the messages that were read from the stream, so keep reading while the worker pauses.
        let reader = tokio::spawn(async move {
            loop {
                let next = tokio::select! {
                    next = stream.next() => next,
                    () = sender.closed() => None,
                };
                let Some(usage) = used.upgrade() else { break };
                let next = next.map(|next| match next {
                    Ok((message, handler)) => Ok((message, handler, usage)),
                    Err(error) => Err(classify(&name, &error)),
                });
                let next = next.unwrap_or_else(|| Err(SourceError::unavailable("Pub/Sub ended the stream")));
                let has_ended = next.is_err();
                if sender.send(next).await.is_err() || has_ended {
                    break;
                }
            }
        });
        streams.push(Stream { shutdown, reader: reader.abort_handle(), limit: missing, usage });
    }

    /// Returns deliveries whose receipts are message ids.
    pub async fn receive(&self, room: usize, wait: Duration) -> Result<Vec<Delivery<String>>, SourceError> {
        let mut pulled = self.pulled.lock().await;
        let Ok(Some(first)) = timeout(wait, pulled.recv()).await else { return Ok(Vec::new()) };
        *self.last_activity.lock().await = Instant::now();
        let mut in_flight = self.in_flight.lock().await;
        let (mut received, mut bytes) = (Vec::new(), 0);
        for next in [first].into_iter().chain(std::iter::from_fn(|| pulled.try_recv().ok())) {
            let (message, handler, usage) = next?;
            bytes += message.data.len();
            received.push(delivery(&message, &handler));
            in_flight.entry(message.message_id).or_default().push((handler, usage));
            if received.len() >= room || bytes >= self.demand.max_bytes {
                break;
            }
        }
        Ok(received)
    }

    pub async fn acknowledge(&self, id: &str) -> Settled {
        let handlers = self.in_flight.lock().await.remove(id).unwrap_or_default();
        let mut confirms = Vec::new();
        *self.last_activity.lock().await = Instant::now();
        for (handler, _) in handlers {
            match handler {
                Handler::ExactlyOnce(handler) => {
                    confirms.push(timeout(CALL_TIMEOUT, handler.confirmed_ack()));
                }
                handler => handler.ack(),
            }
        }
        // With exactly-once delivery, only the newest handler is valid.
        match join_all(confirms).await.pop() {
            None | Some(Ok(Ok(()))) => Settled::Done,
            Some(_) => Settled::Expired,
        }
    }

    /// Sends the buffered acks, and nacks every other message.
    pub async fn close(&self) {
        let streams = self.streams.lock().await;
        let ended = join_all(streams.iter().map(|stream| stream.shutdown.shutdown()));
        // A shutdown waits for its stream's handlers. It begins first, or the stream would receive them again.
        let nacked = async {
            let mut pulled = self.pulled.lock().await;
            pulled.close();
            while pulled.try_recv().is_ok() {}
            self.in_flight.lock().await.clear();
        };
        let _unreachable = timeout(CLOSE_TIMEOUT, join(ended, nacked)).await;
    }
}

fn delivery(pulled: &model::Message, handler: &Handler) -> Delivery<String> {
    let mut message =
        MessageBuilder::with_capacity(pulled.data.len() + 192).id(&pulled.message_id).payload(&pulled.data);
    let key = Some(&pulled.ordering_key).filter(|key| !key.is_empty());
    if let Some(key) = key {
        message = message.key(key);
    }
    if let Some(time) = pulled.publish_time {
        message = message.timestamp(time.seconds() * 1000 + i64::from(time.nanos() / 1_000_000));
    }
    // Sorted, so that the headers are the same on every delivery.
    for (name, value) in pulled.attributes.iter().collect::<BTreeMap<_, _>>() {
        message = message.header(name, value);
    }
    let mut delivery = Delivery::new(message.build(), pulled.message_id.clone());
    delivery.order = key.cloned().map(Into::into);
    // Pub/Sub counts attempts only under a dead-letter policy.
    delivery.deliveries = handler.delivery_attempt().and_then(|attempt| attempt.try_into().ok());
    delivery.delivery_limit = delivery.deliveries.map(|_| DEFAULT_ATTEMPTS);
    delivery.redelivered = delivery.deliveries != Some(1);
    delivery.identity = Some(pulled.message_id.clone());
    delivery
}
