//! The source and its options.

use std::fmt;
use std::sync::{Arc, Weak};
use std::time::{Duration, SystemTime};

use handstamp_core::round::KEY_HEADER;
use handstamp_core::source::{
    Backlog, Delivery, Demand, Settle, Settled, Source, SourceError, Terms, async_trait,
};
use tokio::sync::Mutex;

use crate::consumer::Consumer;
use crate::delivery::{deliveries, message};
use crate::endpoint::{Endpoint, call, short};
use crate::management::{Management, assumed_terms};
use crate::session::Session;
use crate::wire::Wire;

/// A classic or quorum queue on RabbitMQ.
pub struct RabbitMq {
    endpoint: Endpoint,
    queue: String,
    management: Option<String>,
    key_header: String,
    max_prefetch: Option<u16>,
    session: Mutex<Option<Arc<Session>>>,
}

/// A delivery tag with its channel. Tags restart at 1 on each channel.
#[derive(Debug)]
pub struct RabbitMqReceipt {
    session: Weak<Session>,
    tag: u64,
}

impl RabbitMq {
    /// Creates a source for an existing queue. `url` is `amqp://user:password@host:port/vhost`, or `amqps://…` for TLS.
    pub fn new(url: impl Into<String>, queue: impl Into<String>) -> Self {
        Self {
            endpoint: Endpoint::new(url.into()),
            queue: queue.into(),
            management: None,
            key_header: KEY_HEADER.to_owned(),
            max_prefetch: None,
            session: Mutex::default(),
        }
    }

    /// Sets the URL of the management API, with which the source checks the queue's settings and sees what other workers
    /// hold. The credentials default to those of the AMQP URL.
    #[must_use]
    pub fn management(mut self, url: impl Into<String>) -> Self {
        self.management = Some(url.into());
        self
    }

    /// Sets the header that holds the message key, such as `amqp.routing_key`. The default is `key`.
    #[must_use]
    pub fn key_header(mut self, name: impl Into<String>) -> Self {
        self.key_header = name.into();
        self
    }

    /// Limits the number of unacknowledged messages, which otherwise follows the handler's speed and their size.
    #[must_use]
    pub fn prefetch(mut self, messages: u16) -> Self {
        self.max_prefetch = Some(messages);
        self
    }

    /// Trusts these PEM certificates in addition to the system's.
    #[must_use]
    pub fn ca_certificate(mut self, pem: impl Into<String>) -> Self {
        self.endpoint.ca = Some(pem.into());
        self
    }

    /// Sets the PEM certificate and key for mutual TLS.
    #[must_use]
    pub fn client_certificate(mut self, certificate: impl Into<Vec<u8>>, key: impl Into<Vec<u8>>) -> Self {
        self.endpoint.identity = Some((certificate.into(), key.into()));
        self
    }

    async fn session(&self) -> Result<Arc<Session>, SourceError> {
        self.session.lock().await.clone().ok_or_else(|| SourceError::unavailable("not connected to RabbitMQ"))
    }

    fn prefetch_count(&self, messages: usize) -> u16 {
        // To the broker, 0 means no limit.
        u16::try_from(messages).unwrap_or(u16::MAX).min(self.max_prefetch.unwrap_or(u16::MAX)).max(1)
    }
}

async fn read_terms(
    management: Option<&Management>,
    consumer: &mut Consumer,
    demand: &Demand,
) -> Result<Terms, SourceError> {
    let Some(management) = management else {
        return Ok(assumed_terms(demand, "`RabbitMq::management` is not set"));
    };
    match management.queue().await {
        Ok(queue) => {
            consumer.single_active = Some(queue.has_single_active_consumer());
            queue.terms()
        }
        Err(error) => Ok(assumed_terms(
            demand,
            &format!("{error}; check the management URL and the user's `management` tag"),
        )),
    }
}

#[async_trait]
impl Source for RabbitMq {
    type Receipt = RabbitMqReceipt;

