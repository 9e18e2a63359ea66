//! One streaming pull and the messages that it holds.

use std::collections::{BTreeMap, HashMap};
use std::time::Duration;

use futures_util::future::join_all;
use google_cloud_pubsub::model;
use google_cloud_pubsub::subscriber::handler::Handler;
use google_cloud_pubsub::subscriber::{MessageStream, ShutdownToken};
use handstamp_core::message::MessageBuilder;
use handstamp_core::source::{Delivery, Demand, Settled, SourceError};
use tokio::sync::{Mutex, mpsc};
use tokio::time::timeout;

use crate::subscription::{CALL_TIMEOUT, classify};

const CLOSE_TIMEOUT: Duration = Duration::from_secs(3);

type Pulled = Result<(model::Message, Handler), SourceError>;

pub(crate) struct Pull {
    pulled: Mutex<mpsc::Receiver<Pulled>>,
    /// The handlers of every delivery of each message id. Dropping a handler nacks, so receipts do not own them.
    held: Mutex<HashMap<String, Vec<Handler>>>,
    shutdown: ShutdownToken,
    max_bytes: usize,
}

impl Pull {
    pub fn start(mut stream: MessageStream, name: String, demand: &Demand) -> Self {
        let (sender, pulled) = mpsc::channel(demand.max_messages.max(1));
        let shutdown = stream.shutdown_token();
        // The client extends only the messages that were read from the stream, so keep reading while the worker pauses.
        tokio::spawn(async move {
            loop {
                let next = tokio::select! {
                    next = stream.next() => next,
                    () = sender.closed() => None,
                };
                let Some(next) = next else { break };
                if sender.send(next.map_err(|error| classify(&name, &error))).await.is_err() {
                    break;
                }
            }
        });
        Self { pulled: Mutex::new(pulled), held: Mutex::default(), shutdown, max_bytes: demand.max_bytes }
    }

    /// Returns deliveries whose receipts are message ids.
    pub async fn receive(&self, room: usize, wait: Duration) -> Result<Vec<Delivery<String>>, SourceError> {
        let mut pulled = self.pulled.lock().await;
        let Ok(first) = timeout(wait, pulled.recv()).await else { return Ok(Vec::new()) };
        let first = first.ok_or_else(|| SourceError::unavailable("Pub/Sub ended the stream"))?;
        let mut held = self.held.lock().await;
        let (mut received, mut bytes) = (Vec::new(), 0);
        for next in [first].into_iter().chain(std::iter::from_fn(|| pulled.try_recv().ok())) {
            let (message, handler) = next?;
            bytes += message.data.len();
            received.push(delivery(&message, &handler));
            held.entry(message.message_id).or_default().push(handler);
            if received.len() >= room || bytes >= self.max_bytes {
                break;
            }
        }
        Ok(received)
    }

    pub async fn acknowledge(&self, id: &str) -> Settled {
        let handlers = self.held.lock().await.remove(id).unwrap_or_default();
        let mut confirms = Vec::new();
        for handler in handlers {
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
        let _unreachable = timeout(CLOSE_TIMEOUT, self.shutdown.shutdown()).await;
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
    delivery.redelivered = handler.delivery_attempt() != Some(1);
    delivery.identity = Some(pulled.message_id.clone());
    delivery
}
