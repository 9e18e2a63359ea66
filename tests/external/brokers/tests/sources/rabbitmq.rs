use std::time::{Duration, SystemTime};

use anyhow::Result;
use handstamp::source::Settle;
use handstamp::{Message, RabbitMq, Source};
use handstamp_brokers::rabbitmq::{RabbitQueue, source};
use handstamp_brokers::{Queue, http, variable};
use lapin::BasicProperties;
use lapin::options::BasicPublishOptions;
use lapin::types::{AMQPValue, FieldTable};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};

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
async fn of_workers_that_start_together_one_reads_until_it_closes() -> Result<()> {
    for kind in ["classic", "quorum"] {
        let queue = RabbitQueue::with_arguments(kind, &[]).await?;
        queue.publish(&numbered(0..2)).await?;
        let sources = [opened(&queue).await?, opened(&queue).await?];
        let (one, other) =
            tokio::try_join!(sources[0].receive(1, 4 * WAIT), sources[1].receive(1, 4 * WAIT))?;
        assert_eq!(one.len() + other.len(), 1);
        let (reader, standby) = (&sources[other.len()], &sources[one.len()]);
        // The reader has no consumer while it changes its prefetch count.
        for count in [1, 50, 2, 100] {
            reader.set_prefetch(count).await;
            assert!(standby.receive(1, WAIT).await?.is_empty());
        }
        assert_eq!(queue.declare().await?.consumer_count(), 1);
        reader.close().await;
        assert_eq!(take(standby, 2).await?.len(), 2);
        standby.close().await;
        queue.delete().await?;
    }
    Ok(())
}

#[tokio::test]
async fn a_lock_whose_holder_never_reads_is_ignored() -> Result<()> {
    let queue = RabbitQueue::with_arguments("quorum", &[]).await?;
    queue.publish(&numbered(0..1)).await?;
    let exclusive = lapin::options::QueueDeclareOptions { exclusive: true, ..Default::default() };
    let lock = format!("{}.handstamp-reader", queue.name);
    queue.channel.queue_declare(lock.into(), exclusive, FieldTable::default()).await?;
    let source = opened(&queue).await?;
    assert!(source.receive(1, 4 * WAIT).await?.is_empty());
    assert_eq!(source.receive(1, Duration::from_mins(2)).await?.len(), 1);
    source.close().await;
    queue.delete().await
}

