//! An operator changes a stream or its durable consumer.

use anyhow::Result;
use handstamp::Source;
use handstamp::source::{Demand, Settle, SourceError};
use handstamp_brokers::Queue;
use handstamp_brokers::nats::{DURABLE, HOLD, NatsQueue, call};
use serde_json::{Value, json};

use crate::calls::{demand, eventually, numbered, numbers, opened, refuses, settle, take};

/// Creates or edits the durable consumer.
async fn configure(queue: &NatsQueue, mut config: Value) -> Result<()> {
    config["durable_name"] = json!(DURABLE);
    config["ack_policy"] = json!("explicit");
    let request = json!({ "stream_name": queue.name(), "config": config });
    queue.call_consumer("CREATE", Some(request)).await.map(drop)
}

/// Processes message 1 on the subject `eu`, and returns the demand of a later worker.
async fn process(queue: &NatsQueue) -> Result<Demand> {
    queue.publish_to("eu", &numbered(1..2)).await?;
    let (source, mut resumed) = (opened(queue).await?, demand());
    settle(&source, &take(&source, 1).await?, Settle::Ack).await;
    (resumed.bookmark, resumed.group) = (source.backlog().await?.bookmark, Some(DURABLE.into()));
    // Creating a pinned consumer would need NATS 2.14.
    resumed.ordered = false;
    source.close().await;
    Ok(resumed)
}

/// Returns a stream whose consumer reads `eu`, and has passed message 0 on `us`.
async fn filtered() -> Result<(NatsQueue, Demand)> {
    let queue = NatsQueue::with_settings(json!({}), None).await?;
    configure(&queue, json!({ "filter_subject": queue.subject("eu"), "max_ack_pending": 7 })).await?;
    queue.publish_to("us", &numbered(0..1)).await?;
    let resumed = process(&queue).await?;
    Ok((queue, resumed))
}

#[tokio::test]
async fn a_bookmark_vouches_only_for_its_filter() -> Result<()> {
    let (queue, mut resumed) = filtered().await?;
    let source = queue.source()?.durable("us").subject(queue.subject("us"));
    source.open(&resumed).await?;
    assert_eq!(numbers(&take(&source, 1).await?), [0]);
    refuses(queue.source()?.durable("all"), &resumed, "name its subjects").await?;
    resumed.prunes = true;
    refuses(queue.source()?.durable("all").subject(queue.subject("*")), &resumed, "other subjects").await?;
    queue.delete().await
}

#[tokio::test]
async fn a_deleted_consumer_returns_with_its_settings() -> Result<()> {
    let (queue, resumed) = filtered().await?;
    queue.call_consumer("DELETE", None).await?;
    queue.publish_to("us", &numbered(2..3)).await?;
    queue.publish_to("eu", &numbered(3..4)).await?;
    let source = queue.source()?;
    source.open(&resumed).await?;
    assert_eq!(numbers(&take(&source, 1).await?), [3]);
    assert_eq!(queue.call_consumer("INFO", None).await?["config"]["max_ack_pending"], 7);
    queue.delete().await
}

#[tokio::test]
async fn a_widened_filter_is_reported() -> Result<()> {
    let (queue, resumed) = filtered().await?;
    configure(&queue, json!({ "filter_subject": queue.subject("*") })).await?;
    assert!(queue.source()?.open(&resumed).await?.warnings.concat().contains("gained subjects"));
    queue.delete().await
}

#[tokio::test]
async fn a_recreated_consumer_resumes_rereads_or_halts() -> Result<()> {
    let queue = NatsQueue::unordered().await?;
    let mut resumed = process(&queue).await?;
    queue.publish(&numbered(2..3)).await?;
    for (config, prunes, expected) in [
        (json!({ "deliver_policy": "by_start_sequence", "opt_start_seq": 2 }), true, Ok(2)),
        (json!({}), false, Ok(1)),
        (json!({}), true, Err("would repeat")),
        (json!({ "deliver_policy": "new" }), false, Err("would skip")),
    ] {
        queue.call_consumer("DELETE", None).await?;
        configure(&queue, config).await?;
        resumed.prunes = prunes;
        let source = queue.source()?;
        match expected {
            Ok(first) => {
                source.open(&resumed).await?;
                let taken = take(&source, 1).await?;
                assert_eq!((numbers(&taken), taken[0].reread), (vec![first], true));
                source.close().await;
            }
            Err(reason) => refuses(source, &resumed, reason).await?,
        }
    }
    queue.delete().await
}

