//! Creates librdkafka clients. Every client is created here, so that each gets tokens and redacted errors.

use std::ops::Deref;
use std::sync::Arc;
use std::time::Duration;

use rdkafka::admin::AdminClient;
use rdkafka::config::FromClientConfigAndContext;
use rdkafka::consumer::{BaseConsumer, Consumer as _, ConsumerContext};
use rdkafka::producer::{FutureProducer, Producer as _};
use rdkafka::{ClientConfig, ClientContext};

use super::diagnostics::Diagnostics;
use super::oauth::Subscription;
use super::{Kafka, KafkaConfigError, ffi};

/// How long any single request to the brokers may take.
pub(super) const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);

/// A consumer, producer or admin client that receives tokens until it is dropped.
pub(super) struct Client<T> {
    _tokens: Option<Subscription>,
    inner: Arc<T>,
}

/// A consumer that never joins a group.
pub(super) type LookupClient = Client<BaseConsumer<Diagnostics>>;

/// Gives access to the librdkafka handle inside each kind of client.
pub(super) trait HasHandle: Send + Sync + 'static {
    fn handle(&self) -> &rdkafka::client::Client<impl ClientContext>;
}

impl<T: HasHandle> Client<T> {
    /// Creates a client from `config`, which must be derived from `kafka`.
    pub(super) fn new<C: ClientContext>(
        kafka: &Kafka,
        config: &ClientConfig,
        context: C,
    ) -> Result<Self, KafkaConfigError>
    where
        T: FromClientConfigAndContext<C>,
    {
        kafka.check_security()?;
        // If librdkafka initialises OpenSSL, an exit handler frees it while client threads may still be using it.
        #[cfg(feature = "tls")]
        openssl_sys::init();
        let inner: Arc<T> =
            Arc::new(config.create_with_context(context).map_err(|error| kafka.creation_error(&error))?);
        let tokens = kafka.tokens().map(|tokens| {
            let client = Arc::clone(&inner);
            tokens.subscribe(move |update| match update {
                Ok(token) => ffi::set_token(client.handle(), token),
                Err(error) => ffi::set_token_failure(client.handle(), error),
            })
        });
        let failed =
            |error| KafkaConfigError::Invalid(format!("cannot start the token provider's thread: {error}"));
        Ok(Self { _tokens: tokens.transpose().map_err(failed)?, inner })
    }

    /// Returns a shared reference to the client. Only `self` keeps its token fresh.
    pub(super) fn share(&self) -> Arc<T> {
        Arc::clone(&self.inner)
    }
}

impl Client<AdminClient<Diagnostics>> {
    pub(super) fn admin(kafka: &Kafka) -> Result<Self, KafkaConfigError> {
        let mut config = kafka.producer();
        // An idempotent producer requests a producer id, which fails fatally without a WRITE ACL.
        config.remove("enable.idempotence").remove("enable.gapless.guarantee");
        config.set("allow.auto.create.topics", "false");
        Self::new(kafka, &config, Diagnostics::default())
    }
}

impl<T> Deref for Client<T> {
    type Target = T;

    fn deref(&self) -> &T {
        &self.inner
    }
}

impl<C: ConsumerContext + 'static> HasHandle for BaseConsumer<C> {
    fn handle(&self) -> &rdkafka::client::Client<impl ClientContext> {
        self.client()
    }
}

impl HasHandle for FutureProducer<Diagnostics> {
    fn handle(&self) -> &rdkafka::client::Client<impl ClientContext> {
        self.client()
    }
}

impl HasHandle for AdminClient<Diagnostics> {
    fn handle(&self) -> &rdkafka::client::Client<impl ClientContext> {
        self.inner()
    }
}
