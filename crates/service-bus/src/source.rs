//! The source and its options.

use std::fmt;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use futures_util::FutureExt;
use handstamp_core::error::BoxError;
use handstamp_core::source::{
    Backlog, Delivery, Demand, Settle, Settled, Source, SourceError, Terms, async_trait,
};
use tokio::sync::Mutex;

use crate::admin::Admin;
use crate::client::Client;
use crate::connection::Connection;
use crate::credential::TokenProvider;
use crate::namespace::Namespace;
use crate::receipt::ServiceBusReceipt;

const DEFAULT_SESSIONS: usize = 64;
/// Each session uses one of the connection's 256 channels.
const MAX_SESSIONS: usize = 200;

/// A queue or subscription on Azure Service Bus, with or without sessions.
pub struct ServiceBus {
    login: Login,
    /// The queue or topic.
    pub(crate) entity: String,
    pub(crate) subscription: Option<String>,
    pub(crate) max_sessions: usize,
    pub(crate) key_property: Option<String>,
    management_url: Option<String>,
    ca: Option<String>,
    connection: Mutex<Option<Arc<Connection>>>,
}

#[derive(Clone)]
pub(crate) enum Login {
    ConnectionString(String),
    Token { host: String, provider: TokenProvider },
}

impl ServiceBus {
    /// Creates a source for the queue `entity`, or for a [subscription](Self::subscription) of the topic `entity`.
    pub fn new(connection_string: impl Into<String>, entity: impl Into<String>) -> Self {
        Self::with_login(Login::ConnectionString(connection_string.into()), entity.into())
    }

    /// Creates a source that logs in to `NAME.servicebus.windows.net` with Microsoft Entra ID.
    ///
    /// `provider` returns an access token for the scope `https://servicebus.azure.net/.default`, and its expiry. The
    /// source calls it every few seconds, so it should cache its token.
    pub fn with_token_provider<F, T>(
        namespace: impl Into<String>,
        entity: impl Into<String>,
        provider: F,
    ) -> Self
    where
        F: Fn() -> T + Send + Sync + 'static,
        T: Future<Output = Result<(String, SystemTime), BoxError>> + Send + 'static,
    {
        let provider: TokenProvider = Arc::new(move || provider().boxed());
        Self::with_login(Login::Token { host: namespace.into(), provider }, entity.into())
    }

    pub(crate) fn with_login(login: Login, entity: String) -> Self {
        Self {
            login,
            entity,
            subscription: None,
            max_sessions: DEFAULT_SESSIONS,
            key_property: None,
            management_url: None,
            ca: None,
            connection: Mutex::default(),
        }
    }

    /// Reads this subscription of the topic.
    #[must_use]
    pub fn subscription(mut self, name: impl Into<String>) -> Self {
        self.subscription = Some(name.into());
        self
    }

    /// Sets how many sessions the source locks at once, from 1 to 200. The default is 64.
    #[must_use]
    pub fn max_sessions(mut self, sessions: usize) -> Self {
        self.max_sessions = sessions;
        self
    }

    /// Takes the message key from this application property. The default is the session id, or else the partition key.
    #[must_use]
    pub fn key_property(mut self, name: impl Into<String>) -> Self {
        self.key_property = Some(name.into());
        self
    }

    /// Sets the URL of the HTTP management API. The default is the namespace's host, and none for an emulator.
    #[must_use]
    pub fn management(mut self, url: impl Into<String>) -> Self {
        self.management_url = Some(url.into());
        self
    }

    /// Trusts these PEM certificates as well as the system's roots.
    #[must_use]
    pub fn ca_certificate(mut self, pem: impl Into<String>) -> Self {
        self.ca = Some(pem.into());
        self
    }

    /// Returns an authorized connection and its token's expiry. Public for the test fixtures, which publish on it.
    #[doc(hidden)]
    pub async fn connect(&self) -> Result<(Client, Option<SystemTime>), SourceError> {
        let client = Client::connect(self.namespace()?, self.path(), self.ca.as_deref()).await?;
        let expires_at = client.authorize().await?;
        Ok((client, expires_at))
    }

