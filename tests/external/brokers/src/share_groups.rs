//! Share groups on Kafka.

use anyhow::Result;
use handstamp::source::async_trait;
use handstamp::{Kafka, Message, ShareGroup};

pub use crate::share_topic::{LOCK, ShareTopic};
use crate::{Queue, variable};

pub fn source(name: &str) -> Result<ShareGroup> {
    Ok(ShareGroup::new(Kafka::new(variable("KAFKA_BROKERS")?), name).group(name))
}

#[async_trait]
impl Queue for ShareTopic {
    type Source = ShareGroup;

    fn name(&self) -> &str {
        &self.name
    }

    fn source(&self) -> Result<ShareGroup> {
        Ok(ShareGroup::new(Kafka::new(&self.brokers), &self.name).group(&self.name))
    }

    async fn publish(&self, messages: &[Message]) -> Result<()> {
        if messages.is_empty() { Ok(()) } else { self.send(messages).await }
    }

    async fn backlog(&self) -> Result<u64> {
        self.lag().await
    }

    async fn delete(&self) -> Result<()> {
        self.remove().await
    }
}
