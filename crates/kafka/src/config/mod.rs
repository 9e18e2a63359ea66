mod environment;
mod export;
mod file;
mod partitioner;
mod security;

use std::collections::BTreeMap;
use std::fmt;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use rdkafka::ClientConfig;
use rdkafka::config::RDKafkaLogLevel;

pub use self::file::split_property;
pub use self::partitioner::Partitioner;
use super::oauth::{OAuthToken, TokenSource};
use handstamp_core::error::BoxError;

/// The configuration of Kafka clients: brokers, credentials and any librdkafka property.
///
/// Its `Debug` output redacts values that may be secret.
///
/// ```no_run
/// # use handstamp::Kafka;
/// # fn main() -> Result<(), handstamp::KafkaConfigError> {
/// let kafka = Kafka::from_env()?                       // KAFKA_BROKERS, TLS and SASL settings
///     .group_instance_id("wallet-0")                   // static membership: restarts cost no rebalance
///     .property("client.rack", "eu-1a");
/// # Ok(()) }
/// ```
#[derive(Clone)]
pub struct Kafka {
    properties: BTreeMap<String, String>,
    /// The variable or file line of each property that was not set in code.
    origins: BTreeMap<String, String>,
    tokens: Option<Arc<TokenSource>>,
}

/// A Kafka configuration that cannot work, or that would break the guarantee.
#[derive(Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum KafkaConfigError {
    /// The environment names no brokers.
    #[error("KAFKA_BROKERS is not set: set it to a comma-separated list of host:port")]
    NoBrokers,
    /// A property that the runtime must control.
    #[error("`{property}` cannot be set: {instead}")]
    Reserved {
        /// The property.
        property: String,
        /// What to do instead.
        instead: &'static str,
    },
    /// librdkafka refused the configuration.
    #[error("librdkafka refused the configuration: {0}")]
    Refused(String),
    /// A variable, a properties file or a combination of settings is invalid.
    #[error("invalid Kafka configuration: {0}")]
    Invalid(String),
}

/// Prints the message, because a `main` that returns an error shows its `Debug` form.
impl fmt::Debug for KafkaConfigError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

/// The default for `max.poll.interval.ms`, which also limits how long a rebalance waits for a member. A restarted
/// broker can fail to expire a dead member and wait that long. librdkafka's five minutes allow for processing on the
/// poll thread, which the worker never does.
const MAX_POLL_INTERVAL: Duration = Duration::from_mins(1);
const REFRESH_INTERVAL: Duration = Duration::from_secs(10);
const SESSION_TIMEOUT: Duration = Duration::from_secs(45);

/// Properties that could break the rule "commit to the database before Kafka", each with advice for the user.
const RESERVED: [(&str, &str); 5] = [
    (
        "enable.auto.commit",
        "the worker commits offsets after the database commits; automatic commits would lose messages",
    ),
    (
        "enable.auto.offset.store",
        "the worker commits offsets after the database commits; an automatically stored offset could skip messages",
    ),
    ("auto.offset.reset", "set `start_at = earliest` or `start_at = latest` on the handler"),
    (
        "group.id",
        "the group is the consumer's name, unless the worker's `group_for` or `group_prefix` changes it",
    ),
    ("test.mock.num.brokers", "start a `handstamp::testing::MockBroker` and use its `kafka()`"),
];

/// librdkafka's other names for a property, each with the name used here.
const ALIASES: [(&str, &str); 11] = [
    ("metadata.broker.list", "bootstrap.servers"),
    ("max.partition.fetch.bytes", "fetch.message.max.bytes"),
    ("request.required.acks", "acks"),
    ("max.in.flight", "max.in.flight.requests.per.connection"),
    ("sasl.mechanisms", "sasl.mechanism"),
    ("sasl.oauthbearer.client.credentials.client.id", "sasl.oauthbearer.client.id"),
    ("sasl.oauthbearer.client.credentials.client.secret", "sasl.oauthbearer.client.secret"),
    ("queue.buffering.max.ms", "linger.ms"),
    ("message.send.max.retries", "retries"),
    ("compression.codec", "compression.type"),
    ("delivery.timeout.ms", "message.timeout.ms"),
];

