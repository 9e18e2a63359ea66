//! An operator changes a stream or its durable consumer.

use anyhow::{Context as _, Result};
use handstamp::source::{Demand, Settle, SourceError};
use handstamp::{Message, Source, Worker};
use handstamp_brokers::Queue;
use handstamp_brokers::nats::{DURABLE, HOLD, NatsQueue, call};
use serde_json::{Value, json};

use crate::calls::{WAIT, demand, eventually, from_latest, numbered, numbers, opened, refuses, settle, take};
use crate::reader_changes::table::{database, record};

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
    // Version 0.1.3 does not say where the handler first read.
    resumed.bookmark = resumed.bookmark.map(|bookmark| bookmark.replace("first_read", "unknown"));
    refuses(queue.source()?.durable("all").subject(queue.subject("*")), &resumed, "new subjects").await?;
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
async fn a_bookmark_does_not_vouch_for_what_an_edit_passed_over() -> Result<()> {
    let (queue, mut resumed) = filtered().await?;
    let all = json!({ "filter_subject": queue.subject("*") });
    configure(&queue, all.clone()).await?;
    queue.publish_to("us", &numbered(2..3)).await?;
    // The second worker inherits what the first has noticed.
    for is_first in [true, false] {
        let source = queue.source()?;
        source.open(&resumed).await?;
        if is_first {
            settle(&source, &take(&source, 1).await?, Settle::Ack).await;
        }
        resumed.bookmark = source.backlog().await?.bookmark;
        source.close().await;
    }
    queue.call_consumer("DELETE", None).await?;
    configure(&queue, all).await?;
    let source = queue.source()?;
    source.open(&resumed).await?;
    let skipped: Vec<_> = take(&source, 3).await?.iter().map(|delivery| delivery.processed).collect();
    assert_eq!(skipped, [false, true, true]);
    queue.delete().await
}

#[tokio::test]
async fn a_bookmark_without_subjects_skips_nothing() -> Result<()> {
    let (queue, mut resumed) = filtered().await?;
    // Version 0.1.2 stores three words.
    resumed.bookmark =
        resumed.bookmark.map(|bookmark| bookmark.split(' ').take(3).collect::<Vec<_>>().join(" "));
    queue.call_consumer("DELETE", None).await?;
    configure(&queue, json!({})).await?;
    refuses(queue.source()?, &resumed, "would repeat").await?;
    queue.delete().await
}