    /// Returns the management API. Public for the test fixtures, which create entities with it.
    #[doc(hidden)]
    pub fn admin(&self) -> Result<Admin, SourceError> {
        Admin::new(&self.namespace()?, self.management_url.as_deref(), self.ca.as_deref())
    }

    fn namespace(&self) -> Result<Namespace, SourceError> {
        match &self.login {
            Login::ConnectionString(text) => Namespace::from_connection_string(text, &self.entity),
            Login::Token { host, provider } => Namespace::from_host(host, Arc::clone(provider)),
        }
    }

    fn path(&self) -> String {
        match &self.subscription {
            Some(subscription) => format!("{}/subscriptions/{subscription}", self.entity),
            None => self.entity.clone(),
        }
    }

    /// Returns the path if it is valid. An invalid one may be a connection string in the wrong argument.
    pub(crate) fn valid_path(&self) -> Option<String> {
        let is_valid = |name: &str| {
            !name.is_empty() && name.chars().all(|c| c.is_ascii_alphanumeric() || "._-~/$".contains(c))
        };
        (is_valid(&self.entity) && self.subscription.as_deref().is_none_or(is_valid)).then(|| self.path())
    }

    fn check(&self, demand: &Demand) -> Result<(), SourceError> {
        let problem = if self.valid_path().is_none() {
            "invalid queue, topic or subscription name; pass the name alone, after the connection string"
        } else if self.entity.to_lowercase().contains("/subscriptions/") {
            "the entity is a subscription's path; pass the topic, and call `subscription`"
        } else if !(1..=MAX_SESSIONS).contains(&self.max_sessions) {
            "`max_sessions` is out of range; set it from 1 to 200"
        } else if demand.starts_at_latest {
            "a Service Bus source cannot skip its backlog; remove `start_at = latest` and purge the entity instead"
        } else {
            return Ok(());
        };
        Err(SourceError::Misconfigured(problem.into()))
    }

    async fn connection(&self) -> Result<Arc<Connection>, SourceError> {
        let connection = self.connection.lock().await.clone();
        connection.ok_or_else(|| SourceError::unavailable("not connected to Service Bus"))
    }
}

#[async_trait]
impl Source for ServiceBus {
    type Receipt = ServiceBusReceipt;

    /// Service Bus ignores the case of names.
    fn name(&self) -> String {
        format!("service-bus:{}", self.valid_path().as_deref().unwrap_or("(invalid)").to_lowercase())
    }

    async fn open(&self, demand: &Demand) -> Result<Terms, SourceError> {
        self.check(demand)?;
        let server = self.namespace()?.address();
        let (connection, mut terms) = Connection::open(self, demand).await?;
        terms.server = server;
        *self.connection.lock().await = Some(Arc::new(connection));
        Ok(terms)
    }

    async fn receive(
        &self,
        room: usize,
        wait: Duration,
    ) -> Result<Vec<Delivery<Self::Receipt>>, SourceError> {
        self.connection().await?.receive(room, wait).await
    }

    async fn settle(&self, receipts: &[&Self::Receipt], how: Settle) -> Vec<Settled> {
        match (how, self.connection().await) {
            (_, Err(_)) => receipts.iter().map(|_| Settled::Expired).collect(),
            (Settle::Ack, Ok(connection)) => connection.acknowledge(receipts).await,
            // Service Bus always renews by the entity's lock duration.
            (Settle::Extend(_), Ok(connection)) => connection.extend(receipts).await,
            // `close` releases after it ends the link's credit, which would otherwise receive the message again.
            (Settle::Release, Ok(_)) => receipts.iter().map(|receipt| receipt.release()).collect(),
        }
    }

    async fn done_until(&self) -> Result<Option<SystemTime>, SourceError> {
        self.connection().await?.done_until().await
    }

    async fn backlog(&self) -> Result<Backlog, SourceError> {
        self.connection().await?.backlog().await
    }

    async fn set_prefetch(&self, messages: usize) {
        if let Ok(connection) = self.connection().await {
            connection.set_prefetch(messages);
        }
    }

    async fn close(&self) {
        let connection = self.connection.lock().await.take();
        if let Some(connection) = connection {
            connection.close().await;
        }
    }
}

impl fmt::Debug for ServiceBus {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ServiceBus").field("path", &self.valid_path()).finish_non_exhaustive()
    }
}