/// Returns the one name under which a property is stored. rdkafka sets properties in hash order, so of two names for
/// one property either could win.
fn canonical(name: &str) -> &str {
    // librdkafka accepts every topic property with this prefix. A few global ones have it as part of their name.
    let unprefixed =
        name.strip_prefix("topic.").filter(|rest| !rest.starts_with("metadata.") && *rest != "blacklist");
    let name = unprefixed.unwrap_or(name);
    ALIASES.iter().find(|(alias, _)| *alias == name).map_or(name, |(_, canonical)| canonical)
}

impl Kafka {
    /// Creates a configuration for brokers given as `host:port`, separated by commas.
    #[must_use]
    pub fn new(brokers: impl Into<String>) -> Self {
        let properties = BTreeMap::from([
            ("bootstrap.servers".to_owned(), brokers.into()),
            // The default of 10 s adds up to 8 s to an outage of the broker.
            ("reconnect.backoff.max.ms".to_owned(), "1000".to_owned()),
        ]);
        Self { properties, origins: BTreeMap::new(), tokens: None }
    }

    /// Reads the configuration from environment variables.
    ///
    /// | variable | sets |
    /// |---|---|
    /// | `KAFKA_BROKERS` | the brokers |
    /// | `KAFKA_SECURITY_PROTOCOL` | `PLAINTEXT`, `SSL`, `SASL_PLAINTEXT` or `SASL_SSL` |
    /// | `KAFKA_SASL_MECHANISM`, `KAFKA_SASL_USERNAME`, `KAFKA_SASL_PASSWORD` | the login |
    /// | `KAFKA_SSL_CA_LOCATION`, `KAFKA_SSL_CERTIFICATE_LOCATION`, `KAFKA_SSL_KEY_LOCATION` | paths of PEM files |
    /// | `HANDSTAMP_KAFKA_TOKEN_COMMAND` | a shell command that prints an OAUTHBEARER token |
    /// | `HANDSTAMP_KAFKA_CONFIG` | the path of a [properties file](Self::from_file) |
    ///
    /// The manual's security page lists all of them. Variables override the file, and
    /// [`property`](Self::property) overrides both.
    ///
    /// # Errors
    /// If no brokers are named, a variable is not UTF-8, or the file is unreadable or malformed.
    pub fn from_env() -> Result<Self, KafkaConfigError> {
        Self::from_variables(|name| std::env::var_os(name))
    }

    /// Reads librdkafka properties from a file in kcat's format: `name=value` lines and `#` comments.
    ///
    /// # Errors
    /// If the file is unreadable or malformed, or does not set `bootstrap.servers`.
    pub fn from_file(path: impl AsRef<Path>) -> Result<Self, KafkaConfigError> {
        let (path, mut kafka) = (path.as_ref(), Self::new(""));
        file::read(path, &mut kafka)?;
        if kafka.brokers().is_empty() {
            return Err(KafkaConfigError::Invalid(format!(
                "{} does not set bootstrap.servers",
                path.display()
            )));
        }
        Ok(kafka)
    }

    /// Sets a librdkafka property. A worker refuses to start with one that would break the guarantee.
    ///
    /// TLS, SCRAM and OAUTHBEARER need the `tls` feature.
    #[must_use]
    pub fn property(mut self, name: impl Into<String>, value: impl Into<String>) -> Self {
        self.set(canonical(&name.into()), value.into());
        self
    }