    fn name(&self) -> String {
        match self.endpoint.uri() {
            Ok(uri) if uri.vhost != "/" => format!("rabbitmq:{}/{}", uri.vhost, self.queue),
            _ => format!("rabbitmq:{}", self.queue),
        }
    }

    async fn open(&self, demand: &Demand) -> Result<Terms, SourceError> {
        if demand.starts_at_latest {
            return Err(SourceError::Misconfigured(
                "a RabbitMQ queue cannot skip its backlog; remove `start_at = latest` and purge the queue instead".into(),
            ));
        }
        let queue = short("queue name", &self.queue).map_err(SourceError::Misconfigured)?;
        let wire = Wire::new(demand.max_bytes / 8);
        let connection = self.endpoint.connect(&demand.consumer, Some(&wire)).await?;
        let channel = call(connection.create_channel()).await?;
        let mut consumer =
            Consumer::new(channel, queue, demand.ordered, self.prefetch_count(demand.prefetch));
        consumer.is_version_3 = wire.lock().is_version_3;
        consumer.inspect().await?;
        let management = self
            .management
            .as_ref()
            .map(|url| Management::new(url, &self.endpoint, &self.queue))
            .transpose()?;
        let mut terms = read_terms(management.as_ref(), &mut consumer, demand).await?;
        (terms.server, terms.prefetches) = (format!("{:?}", self.endpoint), true);
        let session = Session::new(connection, wire, consumer, management, demand.max_bytes / 16);
        *self.session.lock().await = Some(Arc::new(session));
        Ok(terms)
    }

    async fn receive(
        &self,
        room: usize,
        wait: Duration,
    ) -> Result<Vec<Delivery<Self::Receipt>>, SourceError> {
        let session = self.session().await?;
        let deliveries = session.receive(room, wait).await?.into_iter().map(|(received, removed)| {
            let receipt = RabbitMqReceipt { session: Arc::downgrade(&session), tag: received.delivery_tag };
            let mut delivery = Delivery::new(message(&received, &removed, &self.key_header), receipt);
            delivery.deliveries = Some(deliveries(&received));
            delivery.order = Some("queue".into());
            delivery.redelivered = received.redelivered;
            delivery
        });
        Ok(deliveries.collect())
    }

    async fn settle(&self, receipts: &[&Self::Receipt], how: Settle) -> Vec<Settled> {
        let Ok(session) = self.session().await else {
            return receipts.iter().map(|_| Settled::Expired).collect();
        };
        let is_current = |receipt: &RabbitMqReceipt| receipt.session.as_ptr() == Arc::as_ptr(&session);
        let tags = receipts.iter().filter(|receipt| is_current(receipt)).map(|receipt| receipt.tag).collect();
        // `close` releases in order. A nack would redeliver to this consumer at once, and count against the limit.
        let done = how != Settle::Ack || session.consumer.acknowledge(tags).await;
        receipts
            .iter()
            .map(|receipt| if done && is_current(receipt) { Settled::Done } else { Settled::Expired })
            .collect()
    }

    async fn done_until(&self) -> Result<Option<SystemTime>, SourceError> {
        self.session().await?.done_until().await
    }

    async fn backlog(&self) -> Result<Backlog, SourceError> {
        self.session().await?.backlog().await
    }

    async fn set_prefetch(&self, messages: usize) {
        if let Ok(session) = self.session().await {
            session.consumer.set_prefetch(self.prefetch_count(messages));
        }
    }

    async fn pause(&self) {
        if let Ok(session) = self.session().await {
            session.consumer.pause().await;
        }
    }

    async fn close(&self) {
        let session = self.session.lock().await.take();
        if let Some(session) = session {
            session.close().await;
        }
    }
}

impl fmt::Debug for RabbitMq {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("RabbitMq")
            .field("endpoint", &self.endpoint)
            .field("queue", &self.queue)
            .finish_non_exhaustive()
    }
}
