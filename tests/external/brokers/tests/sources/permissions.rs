//! An operator revokes one permission, and grants it again.

use anyhow::Result;
use handstamp::source::Settle;
use handstamp::{RabbitMq, Source};
use handstamp_brokers::nats::NatsQueue;
use handstamp_brokers::rabbitmq::RabbitQueue;
use handstamp_brokers::{Queue, http, variable};
use serde_json::{Value, json};

use crate::calls::{WAIT, demand, eventually, numbered, numbers, opened, settle, take};
use crate::nats_node::Node;

async fn put(path: &str, body: Value) -> Result<()> {
    let url = format!("{}/api/{path}", variable("RABBITMQ_MANAGEMENT_URL")?);
    http(|client| client.put(url).basic_auth("guest", Some("guest")).body(body.to_string())).await.map(drop)
}

#[tokio::test]
async fn rabbitmq_keeps_its_messages_while_reading_is_forbidden() -> Result<()> {
    let queue = RabbitQueue::create("classic").await?;
    let (name, path) = (queue.name(), format!("permissions/%2f/{}", queue.name()));
    let reading = |pattern: &str| json!({ "configure": ".*", "write": ".*", "read": pattern });
    put(&format!("users/{name}"), json!({ "password": "guest", "tags": "" })).await?;
    put(&path, reading(".*")).await?;
    queue.publish(&numbered(0..1)).await?;
    let source = RabbitMq::new(variable("RABBITMQ_URL")?.replace("//guest", &format!("//{name}")), name);
    source.open(&demand()).await?;
    let _held = take(&source, 1).await?;
    put(&path, reading("^$")).await?;
    // RabbitMQ checks the permission when a consumer subscribes.
    source.close().await;
    if source.open(&demand()).await.is_ok() {
        eventually(async || Ok(source.receive(1, WAIT).await.is_err())).await?;
        source.close().await;
    }
    put(&path, reading(".*")).await?;
    source.open(&demand()).await?;
    assert_eq!(numbers(&take(&source, 1).await?), [0]);
    queue.delete().await
}

#[tokio::test(flavor = "multi_thread")]
async fn nats_redelivers_what_it_forbade_to_acknowledge() -> Result<()> {
    let denying = |subject: &str| {
        let user =
            json!({ "user": "app", "password": "app", "permissions": { "publish": { "deny": subject } } });
        format!("no_auth_user: app\nauthorization {{ users: [{user:#}] }}")
    };
    let mut node = Node::start("NATS_SETTINGS", &denying("nothing"))?;
    let queue = NatsQueue::create_at(&node.url(), json!({}), Some(json!({}))).await?;
    queue.publish(&numbered(0..1)).await?;
    for (subject, outcome) in [("$JS.ACK.>", "Failed"), ("nothing", "Done")] {
        node.restart_with(&denying(subject))?;
        let source = opened(&queue).await?;
        let settled = settle(&source, &take(&source, 1).await?, Settle::Ack).await;
        assert!(settled.starts_with(outcome), "{settled}");
        source.close().await;
    }
    Ok(())
}
