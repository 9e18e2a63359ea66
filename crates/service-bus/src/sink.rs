//! Publishes outbox events.

use std::collections::HashMap;
use std::fmt;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use fe2o3_amqp::types::messaging::{ApplicationProperties, Data, Message, Properties};
use fe2o3_amqp::types::primitives::SimpleValue;
use futures_util::FutureExt;
use handstamp_core::batches::{
    self, BatchSender, Throttle, deduplication_id, failed, text_headers, unit_name,
};
use handstamp_core::error::BoxError;
use handstamp_core::sink::{NewEvent, Sent, Sink};
use handstamp_core::source::{SourceError, async_trait};
use tokio::sync::Mutex;

use crate::credential::TokenProvider;
use crate::error::is_throttled;
use crate::sender::EntitySender;
use crate::source::{Login, ServiceBus};

const MAX_SESSION_ID_BYTES: usize = 128;
const MAX_PROPERTY_BYTES: usize = 32 << 10;
/// The limit of 64 KiB includes the system properties.
const MAX_HEADER_BYTES: usize = 63 << 10;
/// What Service Bus asks for when it throttles.
const BUSY_PAUSE: Duration = Duration::from_secs(2);

/// Publishes outbox events to queues and topics on Azure Service Bus.
///
/// A record's topic is the name of the queue or topic, and its key is the session id.
pub struct ServiceBusSink {
    entities: Entities,
}

/// Empty during a send, so that a timeout drops the connection.
type SenderSlot = Arc<Mutex<Option<EntitySender>>>;

struct Entities {
    login: Login,
    ca: Option<String>,
    senders: Mutex<HashMap<String, SenderSlot>>,
    throttle: Throttle,
}

impl ServiceBusSink {
    /// Creates a sink for the connection string's namespace.
    pub fn new(connection_string: impl Into<String>) -> Self {
        Self::with_login(Login::ConnectionString(connection_string.into()))
    }

    /// Creates a sink that logs in to `NAME.servicebus.windows.net` with Microsoft Entra ID.
    ///
    /// `provider` returns an access token for the scope `https://servicebus.azure.net/.default`, and its expiry.
    pub fn with_token_provider<F, T>(namespace: impl Into<String>, provider: F) -> Self
    where
        F: Fn() -> T + Send + Sync + 'static,
        T: Future<Output = Result<(String, SystemTime), BoxError>> + Send + 'static,
    {
        let provider: TokenProvider = Arc::new(move || provider().boxed());
        Self::with_login(Login::Token { host: namespace.into(), provider })
    }

    fn with_login(login: Login) -> Self {
        Self {
            entities: Entities { login, ca: None, senders: Mutex::default(), throttle: Throttle::default() },
        }
    }

    /// Trusts these PEM certificates as well as the system's roots.
    #[must_use]
    pub fn ca_certificate(mut self, pem: impl Into<String>) -> Self {
        self.entities.ca = Some(pem.into());
        self
    }
}

impl Sink for ServiceBusSink {
    async fn send(&mut self, events: &[&NewEvent], limit: Duration) -> Result<Vec<Sent>, BoxError> {
        let senders = self.entities.senders.get_mut();
        senders.retain(|_, slot| {
            slot.try_lock().is_ok_and(|slot| slot.as_ref().is_some_and(EntitySender::is_fresh))
        });
        Ok(batches::send(&self.entities, events, limit).await)
    }
}

impl Entities {
    fn entity(&self, name: &str) -> ServiceBus {
        let entity = ServiceBus::with_login(self.login.clone(), name.to_owned());
        match &self.ca {
            Some(pem) => entity.ca_certificate(pem),
            None => entity,
        }
    }

    fn failed(&self, topic: &str, error: &SourceError) -> Sent {
        if is_throttled(error) { self.throttle.pause(topic, BUSY_PAUSE, error) } else { failed(error) }
    }
}

#[async_trait]
impl BatchSender for Entities {
    type Entry = Message<Data>;

    // Each message is a transfer of its own. These bound what a timeout repeats.
    const MAX_ENTRIES: usize = 100;
    const MAX_BYTES: usize = 1 << 20;

    fn encode(&self, _index: usize, event: &NewEvent) -> Result<Message<Data>, BoxError> {
        let headers = text_headers(event)?;
        let sizes = || headers.iter().map(|(name, value)| name.len() + value.len());
        if sizes().any(|size| size > MAX_PROPERTY_BYTES) || sizes().sum::<usize>() > MAX_HEADER_BYTES {
            return Err(
                "Service Bus allows 32 KiB per header and 63 KiB in total; move data to the payload".into()
            );
        }
        let headers = headers.into_iter().map(|(name, value)| (name.to_owned(), SimpleValue::from(value)));
        // An entity with sessions needs a session id on every message.
        let key = event.key.as_deref().unwrap_or(event.event_id.as_bytes());
        let session_id = unit_name(key, |text| text.len() <= MAX_SESSION_ID_BYTES);
        Ok(Message::builder()
            .properties(
                Properties::builder().message_id(deduplication_id(event)).group_id(session_id).build(),
            )
            .application_properties(ApplicationProperties(headers.collect()))
            .data(event.payload.clone().unwrap_or_default())
            .build())
    }

    async fn send_batch(&self, topic: &str, entries: Vec<Message<Data>>) -> Result<Vec<Sent>, SourceError> {
        let slot = Arc::clone(self.senders.lock().await.entry(topic.to_owned()).or_default());
        let mut slot = slot.lock().await;
        // The batch that held the lock may just have been throttled.
        self.throttle.check(topic)?;
        let mut sender = match slot.take() {
            Some(sender) => sender,
            None => Box::pin(EntitySender::connect(self.entity(topic))).await.inspect_err(|error| {
                if is_throttled(error) {
                    self.throttle.pause(topic, BUSY_PAUSE, error);
                }
            })?,
        };
        let results = Box::pin(sender.send(entries)).await;
        if !sender.has_failed() {
            *slot = Some(sender);
        }
        Ok(results.into_iter().map(|sent| sent.unwrap_or_else(|error| self.failed(topic, &error))).collect())
    }
}

impl fmt::Debug for ServiceBusSink {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ServiceBusSink").finish_non_exhaustive()
    }
}