    /// Authenticates with SASL/OAUTHBEARER, using the tokens that `provider` returns. Needs the `tls` feature.
    ///
    /// This sets `sasl.mechanism`, and sets `security.protocol` to `SASL_SSL` unless it has a value. All clients
    /// created from this configuration and its clones share one token, which is refreshed halfway to its expiry.
    ///
    /// The provider runs on a dedicated thread with its own Tokio runtime. If it fails, panics or takes longer than 30
    /// seconds, it is retried with backoff while the previous token stays in use. Its errors are logged, so they must
    /// not contain secrets.
    ///
    /// ```no_run
    /// # use std::time::{Duration, SystemTime};
    /// # use handstamp::{Kafka, OAuthToken};
    /// let kafka = Kafka::from_env()?.token_provider(|| async {
    ///     let token = tokio::fs::read_to_string("/var/run/secrets/tokens/kafka").await?;
    ///     Ok(OAuthToken::new(token.trim(), SystemTime::now() + Duration::from_secs(60)))
    /// });
    /// # Ok::<(), handstamp::KafkaConfigError>(())
    /// ```
    #[must_use]
    pub fn token_provider<F>(mut self, provider: impl Fn() -> F + Send + Sync + 'static) -> Self
    where
        F: Future<Output = Result<OAuthToken, BoxError>> + Send + 'static,
    {
        self.use_tokens(TokenSource::new(provider));
        self
    }

    /// Makes the process a static member of its group. If it restarts with the same id within the session timeout, it
    /// resumes without a rebalance. Two processes of a group must never share an id.
    #[must_use]
    pub fn group_instance_id(self, id: impl Into<String>) -> Self {
        self.property("group.instance.id", id)
    }

    fn set(&mut self, name: &str, value: String) {
        // A path and PEM text are two forms of one setting, so each overrides an inherited value of the other.
        if let Some((stem, "location" | "pem")) = name.rsplit_once('.') {
            for form in [format!("{stem}.location"), format!("{stem}.pem")] {
                if self.origins.remove(&form).is_some() {
                    self.properties.remove(&form);
                }
            }
        }
        self.origins.remove(name);
        self.properties.insert(name.to_owned(), value);
    }

    /// Sets a property that comes from a variable or a file.
    fn inherit(&mut self, name: &str, value: &str, origin: String) {
        let name = canonical(name);
        self.set(name, if name == "sasl.mechanism" { value.to_uppercase() } else { value.to_owned() });
        self.origins.insert(name.to_owned(), origin);
    }

    fn use_tokens(&mut self, tokens: Arc<TokenSource>) {
        self.tokens = Some(tokens);
        self.set("sasl.mechanism", "OAUTHBEARER".to_owned());
        self.properties.entry("security.protocol".to_owned()).or_insert_with(|| "SASL_SSL".to_owned());
    }

    /// Returns the token source, if the protocol and mechanism use it.
    pub(super) fn tokens(&self) -> Option<&Arc<TokenSource>> {
        self.tokens.as_ref().filter(|_| self.mechanism() == Some("OAUTHBEARER"))
    }

    /// Describes a validated configuration for the startup log.
    #[doc(hidden)]
    pub fn summary(&self) -> String {
        let mechanism = self.mechanism().map_or_default(|name| format!(" with {name}"));
        format!(
            "Kafka at {}: {}{mechanism}, {}",
            self.brokers(),
            self.protocol(),
            self.describe_partitioner()
        )
    }

    #[doc(hidden)]
    pub fn brokers(&self) -> &str {
        self.get("bootstrap.servers").unwrap_or_default()
    }

    /// Returns whether the client is a static member of its groups.
    #[doc(hidden)]
    #[must_use]
    pub fn is_static_member(&self) -> bool {
        self.get("group.instance.id").is_some()
    }

    pub(crate) fn get(&self, property: &str) -> Option<&str> {
        self.properties.get(property).map(String::as_str)
    }

    #[doc(hidden)]
    pub fn max_poll_interval(&self) -> Duration {
        // librdkafka refuses an interval below the session timeout.
        self.milliseconds("max.poll.interval.ms").unwrap_or(MAX_POLL_INTERVAL.max(self.session_timeout()))
    }

    #[doc(hidden)]
    pub fn session_timeout(&self) -> Duration {
        self.milliseconds("session.timeout.ms").unwrap_or(SESSION_TIMEOUT)
    }

    /// Returns the interval between checks for new topics and partitions.
    #[doc(hidden)]
    pub fn refresh_interval(&self) -> Duration {
        self.milliseconds("topic.metadata.refresh.interval.ms").unwrap_or(REFRESH_INTERVAL)
    }

    fn milliseconds(&self, property: &str) -> Option<Duration> {
        self.get(property).and_then(|value| value.parse().ok()).map(Duration::from_millis)
    }

    /// Rejects properties that would break the guarantee.
    pub(crate) fn check(&self) -> Result<(), KafkaConfigError> {
        for (property, instead) in RESERVED {
            let off = property.starts_with("enable.auto") && self.get(property) == Some("false");
            if self.properties.contains_key(property) && !off {
                return Err(KafkaConfigError::Reserved { property: property.to_owned(), instead });
            }
        }
        Ok(())
    }

    /// The configuration of a consumer of `group`.
    pub(crate) fn consumer(&self, group: &str) -> ClientConfig {
        let mut config = self.client();
        let refresh_interval = REFRESH_INTERVAL.as_millis().to_string();
        let max_poll_interval = self.max_poll_interval().as_millis().to_string();
        config
            .set("group.id", group)
            .set("enable.auto.commit", "false")
            .set("enable.auto.offset.store", "false")
            // The worker assigns explicit start offsets. An invalid offset must raise an error for it to handle, never
            // cause a silent jump.
            .set("auto.offset.reset", "error");
        for (property, value) in [
            // The queue limits apply to the shared queue and to each detached one. A fetch response can exceed them by
            // its data for each partition. The defaults (64 MiB, 100,000, 1 MiB) are more than lanes can use.
            ("queued.max.messages.kbytes", "2048"),
            ("queued.min.messages", "4000"),
            ("fetch.message.max.bytes", "524288"),
            // The default of one second stalls a queue that was full for a moment.
            ("fetch.queue.backoff.ms", "20"),
            // A resumed partition waits for the fetch request already in flight. By default that takes half a second if
            // the other partitions are idle.
            ("fetch.wait.max.ms", "100"),
            // The default is five minutes. Only a refresh finds new partitions and topics, or makes a joining client notice
            // that the broker which it queried was replaced.
            ("topic.metadata.refresh.interval.ms", &refresh_interval),
            ("max.poll.interval.ms", &max_poll_interval),
        ] {
            if self.get(property).is_none() {
                config.set(property, value);
            }
        }
        config
    }

    /// The configuration of a producer that neither loses nor reorders.
    pub(crate) fn producer(&self) -> ClientConfig {
        let mut config = self.client();
        for consumer_only in ["group.instance.id", "session.timeout.ms", "max.poll.interval.ms"] {
            config.remove(consumer_only);
        }
        config.set("enable.idempotence", "true").set("acks", "all");
        config
    }

    /// The configuration of a client of any kind.
    pub(super) fn client(&self) -> ClientConfig {
        let mut config = ClientConfig::new();
        for (property, value) in self.properties.iter().filter(|(name, _)| !self.is_unused(name)) {
            config.set(property, value);
        }
        // `Diagnostics` needs the disconnects, which are logged at this level.
        if !matches!(config.log_level, RDKafkaLogLevel::Debug) {
            config.set_log_level(RDKafkaLogLevel::Info);
        }
        config
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reserved_properties_are_rejected() {
        for (property, value) in [
            ("enable.auto.commit", "true"),
            ("enable.auto.offset.store", "true"),
            ("auto.offset.reset", "latest"),
        ] {
            let error = Kafka::new("localhost:9092").property(property, value).check().expect_err(property);
            assert!(error.to_string().contains(property), "{error}");
        }
        assert_eq!(Kafka::new("localhost:9092").property("enable.auto.commit", "false").check(), Ok(()));
    }

    #[test]
    fn an_alias_is_the_same_property() {
        assert!(Kafka::new("").property("topic.auto.offset.reset", "latest").check().is_err());
        let kafka = Kafka::new("localhost:1")
            .property("metadata.broker.list", "localhost:2")
            .property("max.partition.fetch.bytes", "4096")
            .property("topic.request.required.acks", "1")
            .property("topic.metadata.refresh.interval.ms", "500");
        assert_eq!((kafka.brokers(), kafka.refresh_interval()), ("localhost:2", Duration::from_millis(500)));
        assert_eq!(kafka.consumer("group").get("fetch.message.max.bytes"), Some("4096"));
        assert_eq!(kafka.producer().get("topic.request.required.acks"), None);
    }

    #[test]
    fn a_rebalance_waits_a_minute_unless_configured_otherwise() {
        for (property, value, expected) in [
            ("group.protocol", "classic", "60000"),
            ("group.protocol", "consumer", "60000"),
            ("session.timeout.ms", "6000", "60000"),
            ("session.timeout.ms", "120000", "120000"),
            ("max.poll.interval.ms", "300000", "300000"),
        ] {
            let config = Kafka::new("").property(property, value).consumer("group");
            assert_eq!(config.get("max.poll.interval.ms"), Some(expected), "{property}={value}");
            let _: rdkafka::consumer::BaseConsumer = config.create().expect("librdkafka accepts it");
        }
    }

    #[test]
    fn the_workers_settings_override_the_users() {
        let kafka = Kafka::new("localhost:9092").property("queued.min.messages", "7");
        let config = kafka.consumer("group");
        assert_eq!(config.get("enable.auto.commit"), Some("false"));
        assert_eq!(config.get("auto.offset.reset"), Some("error"));
        assert_eq!(config.get("queued.min.messages"), Some("7"));
    }
}
