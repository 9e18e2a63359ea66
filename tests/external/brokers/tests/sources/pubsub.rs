use std::time::{Duration, SystemTime};

use anyhow::Result;
use handstamp::source::Settle;
use handstamp::{Message, Source};
use handstamp_brokers::pubsub::{HOLD, PubSubQueue, source};
use handstamp_brokers::{Queue, variable};
use serde_json::json;

use crate::calls::{WAIT, demand, from_latest, headers, numbered, numbers, opened, refuses, settle, take};

#[tokio::test]
async fn the_ordering_key_is_the_key_and_the_ordering_unit() -> Result<()> {
    let queue = PubSubQueue::create().await?;
    queue
        .publish(&[Message::builder().key("k").header("b", "2").header("a", "1").payload([255]).build()])
        .await?;
    let delivery = take(&opened(&queue).await?, 1).await?.remove(0);
    let message = &delivery.message;
    assert_eq!([message.key(), delivery.order.as_deref()], [Some(&b"k"[..]); 2]);
    assert_eq!((message.payload(), &*headers(message)), (Some(&[255][..]), "a=1 b=2"));
    assert!(message.id().is_some() && message.timestamp().is_some());
    queue.delete().await
}

#[tokio::test]
async fn only_close_releases_and_it_flushes_acks() -> Result<()> {
    for exactly_once in [false, true] {
        let queue = PubSubQueue::with_settings(json!({ "enableExactlyOnceDelivery": exactly_once })).await?;
        queue.publish(&numbered(0..2)).await?;
        let source = opened(&queue).await?;
        let (held, dropped) = (take(&source, 1).await?, numbers(&take(&source, 1).await?));
        assert!(source.receive(1, 5 * WAIT).await?.is_empty());
        assert_eq!(settle(&source, &held, Settle::Ack).await, "Done");
        source.close().await;
        assert_eq!(queue.backlog().await?, 1);
        source.open(&demand()).await?;
        assert_eq!(numbers(&take(&source, 1).await?), dropped);
        assert_eq!(settle(&source, &held, Settle::Ack).await, "Expired");
        queue.delete().await?;
    }
    Ok(())
}

#[tokio::test]
async fn settings_that_lose_or_reorder_are_reported() -> Result<()> {
    let safe = PubSubQueue::create().await?;
    assert_eq!(safe.source()?.open(&demand()).await?.warnings.concat(), "");
    let policy = json!({ "deadLetterTopic": safe.topic, "maxDeliveryAttempts": 7 });
    let risky = PubSubQueue::with_settings(
        json!({ "deadLetterPolicy": policy, "messageRetentionDuration": "3600s" }),
    )
    .await?;
    let (source, window) = (risky.source()?, Duration::from_hours(1));
    let terms = source.open(&demand()).await?;
    assert_eq!((terms.delivery_limit, terms.window), (Some(7), Some(window)));
    assert!(terms.unordered.is_some());
    for setting in ["dead-letter", "expiration"] {
        assert!(terms.warnings.concat().contains(setting), "{terms:?}");
    }
    let (before, done) = (SystemTime::now(), source.done_until().await?.unwrap());
    assert!((before..=SystemTime::now()).contains(&(done + window)));
    risky.delete().await?;
    safe.delete().await
}

#[tokio::test]
async fn misconfiguration_names_its_remedy() -> Result<()> {
    let missing = "projects/test/subscriptions/missing";
    refuses(source(missing)?, &demand(), "create it").await?;
    refuses(source(missing)?, &from_latest(), "seek").await?;
    refuses(source("deposits")?, &demand(), "projects/PROJECT").await
}

/// The client takes its roots from the environment, so the test reruns itself in a process that trusts the test CA.
#[tokio::test]
async fn tls_uses_the_system_roots() -> Result<()> {
    let queue = PubSubQueue::create().await?;
    let source = queue.source()?.endpoint(variable("PUBSUB_TLS_URL")?);
    let ca = variable("BROKER_TLS_DIR")? + "/ca.pem";
    if variable("SSL_CERT_FILE").is_ok_and(|file| file == ca) {
        queue.publish(&numbered(0..1)).await?;
        source.open(&demand()).await?;
        assert_eq!(numbers(&take(&source, 1).await?), [0]);
    } else {
        let error = source.open(&demand()).await.unwrap_err();
        assert!(error.to_string().contains("certificate"), "{error}");
        let mut rerun = std::process::Command::new(std::env::current_exe()?);
        let output = rerun.arg("tls_uses_the_system_roots").env("SSL_CERT_FILE", ca).output()?;
        assert!(str::from_utf8(&output.stdout)?.contains("1 passed"), "{output:?}");
    }
    queue.delete().await
}

/// The conformance suite does not wait this long, because the source reports no hold.
#[tokio::test]
async fn held_and_buffered_messages_outlast_their_deadline() -> Result<()> {
    let queue = PubSubQueue::create().await?;
    queue.publish(&numbered(0..1)).await?;
    let source = opened(&queue).await?;
    take(&source, 1).await?;
    queue.publish(&numbered(1..2)).await?;
    tokio::time::sleep(2 * HOLD).await;
    assert_eq!(numbers(&source.receive(9, WAIT).await?), [1]);
    assert!(source.receive(9, WAIT).await?.is_empty());
    queue.delete().await
}
