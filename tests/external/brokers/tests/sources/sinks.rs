mod fidelity;
mod throttling;

use std::time::Duration;

use anyhow::{Result, anyhow};
use handstamp::source::Settle;
use handstamp::{RabbitMqSink, Record, SqsSink};
use handstamp_brokers::rabbitmq::RabbitQueue;
use handstamp_brokers::sqs::Emulator::{ElasticMq, Moto};
use handstamp_brokers::sqs::SqsQueue;
use handstamp_brokers::{Queue, unique_name, variable};
use handstamp_core::sink::{Sent, Sink};
use lapin::options::BasicGetOptions;

use crate::calls::{headers, numbers, opened, pem, settle, take};

/// Returns one word per record: `sent`, `pending`, `unknown`, or the scope of its refusal.
pub async fn send(sink: &mut impl Sink, records: impl IntoIterator<Item = Record>) -> Result<String> {
    let events =
        records.into_iter().map(|record| record.into_event(unique_name)).collect::<Result<Vec<_>, _>>()?;
    let results =
        sink.send(&Vec::from_iter(&events), Duration::from_mins(1)).await.map_err(|error| anyhow!(error))?;
    println!("{results:?}");
    let words = results.iter().map(|sent| match sent {
        Sent::Acknowledged => "sent".to_owned(),
        Sent::Pending => "pending".to_owned(),
        Sent::Unknown(_) => "unknown".to_owned(),
        Sent::Refused { refused, .. } => format!("{refused:?}"),
    });
    Ok(words.collect::<Vec<_>>().join(" "))
}

#[tokio::test]
async fn rabbitmq_publishes_persistent_messages_in_order_over_tls() -> Result<()> {
    let queue = RabbitQueue::with_arguments("quorum", &[]).await?;
    let mut sink = RabbitMqSink::new(variable("RABBITMQ_TLS_URL")?)
        .ca_certificate(pem("ca.pem")?)
        .client_certificate(pem("app.pem")?, pem("app.key")?);
    let records = ["0", "1", "2"]
        .map(|id| Record::to(queue.name()).key("a").event_id(id).header("h", [255]).payload(id));
    assert_eq!(send(&mut sink, records).await?, "sent sent sent");
    let first = queue.channel.basic_get(queue.name().into(), BasicGetOptions { no_ack: true }).await;
    let received = take(&opened(&queue).await?, 2).await?;
    assert_eq!(*first?.unwrap().properties.delivery_mode(), Some(2));
    assert_eq!((numbers(&received), received[0].message.id()), (vec![1, 2], Some("1")));
    assert!(headers(&received[0].message).starts_with(r"event_id=1 h=\xff key=a"));
    queue.delete().await
}

#[tokio::test]
async fn rabbitmq_attributes_each_return_to_its_event() -> Result<()> {
    let queue = RabbitQueue::create("classic").await?;
    let records = [queue.name(), "missing"].repeat(500).into_iter().map(Record::to);
    assert_eq!(
        send(&mut RabbitMqSink::new(variable("RABBITMQ_URL")?), records).await?,
        ["sent Topic"; 500].join(" ")
    );
    assert_eq!(queue.backlog().await?, 500);
    queue.delete().await
}

#[tokio::test]
async fn rabbitmq_refusals_block_only_their_key() -> Result<()> {
    let reject = lapin::types::AMQPValue::LongString("reject-publish".into());
    let queue =
        RabbitQueue::with_arguments("classic", &[("x-max-length-bytes", 9.into()), ("x-overflow", reject)])
            .await?;
    let (url, to) = (variable("RABBITMQ_URL")?, |key| Record::to(queue.name()).key(key));
    let mut sink = RabbitMqSink::new(&url);
    for (bad, scope) in [
        (to("a").payload(vec![0; 17 << 20]), "Record"),
        (to("a").header("CC", "must be an array"), "Record"),
        (to("a").header("h", vec![0; 200_000]), "Record"),
        (to("a").header("h".repeat(256), ""), "Record"),
        (to("a").header("key", "b"), "Record"),
        (to("a").payload("overflows the queue"), "Topic"),
    ] {
        assert_eq!(
            send(&mut sink, [to("b"), bad, to("a"), to("c")]).await?,
            format!("sent {scope} pending sent")
        );
    }
    assert_eq!(send(&mut sink.exchange("missing"), [to("a"), to("b")]).await?, "Topic Topic");
    assert_eq!(send(&mut RabbitMqSink::new(url.replace(":guest", ":wrong")), [to("a")]).await?, "unknown");
    queue.delete().await
}

#[tokio::test]
async fn sqs_splits_batches_by_count_and_size() -> Result<()> {
    for emulator in [ElasticMq, Moto] {
        let queue = SqsQueue::standard(emulator).await?;
        let records = (0..35).map(|number| {
            Record::to(queue.name()).key("a").payload("x".repeat(if number < 8 { 200_000 } else { 1 }))
        });
        assert_eq!(
            send(&mut SqsSink::new().client(emulator.client()?), records).await?,
            ["sent"; 35].join(" ")
        );
        assert_eq!(queue.backlog().await?, 35);
        queue.delete().await?;
    }
    Ok(())
}

#[tokio::test]
async fn sqs_fifo_keeps_order_and_drops_only_identical_events() -> Result<()> {
    for emulator in [ElasticMq, Moto] {
        let queue = SqsQueue::fifo(emulator).await?;
        let records = ["0", "1", "1", "2"]
            .map(|payload| Record::to(&queue.url).key([255]).event_id("e 1").payload(payload));
        assert_eq!(
            send(&mut SqsSink::new().client(emulator.client()?), records).await?,
            ["sent"; 4].join(" ")
        );
        let source = opened(&queue).await?;
        let received = take(&source, 3).await?;
        assert_eq!(
            (numbers(&received), &*headers(&received[0].message)),
            (vec![0, 1, 2], r"event_id=e 1 key=\xff")
        );
        settle(&source, &received, Settle::Ack).await;
        assert_eq!(queue.backlog().await?, 0);
        queue.delete().await?;
    }
    Ok(())
}

#[tokio::test]
async fn sqs_refusals_block_only_their_key() -> Result<()> {
    for emulator in [ElasticMq, Moto] {
        let queue = SqsQueue::fifo(emulator).await?;
        let (mut sink, to) =
            (SqsSink::new().client(emulator.client()?), |key| Record::to(queue.name()).key(key).payload("1"));
        let mut invalid = vec![
            to("a").payload(""),
            to("a").payload([0]),
            to("a").payload("x".repeat(1_100_000)),
            (0..9).fold(to("a"), |record, number| record.header(format!("h{number}"), "1")),
        ];
        invalid.extend(matches!(emulator, Moto).then(|| to("a").header("no spaces", "1")));
        for bad in invalid {
            assert_eq!(send(&mut sink, [to("b"), bad, to("a"), to("c")]).await?, "sent Record pending sent");
        }
        assert_eq!(send(&mut sink, [Record::to("missing").payload("1"), to("a")]).await?, "Topic sent");
        queue.delete().await?;
    }
    Ok(())
}
