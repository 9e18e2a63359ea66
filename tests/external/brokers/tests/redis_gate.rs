//! The conformance suite and the changes of a group on Redis, without the other brokers' clients that `sources` needs.

#[path = "sources/calls.rs"]
#[expect(dead_code, reason = "the other sources use the rest")]
mod calls;
#[path = "sources/reader_changes/redis.rs"]
mod reader_changes;
#[path = "sources/reader_changes/table.rs"]
mod table;

use handstamp::source::async_trait;
use handstamp::testing::conformance::TestQueue;
use handstamp::{Message, RedisStream};
use handstamp_brokers::redis::{RedisQueue, source};
use handstamp_brokers::{Queue, variable};

struct Stream(RedisQueue);

impl Drop for Stream {
    fn drop(&mut self) {
        let runtime = tokio::runtime::Handle::current();
        if let Err(error) = tokio::task::block_in_place(|| runtime.block_on(self.0.delete())) {
            eprintln!("{error}");
        }
    }
}

#[async_trait]
impl TestQueue for Stream {
    type Source = RedisStream;

    fn source(&self) -> RedisStream {
        self.0.source().expect("a source")
    }

    async fn publish(&self, messages: &[Message]) {
        self.0.publish(messages).await.expect("Redis accepts the messages");
    }

    async fn recreate(&self) {
        self.0.delete().await.expect("Redis deletes the stream");
        self.0.declare().await.expect("Redis creates the stream");
    }

    async fn misconfigured(&self, secret: &str) -> Vec<RedisStream> {
        let url = variable("REDIS_URL").expect("a server").replace("//", &format!("//app:{secret}@"));
        vec![source("missing").expect("a source"), RedisStream::new(url, self.0.name())]
    }
}

handstamp::testing::conformance::tests!(Stream(RedisQueue::create().await.expect("a stream")));
