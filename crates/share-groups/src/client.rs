//! The connections to one cluster, and the topic and group that a source reads there.

use std::sync::Arc;
use std::time::Duration;

use handstamp_core::source::SourceError;
use handstamp_kafka::Kafka;
use krafka::__private::network::{BrokerConnection, ConnectionConfig};
use krafka::__private::protocol::ApiKey;
use krafka::auth::AuthConfig;
use krafka::{KrafkaError, ProtocolErrorKind};

use crate::error::classify;
use crate::security;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// Below Kafka's shortest default lock, because records from one broker can wait this long for another's response.
pub(crate) const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);

pub(crate) struct Client {
    pub cluster: krafka::Kafka,
    pub topic: Arc<str>,
    pub group: String,
    id: String,
    auth: AuthConfig,
}

impl Client {
    pub async fn connect(kafka: &Kafka, topic: &str, group: String) -> Result<Self, SourceError> {
        let auth = security::translate(kafka).map_err(SourceError::Misconfigured)?;
        let id = kafka.setting("client.id").unwrap_or("handstamp").to_owned();
        let builder = krafka::Kafka::builder(addresses(kafka.brokers()))
            .client_id(id.clone())
            .security(auth.clone())
            .allow_auto_create_topics(false)
            .connect_timeout(CONNECT_TIMEOUT)
            .request_timeout(REQUEST_TIMEOUT);
        let cluster = builder.connect().await.map_err(classify)?;
        Ok(Self { cluster, topic: topic.into(), group, id, auth })
    }

    /// Opens a connection outside the pool. A broker ties a share session and its locks to one connection.
    pub async fn dial(&self, address: &str) -> Result<BrokerConnection, KrafkaError> {
        let mut config = ConnectionConfig::builder()
            .client_id(self.id.clone())
            .auth(self.auth.clone())
            .connect_timeout(CONNECT_TIMEOUT)
            .request_timeout(REQUEST_TIMEOUT)
            .build()?;
        config.init_tls().await?;
        BrokerConnection::connect(address, config).await
    }

    /// Closes the pooled connections.
    pub async fn close(&self) {
        krafka::__private::kafka_pool(&self.cluster).close_all().await;
    }
}

/// Fails unless the broker supports this version of a request.
pub(crate) fn require(connection: &BrokerConnection, api: ApiKey, version: i16) -> Result<(), KrafkaError> {
    connection.negotiate_api_version(api, version, version).map(drop).ok_or_else(|| {
        let text = format!("the broker does not support {api:?} v{version}");
        KrafkaError::protocol_kind(ProtocolErrorKind::UnknownApiVersion, text)
    })
}

/// Removes the `PROTOCOL://` prefixes that librdkafka accepts.
fn addresses(brokers: &str) -> String {
    let addresses = brokers.split(',').map(str::trim).filter(|address| !address.is_empty());
    let addresses = addresses.map(|address| address.split_once("://").map_or(address, |(_, rest)| rest));
    addresses.collect::<Vec<_>>().join(",")
}
