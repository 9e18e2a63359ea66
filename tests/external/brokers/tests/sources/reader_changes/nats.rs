//! A worker halts if a durable consumer starts too late, or if nothing says who has processed a new subject or the older
//! messages of another stream.

use anyhow::Result;
use futures_util::StreamExt;
use handstamp::{Message, NatsStream};
use handstamp_brokers::Queue;
use handstamp_brokers::nats::{HOLD, NatsQueue, call, pinned};
use serde_json::{Value, json};

use super::table::{Broker, History, Namesake, Reader, rows};
use crate::calls::eventually;
use crate::nats_node::Node;

const ALWAYS: &[History] = NatsQueue::HISTORIES;
const AFTER_A_TAKEOVER: &[History] = &[History::TakenOver, History::Unknown];

rows! {
    NatsQueue:
    deleted,
    recreated_at_the_start,
    recreated_at_the_end => ALWAYS,
    recreated_twice,
    renamed,
    renamed_to_one_at_the_start,
    renamed_to_one_at_the_end => ALWAYS,
    renamed_to_one_of_another_service => ALWAYS,
    renamed_and_rolled_back,
    trimmed_and_deleted,
    trimmed_and_recreated_at_the_end => ALWAYS,
    trimmed_and_renamed_to_one_at_the_end => ALWAYS,
    deleted_with_the_bookmarks_event,
    renamed_with_more_subjects => AFTER_A_TAKEOVER,
    renamed_with_fewer_subjects,
    recreated_with_more_subjects,
    narrowed_and_widened,
    rekeyed_and_recreated,
    rekeyed_and_renamed_with_more_subjects => AFTER_A_TAKEOVER,
    upserted_and_recreated,
    no_longer_upserted_and_recreated,
    no_longer_filtered_and_recreated,
    moved => ALWAYS,
    moved_to_one_at_the_start,
    moved_to_one_for_new_events => ALWAYS,
}

async fn command(queue: &NatsQueue, verb: &str, reader: Reader, body: Option<Value>) -> Result<Value> {
    call(&queue.client, &format!("CONSUMER.{verb}.{}.{}", queue.name(), reader.name), body).await
}

async fn create(queue: &NatsQueue, reader: Reader, mut config: Value) -> Result<()> {
    config["durable_name"] = json!(reader.name);
    config["ack_policy"] = json!("explicit");
    config["ack_wait"] = json!(HOLD.as_nanos());
    config["filter_subjects"] = reader.subjects.iter().map(|token| queue.subject(token)).collect();
    let request = json!({ "stream_name": queue.name(), "config": config, "action": "create" });
    eventually(async || {
        let _missing = queue.delete_reader(reader).await;
        Ok(command(queue, "CREATE", reader, Some(request.clone())).await.is_ok())
    })
    .await
}

impl Broker for NatsQueue {
    async fn stream() -> Result<Self> {
        Self::with_settings(json!({}), None).await
    }

    async fn namesake(&self) -> Result<Namesake<Self>> {
        let server = Node::start("NATS_SETTINGS", "")?;
        Ok(Namesake { broker: self.declare_at(&server.url()).await?, server: Box::new(server) })
    }

    fn read(&self, reader: Reader) -> Result<NatsStream> {
        let subjects = reader.subjects.iter().map(|token| self.subject(token));
        Ok(subjects.fold(self.source()?.durable(reader.name), NatsStream::subject))
    }

    async fn send(&self, subject: &str, message: Message) -> Result<()> {
        self.publish_to(subject, &[message]).await
    }

    async fn create_reader(&self, reader: Reader, skipped: u32) -> Result<()> {
        let mut config = pinned();
        if skipped > 0 {
            config["deliver_policy"] = json!("by_start_sequence");
            config["opt_start_seq"] = json!(skipped + 1);
        }
        create(self, reader, config).await
    }

    async fn create_reader_for_new(&self, reader: Reader) -> Result<()> {
        // The source refuses this policy for a pinned consumer anyway.
        create(self, reader, json!({ "deliver_policy": "new" })).await
    }

    async fn delete_reader(&self, reader: Reader) -> Result<()> {
        command(self, "DELETE", reader, None).await.map(drop)
    }

    async fn consume(&self, reader: Reader) -> Result<()> {
        let waiting = command(self, "INFO", reader, None).await?["num_pending"].as_u64().unwrap_or_default();
        let (client, inbox) = (&self.client, self.client.new_inbox());
        let mut messages = client.subscribe(inbox.clone()).await?.take(waiting.try_into()?);
        let next = format!("$JS.API.CONSUMER.MSG.NEXT.{}.{}", self.name(), reader.name);
        let request = json!({ "batch": waiting, "group": "test" }).to_string();
        client.publish_with_reply(next, inbox, request.into()).await?;
        while let Some(reply) = messages.next().await.and_then(|message| message.reply) {
            client.request(reply, "+ACK".into()).await?;
        }
        command(self, "UNPIN", reader, Some(json!({ "group": "test" }))).await.map(drop)
    }

    async fn trim(&self, number: u32) -> Result<()> {
        let request = json!({ "seq": number + 1 });
        call(&self.client, &format!("STREAM.PURGE.{}", self.name()), Some(request)).await.map(drop)
    }

    async fn delete_event(&self, number: u32) -> Result<()> {
        let request = json!({ "seq": number + 1 });
        call(&self.client, &format!("STREAM.MSG.DELETE.{}", self.name()), Some(request)).await.map(drop)
    }
}
