//! Temporary queues on the servers of `tests/services`, one module per feature.
#![allow(clippy::missing_errors_doc, reason = "every call fails if its server does")]

#[cfg(feature = "nats")]
pub mod nats;
#[cfg(feature = "pubsub")]
pub mod pubsub;
#[cfg(feature = "rabbitmq")]
pub mod rabbitmq;
#[cfg(feature = "redis")]
pub mod redis;
#[cfg(feature = "service-bus")]
pub mod service_bus;
#[cfg(feature = "share-groups")]
pub mod share_groups;
#[cfg(feature = "krafka")]
pub mod share_topic;
#[cfg(feature = "sqs")]
pub mod sqs;

use anyhow::{Context, Result};
use handstamp::source::async_trait;
use handstamp::{Message, Source};

/// A queue with a unique name.
#[async_trait]
pub trait Queue: Send + Sync + 'static {
    type Source: Source;

    /// Returns the name from which the module's `source` function builds a source in another process.
    fn name(&self) -> &str;

    /// Returns a new source with a short hold.
    fn source(&self) -> Result<Self::Source>;

    /// Publishes the keys, payloads and headers in order, and waits until the broker has them.
    async fn publish(&self, messages: &[Message]) -> Result<()>;

    /// Counts the unacknowledged messages. RabbitMQ omits those that an open source holds.
    async fn backlog(&self) -> Result<u64>;

    async fn delete(&self) -> Result<()>;
}

/// Reads a variable that `tests/services` exports.
pub fn variable(name: &str) -> Result<String> {
    std::env::var(name)
        .with_context(|| format!("{name} is not set; use `tests/services --only BROKER run COMMAND`"))
}

#[must_use]
pub fn unique_name() -> String {
    format!("test-{}", uuid::Uuid::now_v7().simple())
}

/// Sends an HTTP request and returns the body of a successful response.
#[cfg(any(feature = "rabbitmq", feature = "sqs", feature = "pubsub"))]
pub async fn http(build: impl FnOnce(reqwest::Client) -> reqwest::RequestBuilder) -> Result<String> {
    #[allow(
        deprecated,
        reason = "ring builds much faster than aws-lc, which an application can install first"
    )]
    let _already_chosen = rustls::crypto::ring::default_provider().install_default();
    let response = build(reqwest::Client::builder().no_proxy().tls_certs_only([]).build()?).send().await?;
    let (status, body) = (response.status(), response.text().await?);
    anyhow::ensure!(status.is_success(), "{status}: {body}");
    Ok(body)
}

#[cfg(doctest)]
#[cfg_attr(feature = "nats", doc = include_str!("../../../../docs/sources/nats.md"))]
#[cfg_attr(feature = "pubsub", doc = include_str!("../../../../docs/sources/pubsub.md"))]
#[cfg_attr(feature = "rabbitmq", doc = include_str!("../../../../docs/sources/rabbitmq.md"))]
#[cfg_attr(feature = "redis", doc = include_str!("../../../../docs/sources/redis.md"))]
#[cfg_attr(feature = "service-bus", doc = include_str!("../../../../docs/sources/service-bus.md"))]
#[cfg_attr(feature = "share-groups", doc = include_str!("../../../../docs/sources/share-groups.md"))]
#[cfg_attr(feature = "sqs", doc = include_str!("../../../../docs/sources/sqs.md"))]
struct Manual;
