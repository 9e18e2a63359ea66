//! Locks, the delivery limit and the group's settings.

use anyhow::Result;
use futures_util::future::try_join_all;
use handstamp::source::{Demand, Settle, Settled, SourceError};
use handstamp::{Message, ShareGroup, Source};
use handstamp_brokers::share_groups::{LOCK, ShareTopic};
use handstamp_brokers::{Queue, unique_name};
use tokio::time::sleep;

use crate::calls::{eventually, numbered, take};
use crate::{LIMIT, Received, WAIT, message, open, receive, topic_with};

async fn is_accepted(source: &ShareGroup, delivery: &Received, how: Settle) -> bool {
    matches!(source.settle(&[&delivery.receipt], how).await[..], [Settled::Done])
}

/// Spends all deliveries of the topic's only record, and returns its id.
async fn archive(topic: &ShareTopic) -> Result<Option<String>> {
    let mut id = None;
    for count in 1..=LIMIT {
        let source = open(topic, None).await?;
        let delivery = receive(&source).await?;
        assert_eq!(delivery.deliveries, Some(count));
        id = delivery.message.id().map(str::to_owned);
        source.close().await;
    }
    eventually(async || Ok(topic.backlog().await? == 0)).await?;
    Ok(id)
}

#[tokio::test]
async fn a_record_archived_by_a_restart_loop_reaches_the_next_worker() -> Result<()> {
    let topic = topic_with(&["archived"]).await?;
    let bookmark = open(&topic, None).await?.backlog().await?.bookmark;
    let id = archive(&topic).await?;
    // A worker that stops before it acknowledges leaves a bookmark that still covers the record.
    let source = open(&topic, bookmark).await?;
    receive(&source).await?;
    let bookmark = source.backlog().await?.bookmark;
    assert_eq!(source.done_until().await?, None);
    source.close().await;

    let source = open(&topic, bookmark).await?;
    let delivery = receive(&source).await?;
    assert_eq!((delivery.message.id(), delivery.redelivered), (id.as_deref(), true));
    assert!(is_accepted(&source, &delivery, Settle::Ack).await);
    let bookmark = source.backlog().await?.bookmark;
    assert!(source.done_until().await?.is_some());
    assert!(open(&topic, bookmark).await?.receive(1, LOCK).await?.is_empty());
    topic.delete().await
}

#[tokio::test]
async fn a_record_that_other_workers_archived_reaches_a_running_one() -> Result<()> {
    let topic = topic_with(&["archived"]).await?;
    let survivor = open(&topic, None).await?;
    let id = archive(&topic).await?;
    assert_eq!(survivor.backlog().await?.messages, Some(1));
    assert_eq!(receive(&survivor).await?.message.id(), id.as_deref());
    topic.delete().await
}

#[tokio::test]
async fn a_record_whose_locks_all_expire_is_reread() -> Result<()> {
    let topic = topic_with(&["expires"]).await?;
    let source = open(&topic, None).await?;
    for count in 1..=LIMIT {
        assert_eq!(receive(&source).await?.deliveries, Some(count));
    }
    eventually(async || Ok(topic.backlog().await? == 0)).await?;
    source.backlog().await?;
    assert_eq!(receive(&source).await?.message.payload(), Some(&b"expires"[..]));
    topic.delete().await
}

#[tokio::test]
async fn a_held_record_survives_a_rebalance_and_blocks_no_other() -> Result<()> {
    let topic = ShareTopic::create(2, LIMIT).await?;
    let keyed = |key: u8| Message::builder().key([key]).payload("value").build();
    topic.publish(&(0..8).map(keyed).collect::<Vec<_>>()).await?;
    let (holder, other) = (open(&topic, None).await?, open(&topic, None).await?);
    let mut held: Vec<Received> = Vec::new();
    while held.len() < 8 {
        held.push(receive(&holder).await?);
    }
    let receipts: Vec<_> = held.iter().map(|delivery| &delivery.receipt).collect();
    for how in [Settle::Extend(LOCK); 12].into_iter().chain([Settle::Ack]) {
        let results = holder.settle(&receipts, how).await;
        assert!(results.iter().all(|result| matches!(result, Settled::Done)), "{results:?}");
        assert!(other.receive(8, WAIT).await?.is_empty());
    }
    assert_eq!(topic.backlog().await?, 0);
    topic.delete().await
}

#[tokio::test]
async fn an_expired_lock_is_reported_and_the_record_returns() -> Result<()> {
    let topic = topic_with(&["late"]).await?;
    let source = open(&topic, None).await?;
    let late = receive(&source).await?;
    sleep(LOCK + WAIT).await;
    std::assert_matches!(source.settle(&[&late.receipt], Settle::Ack).await[..], [Settled::Expired]);
    let again = receive(&source).await?;
    assert_eq!((&again.identity, again.deliveries), (&late.identity, Some(2)));
    assert!(is_accepted(&source, &again, Settle::Ack).await);
    topic.delete().await
}

#[tokio::test]
async fn a_new_group_gets_safe_settings() -> Result<()> {
    let (topic, group) = (topic_with(&[]).await?, unique_name());
    let terms = topic.source()?.group(&group).open(&Demand::new("test")).await?;
    assert_eq!((terms.delivery_limit, terms.warnings), (Some(10), vec![]));
    assert_eq!(topic.setting(&group, "share.auto.offset.reset").await?, "earliest");
    assert_eq!(topic.setting(&group, "share.isolation.level").await?, "read_committed");
    topic.delete().await
}

#[tokio::test]
async fn unsafe_settings_of_the_operator_are_refused_and_kept() -> Result<()> {
    let topic = topic_with(&[]).await?;
    topic.configure("share.isolation.level", "read_uncommitted").await?;
    let error = topic.source()?.open(&Demand::new("test")).await;
    assert!(
        matches!(&error, Err(SourceError::Misconfigured(text)) if text.contains("=read_committed")),
        "{error:?}"
    );
    topic.configure("share.auto.offset.reset", "latest").await?;
    let error = topic.source()?.open(&Demand::new("test")).await;
    assert!(
        matches!(&error, Err(SourceError::Misconfigured(text)) if text.contains("=earliest")),
        "{error:?}"
    );
    topic.delete().await
}

#[tokio::test]
async fn latest_skips_the_backlog_even_after_the_group_is_lost() -> Result<()> {
    let topic = topic_with(&["skipped"]).await?;
    let (source, mut demand) = (topic.source()?, Demand::new("test"));
    demand.starts_at_latest = true;
    source.open(&demand).await?;
    (demand.starts_at_latest, demand.bookmark) = (false, source.backlog().await?.bookmark);
    topic.publish(&[message("new")]).await?;
    let replacement = topic.source()?.group(unique_name());
    replacement.open(&demand).await?;
    for source in [source, replacement] {
        assert_eq!(receive(&source).await?.message.payload(), Some(&b"new"[..]));
    }
    topic.delete().await
}

#[tokio::test]
async fn workers_that_start_together_create_one_group() -> Result<()> {
    let (topic, group) = (ShareTopic::create(4, LIMIT).await?, unique_name());
    topic.publish(&numbered(0..20)).await?;
    let start = async |_| {
        let source = topic.source()?.group(&group);
        source.open(&Demand::new("test")).await?;
        anyhow::Ok(source)
    };
    take(&try_join_all((0..6).map(start)).await?[0], 20).await?;
    topic.delete().await
}
