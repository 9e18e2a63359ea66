//! Redis lets a worker move a group, so no row halts.

use anyhow::Result;
use handstamp::{Message, RedisStream};
use handstamp_brokers::redis::{GROUP, RedisQueue, redis};
use handstamp_brokers::{Queue, variable};

use super::table::{Broker, History, Namesake, Reader, rows};

rows! {
    RedisQueue:
    deleted,
    recreated_at_the_start,
    recreated_at_the_end,
    recreated_twice,
    renamed,
    renamed_to_one_at_the_start,
    renamed_to_one_at_the_end,
    renamed_to_one_of_another_service,
    renamed_and_rolled_back,
    trimmed_and_deleted,
    trimmed_and_recreated_at_the_end,
    trimmed_and_renamed_to_one_at_the_end,
    deleted_with_the_bookmarks_event,
    rekeyed_and_recreated,
    no_longer_upserted_and_recreated,
    no_longer_filtered_and_recreated,
    moved,
    moved_to_one_for_new_events,
    trimmed_and_moved,
    moved_to_one_with_a_deleted_event,
}

/// Returns the id of an event.
fn id(number: u32) -> String {
    format!("{}-0", number + 1)
}

impl Broker for RedisQueue {
    /// The bookmark is the same after every history, so these are the ones in which a reread shows.
    const HISTORIES: &[History] = &[History::TakenOver, History::Pruned];

    async fn stream() -> Result<Self> {
        let queue = Self::create().await?;
        queue.run::<()>(("XGROUP", "DESTROY", queue.name(), GROUP)).await?;
        Ok(queue)
    }

    /// Another database shares nothing with the first.
    async fn namesake(&self) -> Result<Namesake<Self>> {
        let url = format!("{}/1", variable("REDIS_URL")?.trim_end_matches("/0").trim_end_matches('/'));
        let broker = Self::create_named(&url, self.name().to_owned()).await?;
        broker.run::<()>(("XGROUP", "DESTROY", self.name(), GROUP)).await?;
        Ok(Namesake { broker, server: Box::new(()) })
    }

    fn read(&self, reader: Reader) -> Result<RedisStream> {
        Ok(self.source()?.group(reader.name))
    }

    async fn send(&self, subject: &str, message: Message) -> Result<()> {
        let number: u32 = str::from_utf8(message.payload().unwrap_or_default())?.parse()?;
        self.run(("XADD", self.name(), id(number), "event_id", number, "subject", subject, "payload", number))
            .await
    }

    async fn create_reader(&self, reader: Reader, skipped: u32) -> Result<()> {
        let mut commands = redis::pipe();
        commands.atomic().cmd("XGROUP").arg(("DESTROY", self.name(), reader.name));
        commands.cmd("XGROUP").arg(("CREATE", self.name(), reader.name, skipped));
        Ok(commands.exec_async(&mut self.connection.clone()).await?)
    }

    async fn create_reader_for_new(&self, reader: Reader) -> Result<()> {
        self.run(("XGROUP", "CREATE", self.name(), reader.name, "$")).await
    }

    async fn delete_reader(&self, reader: Reader) -> Result<()> {
        self.run(("XGROUP", "DESTROY", self.name(), reader.name)).await
    }

    async fn consume(&self, reader: Reader) -> Result<()> {
        self.run(("XREADGROUP", "GROUP", reader.name, "other", "NOACK", "STREAMS", self.name(), ">")).await
    }

    async fn trim(&self, number: u32) -> Result<()> {
        self.run(("XTRIM", self.name(), "MINID", id(number))).await
    }

    async fn delete_event(&self, number: u32) -> Result<()> {
        self.run(("XDEL", self.name(), id(number))).await
    }
}