#[tokio::test]
async fn a_purge_or_an_expiry_between_workers_is_reported() -> Result<()> {
    for verb in ["PURGE", "UPDATE"] {
        let queue = NatsQueue::unordered().await?;
        let (resumed, name) = (process(&queue).await?, queue.name());
        queue.publish(&numbered(2..5)).await?;
        let expiring = json!({ "name": name, "subjects": [queue.subject(">")], "max_age": 100_000_000 });
        call(&queue.client, &format!("STREAM.{verb}.{name}"), (verb == "UPDATE").then_some(expiring)).await?;
        let info = format!("STREAM.INFO.{name}");
        eventually(async || Ok(call(&queue.client, &info, None).await?["state"]["messages"] == 0)).await?;
        let source = queue.source()?;
        source.open(&resumed).await?;
        let result = source.receive(9, HOLD).await;
        assert!(matches!(result, Err(SourceError::Lost { messages: 3, .. })), "{verb}: {result:?}");
        queue.delete().await?;
    }
    Ok(())
}

#[tokio::test]
async fn an_unpinned_consumer_is_one_ordering_unit() -> Result<()> {
    let queue = NatsQueue::unordered().await?;
    queue.publish(&numbered(0..2)).await?;
    let taken = take(&opened(&queue).await?, 2).await?;
    assert!(taken[0].order.is_some() && taken[0].order == taken[1].order);
    queue.delete().await
}

#[tokio::test]
async fn each_durable_resumes_at_its_own_bookmark() -> Result<()> {
    let (queue, mut resumed) = filtered().await?;
    let other = queue.source()?.durable("us").subject(queue.subject("us"));
    other.open(&resumed).await?;
    settle(&other, &take(&other, 1).await?, Settle::Ack).await;
    let both = other.backlog().await?.bookmark.zip(resumed.bookmark.take());
    resumed.bookmark = both.map(|(us, eu)| format!("{us}\tus\n{eu}\t{DURABLE}"));
    (resumed.group, resumed.prunes) = (Some("us".into()), true);
    queue.call_consumer("DELETE", None).await?;
    queue.publish_to("us", &numbered(2..3)).await?;
    queue.publish_to("eu", &numbered(3..4)).await?;
    let source = queue.source()?;
    source.open(&resumed).await?;
    assert_eq!(numbers(&take(&source, 1).await?), [3]);
    queue.delete().await
}

#[tokio::test]
async fn a_deleted_consumer_keeps_its_settings_after_a_rollback() -> Result<()> {
    let (queue, mut resumed) = filtered().await?;
    let wider = queue.source()?.durable("all").subject(queue.subject(">"));
    wider.open(&resumed).await?;
    settle(&wider, &take(&wider, 2).await?, Settle::Ack).await;
    let both = wider.backlog().await?.bookmark.zip(resumed.bookmark.take());
    resumed.bookmark = both.map(|(all, eu)| format!("{all}\tall\n{eu}\t{DURABLE}"));
    queue.call_consumer("DELETE", None).await?;
    queue.publish_to("us", &numbered(2..3)).await?;
    queue.publish_to("eu", &numbered(3..4)).await?;
    let source = queue.source()?;
    source.open(&resumed).await?;
    assert_eq!(numbers(&take(&source, 1).await?), [3]);
    assert_eq!(queue.call_consumer("INFO", None).await?["config"]["max_ack_pending"], 7);
    queue.delete().await
}

#[tokio::test]
async fn a_durable_replaces_only_those_that_read_its_subjects() -> Result<()> {
    let (queue, resumed) = filtered().await?;
    for (name, replaced) in [("us", vec![]), ("eu", vec![DURABLE])] {
        let source = queue.source()?.durable(name).subject(queue.subject(name));
        assert_eq!(source.open(&resumed).await?.replaced_groups, replaced);
    }
    queue.delete().await
}

#[tokio::test]
async fn a_replaced_durable_halts_if_its_keys_may_be_pruned() -> Result<()> {
    let (queue, mut resumed) = filtered().await?;
    queue.publish_to("eu", &numbered(2..3)).await?;
    let successor = queue.source()?.durable("new").subject(queue.subject("eu"));
    successor.open(&resumed).await?;
    settle(&successor, &take(&successor, 1).await?, Settle::Ack).await;
    let both = successor.backlog().await?.bookmark.zip(resumed.bookmark.take());
    for (times, prunes, halts) in [("", true, true), ("", false, false), ("1\t1\t", true, false)] {
        resumed.bookmark =
            both.as_ref().map(|(new, old)| format!("{new}\t1\t1\tnew\n{old}\t{times}{DURABLE}"));
        resumed.prunes = prunes;
        let error = queue.source()?.open(&resumed).await.err();
        assert_eq!(error.map(|error| error.to_string().contains("was replaced")), halts.then_some(true));
    }
    queue.delete().await
}
