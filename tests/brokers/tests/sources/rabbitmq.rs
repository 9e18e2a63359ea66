use std::time::{Duration, SystemTime};

use anyhow::Result;
use handstamp::source::Settle;
use handstamp::{RabbitMq, Source};
use handstamp_brokers::rabbitmq::{RabbitQueue, source};
use handstamp_brokers::{Queue, variable};
use lapin::BasicProperties;
use lapin::options::BasicPublishOptions;
use lapin::types::{AMQPValue, FieldTable};

use crate::calls::{
    WAIT, demand, eventually, from_latest, headers, numbered, numbers, opened, pem, refuses, settle, take,
};

#[tokio::test]
async fn properties_and_typed_headers_are_the_same_on_each_delivery() -> Result<()> {
    let queue = RabbitQueue::create("quorum").await?;
    let mut table = FieldTable::default();
    table.insert("account".into(), AMQPValue::LongLongInt(-7));
    table.insert("list".into(), AMQPValue::FieldArray(vec![true.into(), 1.into()].into()));
    table.insert("none".into(), AMQPValue::Void);
    table.insert("raw".into(), AMQPValue::ByteArray(vec![255].into()));
    let properties = BasicProperties::default()
        .with_headers(table)
        .with_message_id("m1".into())
        .with_timestamp(5)
        .with_content_type("a/b".into());
    queue
        .channel
        .basic_publish("".into(), queue.name().into(), BasicPublishOptions::default(), b"", properties)
        .await?
        .await?;
    let source = queue.source()?.key_header("account");
    for redelivered in [false, true] {
        source.open(&demand()).await?;
        let delivery = take(&source, 1).await?.remove(0);
        let message = &delivery.message;
        assert_eq!(delivery.redelivered, redelivered);
        assert_eq!(
            (message.id(), message.key(), message.timestamp()),
            (Some("m1"), Some(&b"-7"[..]), Some(5000))
        );
        let expected = r"account=-7 list=[true,1] none=null raw=\xff content-type=a/b amqp.routing_key=";
        assert_eq!(headers(message), format!("{expected}{}", queue.name()));
        source.close().await;
    }
    queue.delete().await
}

#[tokio::test]
async fn acks_spare_held_messages_and_tolerate_repeats() -> Result<()> {
    let queue = RabbitQueue::create("classic").await?;
    queue.publish(&numbered(0..8)).await?;
    let source = opened(&queue).await?;
    let held = take(&source, 7).await?;
    for range in [1..2, 4..6, 0..3, 0..3, 5..7] {
        assert_eq!(settle(&source, &held[range], Settle::Ack).await, "Done");
    }
    source.close().await;
    assert_eq!(numbers(&take(&opened(&queue).await?, 2).await?), [3, 7]);
    queue.delete().await
}

#[tokio::test]
async fn a_tag_from_a_closed_channel_settles_nothing() -> Result<()> {
    let queue = RabbitQueue::create("classic").await?;
    queue.publish(&numbered(0..2)).await?;
    let source = opened(&queue).await?;
    let stale = take(&source, 1).await?;
    settle(&source, &stale, Settle::Ack).await;
    source.close().await;
    source.open(&demand()).await?;
    assert_eq!(numbers(&take(&source, 1).await?), [1]);
    assert_eq!(settle(&source, &stale, Settle::Ack).await, "Expired");
    source.close().await;
    eventually(async || Ok(queue.backlog().await? == 1)).await?;
    queue.delete().await
}

#[tokio::test]
async fn a_standby_continues_in_order() -> Result<()> {
    let unlimited = [("x-single-active-consumer", true.into()), ("x-delivery-limit", (-1).into())];
    for (kind, arguments) in [("classic", 1), ("quorum", 1), ("quorum", 2)] {
        let queue = RabbitQueue::with_arguments(kind, &unlimited[..arguments]).await?;
        queue.publish(&numbered(0..300)).await?;
        let (active, standby) = (queue.source()?.prefetch(100), opened(&queue).await?);
        active.open(&demand()).await?;
        assert_eq!(queue.backlog().await?, 300);
        take(&active, 100).await?;
        assert!(standby.receive(1, WAIT).await?.is_empty());
        assert_eq!(queue.backlog().await?, 200);
        active.close().await;
        assert_eq!(numbers(&take(&standby, 300).await?), (0..300).collect::<Vec<_>>(), "{kind} {arguments}");
        queue.delete().await?;
    }
    Ok(())
}

