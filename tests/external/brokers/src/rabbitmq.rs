//! Queues on RabbitMQ.

use anyhow::{Result, ensure};
use futures_util::future::try_join_all;
use handstamp::source::async_trait;
use handstamp::{Message, RabbitMq};
pub use lapin;
use lapin::options::{BasicPublishOptions, ConfirmSelectOptions, QueueDeclareOptions, QueueDeleteOptions};
use lapin::types::{AMQPValue, FieldTable};
use lapin::{BasicProperties, Channel, Connection, ConnectionProperties};

use crate::{Queue, unique_name, variable};

pub struct RabbitQueue {
    /// A channel in confirm mode.
    pub channel: Channel,
    pub name: String,
    arguments: FieldTable,
}

pub fn source(name: &str) -> Result<RabbitMq> {
    Ok(RabbitMq::new(variable("RABBITMQ_URL")?, name).management(variable("RABBITMQ_MANAGEMENT_URL")?))
}

impl RabbitQueue {
    /// Creates a `classic` or `quorum` queue with a single active consumer.
    pub async fn create(kind: &str) -> Result<Self> {
        Self::with_arguments(kind, &[("x-single-active-consumer", true.into())]).await
    }

    pub async fn with_arguments(kind: &str, extra: &[(&str, AMQPValue)]) -> Result<Self> {
        Self::create_at(&variable("RABBITMQ_URL")?, kind, extra).await
    }

    /// Creates a queue on another server than the one that [`source`] reads.
    pub async fn create_at(url: &str, kind: &str, extra: &[(&str, AMQPValue)]) -> Result<Self> {
        let mut arguments = FieldTable::default();
        arguments.insert("x-queue-type".into(), AMQPValue::LongString(kind.into()));
        for (name, value) in extra {
            arguments.insert((*name).into(), value.clone());
        }
        let connection = Connection::connect(url, ConnectionProperties::default()).await?;
        let queue = Self { channel: connection.create_channel().await?, name: unique_name(), arguments };
        queue.channel.confirm_select(ConfirmSelectOptions::default()).await?;
        queue.declare().await?;
        Ok(queue)
    }

    pub async fn declare(&self) -> Result<lapin::Queue> {
        let durable = QueueDeclareOptions { durable: true, ..QueueDeclareOptions::default() };
        Ok(self.channel.queue_declare(self.name().into(), durable, self.arguments.clone()).await?)
    }
}

#[async_trait]
impl Queue for RabbitQueue {
    type Source = RabbitMq;

    fn name(&self) -> &str {
        &self.name
    }

    fn source(&self) -> Result<RabbitMq> {
        source(&self.name)
    }

    async fn publish(&self, messages: &[Message]) -> Result<()> {
        for chunk in messages.chunks(2000) {
            let mut confirms = Vec::new();
            for message in chunk {
                let mut table = FieldTable::default();
                for (name, value) in
                    message.headers().iter().chain(message.key().map(|key| (&b"key"[..], Some(key))))
                {
                    table.insert(
                        str::from_utf8(name)?.into(),
                        value.map_or(AMQPValue::Void, |value| AMQPValue::LongString(value.into())),
                    );
                }
                let properties = BasicProperties::default().with_delivery_mode(2).with_headers(table);
                let (options, payload) =
                    (BasicPublishOptions::default(), message.payload().unwrap_or_default());
                confirms.push(
                    self.channel
                        .basic_publish("".into(), self.name().into(), options, payload, properties)
                        .await?,
                );
            }
            ensure!(
                try_join_all(confirms).await?.iter().all(lapin::Confirmation::is_ack),
                "RabbitMQ rejected a message"
            );
        }
        Ok(())
    }

    async fn backlog(&self) -> Result<u64> {
        Ok(self.declare().await?.message_count().into())
    }

    async fn delete(&self) -> Result<()> {
        self.channel.queue_delete(self.name().into(), QueueDeleteOptions::default()).await?;
        Ok(())
    }
}