#[tokio::test]
async fn a_restored_stream_reuses_the_sequences_that_start_at_latest_skipped() -> Result<()> {
    let queue = NatsQueue::unordered().await?;
    let mut resumed = process(&queue).await?;
    // The bookmark of a stream that had reached 1,000 before it was restored to its first message.
    let ahead = |bookmark: String| {
        bookmark.replacen('1', "1000", 1).replace(r#""skipped_to":0"#, r#""skipped_to":1000"#)
    };
    resumed.bookmark = resumed.bookmark.map(ahead);
    queue.call_consumer("DELETE", None).await?;
    queue.publish(&numbered(2..6)).await?;
    let source = queue.source()?;
    source.open(&resumed).await?;
    let taken = take(&source, 4).await?;
    assert_eq!(numbers(&taken), [2, 3, 4, 5]);
    assert!(taken.iter().all(|delivery| !delivery.processed));
    queue.delete().await
}

#[tokio::test]
async fn a_restored_stream_resumes_after_its_surviving_messages() -> Result<()> {
    let queue = NatsQueue::unordered().await?;
    queue.publish(&numbered(10..20)).await?;
    let mut resumed = process(&queue).await?;
    resumed.bookmark = resumed.bookmark.map(|bookmark| bookmark.replacen('1', "1000", 1));
    queue.call_consumer("DELETE", None).await?;
    queue.publish(&numbered(2..6)).await?;
    // Leave gaps among the old messages, and on both sides of the restore.
    for sequence in [8, 11, 12] {
        let delete = format!("STREAM.MSG.DELETE.{}", queue.name());
        call(&queue.client, &delete, Some(json!({ "seq": sequence }))).await?;
    }
    let source = queue.source()?;
    source.open(&resumed).await?;
    assert_eq!(numbers(&take(&source, 3).await?), [3, 4, 5]);
    queue.delete().await
}

#[tokio::test]
async fn a_recreated_consumer_resumes_skips_or_halts() -> Result<()> {
    let queue = NatsQueue::unordered().await?;
    let resumed = process(&queue).await?;
    queue.publish(&numbered(2..3)).await?;
    for (config, expected) in [
        (json!({ "deliver_policy": "by_start_sequence", "opt_start_seq": 2 }), Ok((2, false))),
        (json!({}), Ok((1, true))),
        (json!({ "deliver_policy": "new" }), Err("would skip")),
    ] {
        queue.call_consumer("DELETE", None).await?;
        configure(&queue, config).await?;
        let source = queue.source()?;
        match expected {
            Ok((first, is_skipped)) => {
                source.open(&resumed).await?;
                let taken = take(&source, 1).await?;
                assert_eq!((numbers(&taken), taken[0].reread), (vec![first], true));
                assert_eq!(taken[0].processed, is_skipped);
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
        std::assert_matches!(result, Err(SourceError::Lost { messages: 3, .. }), "{verb}: {result:?}");
        queue.delete().await?;
    }
    Ok(())
}

/// Lets the stream's messages expire, and waits until the durable consumer has forgotten them.
async fn expire(queue: &NatsQueue) -> Result<()> {
    let name = queue.name();
    let expiring = json!({ "name": name, "subjects": [queue.subject(">")], "max_age": 100_000_000 });
    call(&queue.client, &format!("STREAM.UPDATE.{name}"), Some(expiring)).await?;
    eventually(async || Ok(queue.backlog().await? == 0)).await
}

#[tokio::test]
async fn returned_messages_that_expire_are_reported_unless_another_worker_took_them() -> Result<()> {
    for (expires_while_held, is_taken, lost) in [(true, false, 3), (false, false, 3), (false, true, 0)] {
        let queue = NatsQueue::ordered().await?;
        let (mut resumed, source) = (process(&queue).await?, queue.source()?);
        resumed.ordered = true;
        queue.publish(&numbered(2..5)).await?;
        source.open(&resumed).await?;
        let held = take(&source, 3).await?;
        if expires_while_held {
            expire(&queue).await?;
        }
        settle(&source, &held, Settle::Release).await;
        source.close().await;
        if is_taken {
            let other = opened(&queue).await?;
            settle(&other, &take(&other, 3).await?, Settle::Ack).await;
            resumed.bookmark = other.backlog().await?.bookmark;
            other.close().await;
        }
        expire(&queue).await?;
        source.open(&resumed).await?;
        match source.receive(9, WAIT).await {
            Err(SourceError::Lost { messages, .. }) => assert_eq!(messages, lost),
            other => assert_eq!((other?.len(), lost), (0, 0)),
        }
        queue.delete().await?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn messages_that_expire_during_a_database_outage_are_reported() -> Result<()> {
    const COUNT: u64 = 301;
    let (queue, (_folder, pool)) = (NatsQueue::ordered().await?, database(None).await?);
    let worker = Worker::builder(pool.clone()).consume_from::<record>(queue.source()?);
    let health = worker.health();
    let running = tokio::spawn(worker.run());
    eventually(async || Ok(health.is_ready())).await?;
    let outage =
        "CREATE TRIGGER claims BEFORE INSERT ON handstamp_inbox BEGIN SELECT RAISE(ABORT, 'outage'); END";
    sqlx::raw_sql(outage).execute(&pool).await?;
    let event = |number: u64| Message::builder().header("event_id", number.to_string()).payload("1").build();
    queue.publish(&(0..COUNT).map(event).collect::<Vec<_>>()).await?;
    let held = || health.report().queues[0].held;
    eventually(async || Ok(held() > 0)).await.context("the worker receives nothing")?;
    // A worker that noticed this part of the outage first would have received nothing.
    sqlx::raw_sql("ALTER TABLE handstamp_queues RENAME TO hidden").execute(&pool).await?;
    // The worker returns them, so that one with a database can take over.
    eventually(async || Ok(held() == 0)).await?;
    expire(&queue).await?;
    sqlx::raw_sql("DROP TRIGGER claims; ALTER TABLE hidden RENAME TO handstamp_queues")
        .execute(&pool)
        .await?;
    eventually(async || Ok(health.report().queues[0].lost > 0)).await?;
    assert_eq!(health.report().queues[0].lost, COUNT);
    running.abort();
    queue.delete().await
}

#[tokio::test]
async fn messages_that_expire_after_a_crash_are_a_warning() -> Result<()> {
    let queue = NatsQueue::unordered().await?;
    let resumed = process(&queue).await?;
    queue.publish(&numbered(2..5)).await?;
    take(&opened(&queue).await?, 3).await?;
    expire(&queue).await?;
    let warnings = queue.source()?.open(&resumed).await?.warnings;
    assert!(warnings.concat().contains("sequences 2 to 4"), "{warnings:?}");
    queue.delete().await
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
async fn a_durable_stores_no_bookmark_until_it_has_passed_the_stored_ones() -> Result<()> {
    let (queue, mut resumed) = filtered().await?;
    queue.publish_to("eu", &numbered(2..3)).await?;
    let successor = queue.source()?.durable("new").subject(queue.subject("eu"));
    successor.open(&resumed).await?;
    settle(&successor, &take(&successor, 1).await?, Settle::Ack).await;
    let both = successor.backlog().await?.bookmark.zip(resumed.bookmark.take());
    resumed.bookmark = both.map(|(new, old)| format!("{new}\t1\t1\tnew\n{old}\t{DURABLE}"));
    let source = queue.source()?;
    source.open(&resumed).await?;
    let taken = take(&source, 1).await?;
    assert!(taken[0].processed && source.backlog().await?.bookmark.is_none());
    settle(&source, &taken, Settle::Ack).await;
    eventually(async || Ok(source.backlog().await?.bookmark.is_some())).await?;
    queue.delete().await
}

#[tokio::test]
async fn a_reset_overrules_the_bookmark() -> Result<()> {
    let queue = NatsQueue::unordered().await?;
    let (mut resumed, source) = (process(&queue).await?, queue.source()?);
    queue.call_consumer("DELETE", None).await?;
    configure(&queue, json!({})).await?;
    source.open(&resumed).await?;
    // The first reset meets a worker that has skipped the message, and the second one a new worker.
    for (is_reopened, is_skipped) in [(false, true), (true, false), (false, false)] {
        let taken = take(&source, 1).await?;
        assert_eq!(taken[0].processed, is_skipped);
        settle(&source, &taken, Settle::Ack).await;
        eventually(async || Ok(queue.backlog().await? == 0)).await?;
        resumed.bookmark = source.backlog().await?.bookmark;
        if is_reopened {
            source.close().await;
        }
        queue.call_consumer("RESET", Some(json!({ "seq": 1 }))).await?;
        if is_reopened {
            source.open(&resumed).await?;
        }
    }
    queue.delete().await
}

#[tokio::test]
async fn a_recreated_consumer_skips_what_start_at_latest_skipped() -> Result<()> {
    let queue = NatsQueue::with_settings(json!({}), None).await?;
    queue.publish(&numbered(0..1)).await?;
    let (source, mut resumed) = (queue.source()?, from_latest());
    resumed.ordered = false;
    source.open(&resumed).await?;
    (resumed.starts_at_latest, resumed.bookmark) = (false, source.backlog().await?.bookmark);
    source.close().await;
    queue.call_consumer("DELETE", None).await?;
    configure(&queue, json!({})).await?;
    queue.publish(&numbered(1..2)).await?;
    source.open(&resumed).await?;
    let skipped: Vec<_> = take(&source, 2).await?.iter().map(|delivery| delivery.processed).collect();
    assert_eq!(skipped, [true, false]);
    queue.delete().await
}

/// With a backlog, the server fills each pull at once, so none waits.
#[tokio::test]
async fn a_copy_does_not_take_a_consumer_whose_reader_is_busy() -> Result<()> {
    let queue = NatsQueue::with_settings(json!({}), None).await?;
    configure(&queue, json!({})).await?;
    queue.publish_to("eu", &numbered(0..50)).await?;
    let (production, mut of_a_copy) = (queue.source()?, demand());
    of_a_copy.ordered = false;
    production.open(&of_a_copy).await?;
    settle(&production, &take(&production, 1).await?, Settle::Ack).await;
    (of_a_copy.bookmark, of_a_copy.group) = (production.backlog().await?.bookmark, Some(DURABLE.into()));
    of_a_copy.rereads = true;
    settle(&production, &take(&production, 5).await?, Settle::Ack).await;
    assert_eq!(queue.call_consumer("INFO", None).await?["num_waiting"], 0);
    std::assert_matches!(queue.source()?.open(&of_a_copy).await, Err(SourceError::Occupied(_)));

    // Its reader has crashed.
    production.close().await;
    let restarted = queue.source()?;
    eventually(async || Ok(restarted.open(&of_a_copy).await.is_ok())).await?;
    assert_eq!(numbers(&take(&restarted, 1).await?), [1]);
    queue.delete().await
}
