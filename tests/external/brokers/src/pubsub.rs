//! Subscriptions on Google's Pub/Sub fake.

use std::time::Duration;

use anyhow::Result;
use base64::prelude::{BASE64_STANDARD, Engine};
use handstamp::source::async_trait;
use handstamp::{Message, PubSub};
use reqwest::Method;
use serde_json::{Value, json};

use crate::{Queue, http, unique_name, variable};

/// The shortest deadline that Pub/Sub allows.
pub const HOLD: Duration = Duration::from_secs(10);

pub struct PubSubQueue {
    pub topic: String,
    name: String,
    settings: Value,
}

pub fn source(name: &str) -> Result<PubSub> {
    Ok(PubSub::new(name).emulator(&variable("PUBSUB_EMULATOR_HOST")?).hold(HOLD))
}

impl PubSubQueue {
    /// Creates a topic with an ordered subscription that never expires.
    pub async fn create() -> Result<Self> {
        Self::with_settings(json!({ "enableMessageOrdering": true, "expirationPolicy": {} })).await
    }

    pub async fn with_settings(mut settings: Value) -> Result<Self> {
        let topic = format!("projects/test/topics/{}", unique_name());
        request(Method::PUT, &format!("v1/{topic}"), &json!({})).await?;
        settings["topic"] = json!(topic);
        settings["ackDeadlineSeconds"] = json!(HOLD.as_secs());
        let queue = Self { name: topic.replace("/topics/", "/subscriptions/"), topic, settings };
        queue.declare().await?;
        Ok(queue)
    }

    /// Seeks to the future, which acknowledges every message.
    pub async fn purge(&self) -> Result<()> {
        request(Method::POST, &format!("v1/{}:seek", self.name), &json!({ "time": "2200-01-01T00:00:00Z" }))
            .await
            .map(drop)
    }

    /// Replaces the subscription, because its filter cannot be edited.
    pub async fn recreate_with_filter(&self, filter: &str) -> Result<()> {
        let mut settings = self.settings.clone();
        settings["filter"] = json!(filter);
        self.delete().await?;
        request(Method::PUT, &format!("v1/{}", self.name), &settings).await.map(drop)
    }

    pub async fn declare(&self) -> Result<()> {
        request(Method::PUT, &format!("v1/{}", self.name), &self.settings).await.map(drop)
    }
}

#[async_trait]
impl Queue for PubSubQueue {
    type Source = PubSub;

    fn name(&self) -> &str {
        &self.name
    }

    fn source(&self) -> Result<PubSub> {
        source(&self.name)
    }

    async fn publish(&self, messages: &[Message]) -> Result<()> {
        for chunk in messages.chunks(1000) {
            let messages: Value = chunk.iter().map(encode).collect();
            request(Method::POST, &format!("v1/{}:publish", self.topic), &json!({ "messages": messages }))
                .await?;
        }
        Ok(())
    }

    async fn backlog(&self) -> Result<u64> {
        Ok(request(Method::GET, &format!("unacknowledged/{}", self.topic), &json!({})).await?.parse()?)
    }

    async fn delete(&self) -> Result<()> {
        request(Method::DELETE, &format!("v1/{}", self.name), &json!({})).await.map(drop)
    }
}

fn encode(message: &Message) -> Value {
    let text = |bytes: Option<&[u8]>| String::from_utf8_lossy(bytes.unwrap_or_default()).into_owned();
    let attributes: Value =
        message.headers().iter().map(|(name, value)| (text(Some(name)), text(value))).collect();
    json!({
        "data": BASE64_STANDARD.encode(message.payload().unwrap_or_default()),
        "orderingKey": text(message.key()),
        "attributes": attributes,
    })
}

async fn request(method: Method, path: &str, body: &Value) -> Result<String> {
    let url = format!("http://{}/{path}", variable("PUBSUB_EMULATOR_HOST")?);
    http(|client| client.request(method, url).body(body.to_string())).await
}