#[tokio::test]
async fn settings_that_lose_messages_are_reported() -> Result<()> {
    let risky = RabbitQueue::with_arguments(
        "quorum",
        &[("x-message-ttl", 60_000.into()), ("x-max-length", 9.into())],
    )
    .await?;
    let terms = risky.source()?.open(&demand()).await?;
    assert_eq!((terms.delivery_limit, terms.window), (Some(21), Some(Duration::from_mins(1))));
    for setting in ["delivery-limit", "message-ttl", "overflow"] {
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
async fn the_prefetch_changes_without_a_return_or_a_reordering() -> Result<()> {
    for kind in ["classic", "quorum"] {
        let queue = RabbitQueue::create(kind).await?;
        queue.publish(&numbered(0..300)).await?;
        let (source, mut demand, mut taken) = (queue.source()?, demand(), 0);
        demand.prefetch = 16;
        source.open(&demand).await?;
        for (count, next) in [(16, 100), (100, 4), (4, 4), (4, 4)] {
            let held = take(&source, count as usize).await?;
            assert_eq!(numbers(&held), (taken..taken + count).collect::<Vec<_>>());
            assert!(held.iter().all(|delivery| !delivery.redelivered));
            taken += count;
            source.set_prefetch(next).await;
            assert!(source.receive(1, WAIT).await?.is_empty());
            assert_eq!(source.backlog().await?.messages, Some((300 - taken).into()));
            settle(&source, &held, Settle::Ack).await;
        }
        queue.delete().await?;
    }
    Ok(())
}

#[tokio::test]
async fn a_new_connection_waits_for_the_messages_of_a_lost_one() -> Result<()> {
    let queue = RabbitQueue::with_arguments("quorum", &[]).await?;
    queue.publish(&numbered(0..20)).await?;
    let (lost, new) = (queue.source()?.prefetch(10), opened(&queue).await?);
    lost.open(&demand()).await?;
    assert_eq!(take(&lost, 10).await?[0].deliveries, Some(1));
    assert!(new.receive(1, 5 * WAIT).await?.is_empty());
    lost.close().await;
    let received = take(&new, 20).await?;
    assert_eq!((numbers(&received), received[0].deliveries), ((0..20).collect(), Some(2)));
    queue.delete().await
}

#[tokio::test]
async fn the_lower_of_argument_and_policy_applies() -> Result<()> {
    let arguments = [("x-delivery-limit", (-1).into()), ("x-message-ttl", 90_000.into())];
    let queue = RabbitQueue::with_arguments("quorum", &arguments).await?;
    let url = format!("{}/api/policies/%2f/{}", variable("RABBITMQ_MANAGEMENT_URL")?, queue.name());
    let definition = serde_json::json!({ "delivery-limit": 2, "message-ttl": 60_000 });
    let policy = serde_json::json!({ "pattern": queue.name(), "definition": definition });
    http(|client| client.put(url).basic_auth("guest", Some("guest")).body(policy.to_string())).await?;
    eventually(async || {
        let terms = queue.source()?.open(&demand()).await?;
        Ok((terms.delivery_limit, terms.window) == (Some(3), Some(Duration::from_mins(1))))
    })
    .await?;
    let unchecked = RabbitMq::new(variable("RABBITMQ_URL")?, queue.name());
    assert_eq!(unchecked.open(&demand()).await?.delivery_limit, Some(21));
    queue.delete().await
}

/// Returns the URL of a proxy that replaces `@@@@` with bytes that are not UTF-8, which lapin cannot send.
async fn corrupting_proxy() -> Result<String> {
    let (listener, url) = (TcpListener::bind("127.0.0.1:0").await?, variable("RABBITMQ_URL")?);
    let server = url.split(['@', '/']).nth(3).expect("a host").to_owned();
    let proxied = url.replace(&server, &listener.local_addr()?.to_string());
    tokio::spawn(async move {
        let (mut asked, mut client) = listener.accept().await?.0.into_split();
        let (mut answered, mut server) = TcpStream::connect(server).await?.into_split();
        tokio::spawn(async move { tokio::io::copy(&mut answered, &mut client).await });
        let mut buffer = vec![0; 1 << 20];
        while let length @ 1.. = asked.read(&mut buffer).await? {
            while let Some(at) = buffer[..length].windows(4).position(|bytes| bytes == b"@@@@") {
                buffer[at..at + 4].fill(0xff);
            }
            server.write_all(&buffer[..length]).await?;
        }
        anyhow::Ok(())
    });
    Ok(proxied)
}

#[tokio::test]
async fn properties_and_names_that_are_not_text_arrive_as_bytes() -> Result<()> {
    for kind in ["classic", "quorum"] {
        let queue = RabbitQueue::create_at(&corrupting_proxy().await?, kind, &[]).await?;
        let (mut table, mut nested) = (FieldTable::default(), FieldTable::default());
        nested.insert("@@@@".into(), AMQPValue::Void);
        table.insert("event_id".into(), AMQPValue::LongString("e1".into()));
        table.insert("@@@@".into(), AMQPValue::LongString("v".into()));
        table.insert("nested".into(), AMQPValue::FieldTable(nested));
        let properties = BasicProperties::default()
            .with_headers(table)
            .with_correlation_id("@@@@".into())
            .with_message_id("@@@@".into())
            .with_app_id("@@@@".into());
        let options = BasicPublishOptions::default();
        queue.channel.basic_publish("".into(), queue.name().into(), options, b"0", properties).await?.await?;
        queue.publish(&numbered(1..3)).await?;
        let received = take(&opened(&queue).await?, 3).await?;
        assert_eq!((numbers(&received), received[0].message.id()), (vec![0, 1, 2], Some("ffffffff")));
        let headers = headers(&received[0].message);
        for header in
            ["event_id=e1", r"amqp.correlation_id=\xff\xff\xff\xff", r"\xff\xff\xff\xff=v", "nested=F"]
        {
            assert!(headers.contains(header), "{headers}");
        }
        queue.delete().await?;
    }
    Ok(())
}

#[tokio::test]
async fn headers_may_exceed_the_frame_size() -> Result<()> {
    let queue = RabbitQueue::create("quorum").await?;
    let large = "x".repeat(20_000);
    queue
        .publish(&[Message::builder().header("large", &large).header("small", "1").payload("0").build()])
        .await?;
    let source = RabbitMq::new(variable("RABBITMQ_URL")? + "?frame_max=8192", queue.name());
    source.open(&demand()).await?;
    let headers = headers(&take(&source, 1).await?[0].message);
    assert!(headers.starts_with("small=1 ") && headers.ends_with(&format!("large={large}")));
    queue.delete().await
}

#[tokio::test]
async fn the_client_buffers_a_bounded_number_of_bytes() -> Result<()> {
    let queue = RabbitQueue::create("classic").await?;
    queue.publish(&vec![Message::builder().payload(vec![0; 500_000]).build(); 60]).await?;
    let (source, mut demand) =
        (RabbitMq::new(variable("RABBITMQ_URL")? + "?heartbeat=2", queue.name()), demand());
    demand.max_bytes = 2_000_000;
    source.open(&demand).await?;
    take(&source, 1).await?;
    // The answer waits behind the messages that the client has left in the socket, as do the heartbeats.
    assert!(tokio::time::timeout(35 * WAIT, source.backlog()).await.is_err());
    assert_eq!(settle(&source, &take(&source, 59).await?, Settle::Ack).await, "Done");
    queue.delete().await
}