#[tokio::test]
async fn done_until_waits_for_prefetched_and_held_messages() -> Result<()> {
    for kind in ["classic", "quorum"] {
        let queue = RabbitQueue::with_arguments(kind, &[]).await?;
        queue.publish(&numbered(0..2)).await?;
        let sent = Some(SystemTime::now());
        let (source, other) = (opened(&queue).await?, opened(&queue).await?);
        settle(&source, &take(&source, 1).await?, Settle::Ack).await;
        for _ in 0..3 {
            assert!(source.done_until().await? < sent);
        }
        let held = take(&source, 1).await?;
        for source in [&other, &source].repeat(3) {
            assert!(source.done_until().await? < sent);
            assert!(source.receive(1, WAIT).await?.is_empty());
        }
        settle(&source, &held, Settle::Ack).await;
        assert!(source.done_until().await? >= sent);
        // With two consumers, only the management API can tell.
        eventually(async || Ok(other.done_until().await?.is_some())).await?;
        queue.delete().await?;
    }
    Ok(())
}

#[tokio::test]
async fn settings_that_lose_or_reorder_are_reported() -> Result<()> {
    let risky = RabbitQueue::with_arguments(
        "quorum",
        &[("x-message-ttl", 60_000.into()), ("x-max-length", 9.into())],
    )
    .await?;
    let terms = risky.source()?.open(&demand()).await?;
    assert_eq!((terms.delivery_limit, terms.window), (Some(21), Some(Duration::from_mins(1))));
    for setting in ["delivery-limit", "message-ttl", "overflow", "x-single-active-consumer"] {
        assert!(terms.warnings.concat().contains(setting), "{terms:?}");
    }
    let safe = RabbitQueue::create("classic").await?;
    assert_eq!(safe.source()?.open(&demand()).await?.warnings.concat(), "");
    let url = variable("RABBITMQ_MANAGEMENT_URL")?.replace("//", "//guest:canary@");
    let warnings = safe.source()?.management(url).open(&demand()).await?.warnings.concat();
    assert!(warnings.contains("401") && !warnings.contains("canary"), "{warnings}");
    risky.delete().await?;
    safe.delete().await
}

#[tokio::test]
async fn misconfiguration_names_its_remedy() -> Result<()> {
    let url = variable("RABBITMQ_URL")?.replace(":guest", ":canary");
    refuses(RabbitMq::new(&url, "q"), &demand(), "password").await?;
    refuses(RabbitMq::new(&url, "q").ca_certificate(pem("ca.pem")?), &demand(), "amqps").await?;
    refuses(RabbitMq::new("canary", "q"), &demand(), "percent-encode").await?;
    refuses(source("missing")?, &demand(), "declare").await?;
    refuses(source(&"q".repeat(256))?, &demand(), "255").await?;
    refuses(source("q")?, &from_latest(), "purge").await?;
    let stream = RabbitQueue::with_arguments("stream", &[]).await?;
    refuses(stream.source()?, &demand(), "classic or quorum").await?;
    stream.delete().await
}

#[tokio::test]
async fn mutual_tls_verifies_both_sides() -> Result<()> {
    let queue = RabbitQueue::create("classic").await?;
    queue.publish(&numbered(0..1)).await?;
    let trusting =
        |ca| anyhow::Ok(RabbitMq::new(variable("RABBITMQ_TLS_URL")?, queue.name()).ca_certificate(pem(ca)?));
    let identified = |ca| anyhow::Ok(trusting(ca)?.client_certificate(pem("app.pem")?, pem("app.key")?));
    trusting("ca.pem")?.open(&demand()).await.unwrap_err();
    let error = identified("other-ca.pem")?.open(&demand()).await.unwrap_err();
    assert!(error.to_string().contains("certificate"), "{error}");
    let source = identified("ca.pem")?;
    source.open(&demand()).await?;
    assert_eq!(numbers(&take(&source, 1).await?), [0]);
    queue.delete().await
}

#[tokio::test]
async fn prefetch_follows_the_speed_of_the_handler() -> Result<()> {
    let queue = RabbitQueue::with_arguments("classic", &[("x-consumer-timeout", 10_000.into())]).await?;
    queue.publish(&numbered(0..250)).await?;
    let source = opened(&queue).await?;
    take(&source, 250).await?;
    tokio::time::sleep(Duration::from_secs(5)).await;
    source.close().await;
    source.open(&demand()).await?;
    for round in 1..=8 {
        let held = take(&source, 16).await?;
        assert_eq!(queue.backlog().await?, 250 - 16 * round);
        settle(&source, &held, Settle::Ack).await;
    }
    source.receive(1, WAIT).await.unwrap_err();
    source.close().await;
    source.open(&demand()).await?;
    take(&source, 250 - 16 * 8).await?;
    queue.delete().await
}
