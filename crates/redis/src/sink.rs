//! Publishes outbox events.

use std::fmt;
use std::time::Duration;

use handstamp_core::batches::{self, BatchSender, Throttle, failed, needs_reconnect};
use handstamp_core::error::BoxError;
use handstamp_core::record::EVENT_ID;
use handstamp_core::round::KEY_HEADER;
use handstamp_core::sink::{NewEvent, RefusalScope, Sent, Sink};
use handstamp_core::source::{SourceError, async_trait};
use redis::aio::MultiplexedConnection;
use redis::{AsyncConnectionConfig, ClientTlsConfig, Cmd, RedisResult, TlsCertificates};
use tokio::sync::OnceCell;

use crate::entry::Fields;
use crate::session::classify;
use crate::source::RedisStream;

/// The default of `proto-max-bulk-len`. Redis closes the connection on a larger value.
const MAX_EVENT_BYTES: usize = 512 << 20;
/// The errors of a server that runs a long script, loads its data or has reached `maxmemory`.
const BUSY_CODES: [&str; 3] = ["BUSY", "LOADING", "OOM"];

/// Publishes outbox events to Redis streams. A record's topic is the stream's key.
pub struct RedisSink {
    streams: Streams,
}

struct Streams {
    url: String,
    tls: TlsCertificates,
    fields: Fields,
    creates_missing: bool,
    connection: OnceCell<MultiplexedConnection>,
    throttle: Throttle,
}

impl RedisSink {
    /// Creates a sink. `url` is `redis://user:password@host:port/database`, or `rediss://…` for TLS.
    pub fn new(url: impl Into<String>) -> Self {
        let streams = Streams {
            url: url.into(),
            tls: TlsCertificates { client_tls: None, root_cert: None },
            fields: Fields { payload: "payload".to_owned(), key: KEY_HEADER.to_owned() },
            creates_missing: false,
            connection: OnceCell::new(),
            throttle: Throttle::default(),
        };
        Self { streams }
    }

    /// Sets the field that holds the payload. The default is `payload`.
    #[must_use]
    pub fn payload_field(mut self, name: impl Into<String>) -> Self {
        self.streams.fields.payload = name.into();
        self
    }

    /// Sets the field that holds the key. The default is `key`.
    #[must_use]
    pub fn key_field(mut self, name: impl Into<String>) -> Self {
        self.streams.fields.key = name.into();
        self
    }

    /// Creates a stream if there is none. By default, its events stay in the outbox.
    #[must_use]
    pub fn create_if_missing(mut self) -> Self {
        self.streams.creates_missing = true;
        self
    }

    /// Trusts these PEM certificates instead of the system's.
    #[must_use]
    pub fn ca_certificate(mut self, pem: impl Into<String>) -> Self {
        self.streams.tls.root_cert = Some(pem.into().into_bytes());
        self
    }

    /// Sets the PEM certificate and key for mutual TLS.
    #[must_use]
    pub fn client_certificate(mut self, certificate: impl Into<Vec<u8>>, key: impl Into<Vec<u8>>) -> Self {
        self.streams.tls.client_tls =
            Some(ClientTlsConfig { client_cert: certificate.into(), client_key: key.into() });
        self
    }
}

impl Sink for RedisSink {
    async fn send(&mut self, events: &[&NewEvent], limit: Duration) -> Result<Vec<Sent>, BoxError> {
        let results = batches::send(&self.streams, events, limit).await;
        // After a failover, the old primary keeps the connection open and refuses every write.
        if results.iter().any(|sent| {
            needs_reconnect(sent) || matches!(sent, Sent::Refused { refused: RefusalScope::Topic, .. })
        }) {
            self.streams.connection = OnceCell::new();
        }
        Ok(results)
    }
}

impl Streams {
    async fn connect(&self) -> Result<MultiplexedConnection, SourceError> {
        // The relay's limit applies instead.
        let config = AsyncConnectionConfig::new().set_connection_timeout(None).set_response_timeout(None);
        let client = RedisStream::client(&self.url, &self.tls)?;
        client.get_multiplexed_async_connection_with_config(&config).await.map_err(classify)
    }
}

#[async_trait]
impl BatchSender for Streams {
    type Entry = Cmd;

    // Redis does not limit a pipeline. These bound what a timeout repeats.
    const MAX_ENTRIES: usize = 100;
    const MAX_BYTES: usize = 256 << 10;

    fn encode(&self, _index: usize, event: &NewEvent) -> Result<Cmd, BoxError> {
        let Fields { payload, key } = &self.fields;
        if batches::size(event) > MAX_EVENT_BYTES {
            return Err("Redis allows 512 MiB; publish a reference to the payload instead".into());
        }
        let mut command = redis::cmd("XADD");
        command.arg(&event.topic).arg((!self.creates_missing).then_some("NOMKSTREAM")).arg("*");
        command.arg((payload, event.payload.as_deref().unwrap_or_default(), EVENT_ID, &event.event_id));
        command.arg(event.key.as_deref().map(|value| (key, value)));
        for (name, value) in &event.headers {
            if name == payload.as_bytes() || (name == key.as_bytes() && event.key.is_some()) {
                return Err(
                    format!("the sink sets field `{}`; rename the header", name.escape_ascii()).into()
                );
            }
            command.arg((name, value.unwrap_or_default()));
        }
        Ok(command)
    }

    async fn send_batch(&self, topic: &str, entries: Vec<Cmd>) -> Result<Vec<Sent>, SourceError> {
        self.throttle.check(topic)?;
        let mut connection = self.connection.get_or_try_init(|| Box::pin(self.connect())).await?.clone();
        let mut pipeline = redis::pipe();
        for command in entries {
            pipeline.add_command(command);
        }
        let replies: Vec<RedisResult<Option<String>>> =
            pipeline.ignore_errors().query_async(&mut connection).await.map_err(classify)?;
        let results = replies.into_iter().map(|reply| match reply {
            Ok(Some(_)) => Sent::Acknowledged,
            Ok(None) => failed(&SourceError::Misconfigured(format!(
                "Redis has no stream `{topic}`; check the name, or use `RedisSink::create_if_missing`"
            ))),
            Err(error) if error.code().is_some_and(|code| BUSY_CODES.contains(&code)) => {
                self.throttle.pause(topic, Throttle::PAUSE, classify(error))
            }
            Err(error) => failed(&classify(error)),
        });
        Ok(results.collect())
    }
}

impl fmt::Debug for RedisSink {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("RedisSink").finish_non_exhaustive()
    }
}
