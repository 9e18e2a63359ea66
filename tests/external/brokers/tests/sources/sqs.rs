use std::time::{Duration, SystemTime};

use anyhow::Result;
use handstamp::source::Settle;
use handstamp::{Message, Source};
use handstamp_brokers::Queue;
use handstamp_brokers::sqs::Emulator::{ElasticMq, Moto};
use handstamp_brokers::sqs::{SqsQueue, source};

use crate::calls::{WAIT, demand, from_latest, headers, numbered, numbers, opened, refuses, settle, take};

const LONG: Duration = Duration::from_mins(5);

#[tokio::test]
async fn receives_and_acks_span_several_requests() -> Result<()> {
    for emulator in [ElasticMq, Moto] {
        let queue = SqsQueue::standard(emulator).await?;
        queue.publish(&numbered(0..60)).await?;
        let source = source(emulator, &queue.url)?.hold(LONG);
        assert!(source.open(&demand()).await?.unordered.unwrap().contains("FIFO"));
        let received = source.receive(45, WAIT).await?;
        assert_eq!(received.len(), 45);
        assert_eq!(settle(&source, &received, Settle::Ack).await, "Done");
        assert_eq!(queue.backlog().await?, 15, "{emulator:?}");
        queue.delete().await?;
    }
    Ok(())
}

#[tokio::test]
async fn an_old_receipt_fails_alone_in_its_batch() -> Result<()> {
    let queue = SqsQueue::standard(ElasticMq).await?;
    queue.publish(&numbered(0..3)).await?;
    let source = queue.source()?.hold(LONG);
    source.open(&demand()).await?;
    let held = take(&source, 3).await?;
    settle(&source, &held[1..2], Settle::Release).await;
    let again = take(&source, 1).await?.remove(0);
    assert!(again.redelivered && !held[1].redelivered && again.identity == held[1].identity);
    assert_eq!(settle(&source, &held, Settle::Ack).await, "Done Expired Done");
    queue.delete().await
}

#[tokio::test]
async fn a_fifo_group_is_the_key_and_the_ordering_unit() -> Result<()> {
    for emulator in [ElasticMq, Moto] {
        let queue = SqsQueue::fifo(emulator).await?;
        queue
            .publish(&["0", "1"].map(|payload| Message::builder().key("a").payload(payload).build()))
            .await?;
        let received = take(&opened(&queue).await?, 2).await?;
        assert_eq!(numbers(&received), [0, 1]);
        assert_eq!([received[0].message.key(), received[0].order.as_deref()], [Some(&b"a"[..]); 2]);
        assert!(received[0].message.timestamp().is_some());
        queue.delete().await?;
    }
    Ok(())
}

#[tokio::test]
async fn sns_envelopes_are_unwrapped_or_kept_whole() -> Result<()> {
    let queue = SqsQueue::behind_sns().await?;
    queue.publish(&[Message::builder().key("a").header("raw", [255]).payload("7").build()]).await?;
    let source = opened(&queue).await?;
    let received = take(&source, 1).await?;
    assert_eq!((numbers(&received), &*headers(&received[0].message)), (vec![7], r"key=a raw=\xff"));
    assert_ne!(received[0].message.id(), received[0].identity.as_deref());
    settle(&source, &received, Settle::Ack).await;
    for body in ["{", r#"{"Type": "SubscriptionConfirmation", "MessageId": "1", "Message": "7"}"#] {
        queue.client.send_message().queue_url(&queue.url).message_body(body).send().await?;
        let broken = take(&source, 1).await?;
        assert!(broken[0].malformed.is_some());
        assert_eq!(broken[0].message.payload(), Some(body.as_bytes()));
        settle(&source, &broken, Settle::Ack).await;
    }
    queue.delete().await
}

#[tokio::test]
async fn the_window_includes_the_dead_letter_queue() -> Result<()> {
    let (queue, dead) = (SqsQueue::standard(Moto).await?, SqsQueue::standard(Moto).await?);
    queue.redrive_to(&dead, 7).await?;
    let (source, window) = (queue.source()?, Duration::from_hours(4 * 24));
    let terms = source.open(&demand()).await?;
    assert_eq!((terms.delivery_limit, terms.window), (Some(7), Some(window)));
    for _ in 0..2 {
        let (before, done) = (SystemTime::now(), source.done_until().await?.unwrap());
        assert!((before..=SystemTime::now()).contains(&(done + 2 * window)));
    }
    dead.delete().await?;
    let terms = source.open(&demand()).await?;
    assert!(terms.window.is_none() && terms.warnings.concat().contains("dead-letter queue"));
    queue.delete().await
}

#[tokio::test]
async fn zero_counts_are_trusted_only_after_their_lag() -> Result<()> {
    let queue = SqsQueue::standard(ElasticMq).await?;
    queue.publish(&numbered(0..1)).await?;
    let (source, sent) = (queue.source()?.hold(LONG), Some(SystemTime::now()));
    source.open(&demand()).await?;
    let held = take(&source, 1).await?;
    let is_done_later = async || {
        tokio::time::pause();
        tokio::time::advance(LONG).await;
        tokio::time::resume();
        anyhow::Ok(source.done_until().await? >= sent)
    };
    assert_eq!([is_done_later().await?, is_done_later().await?], [false, false]);
    settle(&source, &held, Settle::Ack).await;
    assert_eq!([is_done_later().await?, is_done_later().await?], [false, true]);
    queue.delete().await
}

#[tokio::test]
async fn misconfiguration_names_its_remedy() -> Result<()> {
    for emulator in [ElasticMq, Moto] {
        refuses(source(emulator, "missing")?, &demand(), "create it").await?;
    }
    refuses(source(Moto, "q")?, &from_latest(), "purge").await
}

#[tokio::test]
async fn closing_returns_what_an_abandoned_poll_received() -> Result<()> {
    let queue = SqsQueue::standard(ElasticMq).await?;
    let source = queue.source()?.hold(LONG);
    source.open(&demand()).await?;
    tokio::time::timeout(WAIT, source.receive(1, LONG)).await.unwrap_err();
    queue.publish(&numbered(0..1)).await?;
    source.close().await;
    assert_eq!(source.backlog().await?.messages, Some(1));
    assert!(take(&source, 1).await?[0].deliveries.is_some());
    queue.delete().await
}
