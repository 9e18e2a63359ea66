//! Streams on Redis.

use std::collections::HashMap;
use std::time::Duration;

use anyhow::Result;
use handstamp::source::async_trait;
use handstamp::{Message, RedisStream};
pub use redis;
use redis::aio::MultiplexedConnection;
use redis::{AsyncConnectionConfig, FromRedisValue, ToRedisArgs, Value};

use crate::{Queue, unique_name, variable};

pub const GROUP: &str = "test";
pub const HOLD: Duration = Duration::from_secs(2);

pub struct RedisQueue {
    pub connection: MultiplexedConnection,
    url: String,
    name: String,
}

pub fn source(name: &str) -> Result<RedisStream> {
    Ok(RedisStream::new(variable("REDIS_URL")?, name).group(GROUP).hold(HOLD))
}

impl RedisQueue {
    /// Creates an empty stream with the group [`GROUP`].
    pub async fn create() -> Result<Self> {
        Self::create_at(&variable("REDIS_URL")?).await
    }

    /// Creates a stream on another server than the one that [`source`] reads.
    pub async fn create_at(url: &str) -> Result<Self> {
        Self::create_named(url, unique_name()).await
    }

    pub async fn create_named(url: &str, name: String) -> Result<Self> {
        let config = AsyncConnectionConfig::new().set_response_timeout(Some(Duration::from_secs(30)));
        let client = redis::Client::open(url)?;
        let connection = client.get_multiplexed_async_connection_with_config(&config).await?;
        let queue = Self { connection, url: url.to_owned(), name };
        queue.declare().await?;
        Ok(queue)
    }

    pub async fn declare(&self) -> Result<()> {
        self.run(("XGROUP", "CREATE", &self.name, GROUP, 0, "MKSTREAM")).await
    }

    pub async fn run<T: FromRedisValue>(&self, command: impl ToRedisArgs) -> Result<T> {
        Ok(redis::Cmd::new().arg(command).query_async(&mut self.connection.clone()).await?)
    }
}

#[async_trait]
impl Queue for RedisQueue {
    type Source = RedisStream;

    fn name(&self) -> &str {
        &self.name
    }

    fn source(&self) -> Result<RedisStream> {
        Ok(RedisStream::new(&self.url, &self.name).group(GROUP).hold(HOLD))
    }

    async fn publish(&self, messages: &[Message]) -> Result<()> {
        for chunk in messages.chunks(2000) {
            let mut pipeline = redis::pipe();
            for message in chunk {
                pipeline.cmd("XADD").arg((&self.name, "*", "payload", message.payload().unwrap_or_default()));
                pipeline.arg(message.key().map(|key| ("key", key)));
                for (name, value) in &message.headers() {
                    pipeline.arg((name, value.unwrap_or_default()));
                }
            }
            pipeline.exec_async(&mut self.connection.clone()).await?;
        }
        Ok(())
    }

    async fn backlog(&self) -> Result<u64> {
        let groups: Vec<HashMap<String, Value>> = self.run(("XINFO", "GROUPS", &self.name)).await?;
        Ok(u64::from_redis_value_ref(&groups[0]["lag"])? + u64::from_redis_value_ref(&groups[0]["pending"])?)
    }

    async fn delete(&self) -> Result<()> {
        self.run(("DEL", &self.name)).await
    }
}
