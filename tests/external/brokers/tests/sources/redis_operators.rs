//! An operator changes a consumer group or a user.

use anyhow::Result;
use handstamp::source::{Demand, Settle, SourceError};
use handstamp::{RedisStream, Source};
use handstamp_brokers::redis::{GROUP, RedisQueue};
use handstamp_brokers::{Queue, variable};

use crate::calls::{WAIT, demand, numbered, numbers, opened, settle, take};

/// Processes two of five entries, and returns the open source with the demand of a later worker.
async fn process(queue: &RedisQueue) -> Result<(RedisStream, Demand)> {
    queue.publish(&numbered(0..5)).await?;
    let (source, mut resumed) = (opened(queue).await?, demand());
    settle(&source, &take(&source, 2).await?, Settle::Ack).await;
    resumed.bookmark = source.backlog().await?.bookmark;
    Ok((source, resumed))
}

#[tokio::test]
async fn a_recreated_group_returns_to_the_bookmark() -> Result<()> {
    for start in ["0", "$"] {
        let queue = RedisQueue::create().await?;
        let (source, resumed) = process(&queue).await?;
        queue.run::<()>(("XGROUP", "DESTROY", queue.name(), GROUP)).await?;
        queue.run::<()>(("XGROUP", "CREATE", queue.name(), GROUP, start)).await?;
        assert!(source.receive(1, WAIT).await.is_err() && source.backlog().await.is_err());
        source.close().await;
        source.open(&resumed).await?;
        assert_eq!(numbers(&take(&source, 3).await?), [2, 3, 4]);
        queue.delete().await?;
    }
    Ok(())
}

#[tokio::test]
async fn a_group_that_is_ahead_goes_back_unless_a_worker_reads_it() -> Result<()> {
    let queue = RedisQueue::create().await?;
    let (first, resumed) = process(&queue).await?;
    settle(&first, &take(&first, 3).await?, Settle::Ack).await;
    let second = queue.source()?;
    second.open(&resumed).await?;
    assert_eq!(second.backlog().await?.messages, Some(0));
    second.close().await;
    let mut of_a_copy = resumed.clone();
    of_a_copy.rereads = true;
    std::assert_matches!(second.open(&of_a_copy).await, Err(SourceError::Occupied(_)));
    first.close().await;
    second.open(&resumed).await?;
    let again = take(&second, 3).await?;
    assert_eq!(numbers(&again), [2, 3, 4]);
    assert!(again.iter().all(|delivery| delivery.redelivered && delivery.reread));
    queue.delete().await
}

/// Before Redis 7.2, a read that finds nothing is no sign of life.
#[tokio::test]
async fn a_copy_does_not_take_a_group_whose_reader_has_nothing_to_read() -> Result<()> {
    let queue = RedisQueue::create().await?;
    let (first, mut of_a_copy) = process(&queue).await?;
    settle(&first, &take(&first, 3).await?, Settle::Ack).await;
    let mut resumed = demand();
    resumed.bookmark = first.backlog().await?.bookmark;
    first.close().await;
    let quiet = queue.source()?;
    quiet.open(&resumed).await?;
    assert!(quiet.receive(1, WAIT).await?.is_empty());
    of_a_copy.rereads = true;
    std::assert_matches!(queue.source()?.open(&of_a_copy).await, Err(SourceError::Occupied(_)));
    queue.delete().await
}

#[tokio::test]
async fn a_deliberate_rewind_is_kept() -> Result<()> {
    let queue = RedisQueue::create().await?;
    let (source, resumed) = process(&queue).await?;
    source.close().await;
    queue.run::<()>(("XGROUP", "SETID", queue.name(), GROUP, 0)).await?;
    source.open(&resumed).await?;
    assert_eq!(numbers(&take(&source, 1).await?), [0]);
    queue.delete().await
}

#[tokio::test]
async fn entries_trimmed_while_the_group_was_deleted_or_renamed_are_reported() -> Result<()> {
    for group in [GROUP, "renamed"] {
        let queue = RedisQueue::create().await?;
        let (source, mut resumed) = process(&queue).await?;
        source.close().await;
        queue.run::<()>(("XGROUP", "DESTROY", queue.name(), GROUP)).await?;
        queue.run::<()>(("XTRIM", queue.name(), "MAXLEN", 1)).await?;
        resumed.group = Some(GROUP.into());
        let source = queue.source()?.group(group);
        source.open(&resumed).await?;
        std::assert_matches!(source.receive(9, WAIT).await, Err(SourceError::Lost { messages: 2, .. }));
        assert_eq!(numbers(&take(&source, 1).await?), [4]);
        queue.delete().await?;
    }
    Ok(())
}

#[tokio::test]
async fn an_acknowledgement_fails_while_its_permission_is_revoked() -> Result<()> {
    let queue = RedisQueue::create().await?;
    let name = queue.name();
    queue.publish(&numbered(0..1)).await?;
    queue.run::<()>(("ACL", "SETUSER", name, "on", ">secret", "~*", "+@all")).await?;
    let source = RedisStream::new(variable("REDIS_URL")?.replace("//", &format!("//{name}:secret@")), name);
    source.open(&demand()).await?;
    let held = take(&source, 1).await?;
    for (rule, outcome, left) in [("-xack", "Failed", 1), ("+xack", "Done", 0)] {
        queue.run::<()>(("ACL", "SETUSER", name, rule)).await?;
        assert!(settle(&source, &held, Settle::Ack).await.starts_with(outcome));
        assert_eq!(queue.backlog().await?, left);
    }
    queue.delete().await
}

#[tokio::test]
async fn a_stream_that_is_renamed_to_the_key_is_read_from_its_start() -> Result<()> {
    let (queue, other) = (RedisQueue::create().await?, RedisQueue::create().await?);
    let add =
        async |queue: &RedisQueue, id: u32| queue.run::<()>(("XADD", queue.name(), id, "payload", id)).await;
    add(&other, 1).await?;
    add(&queue, 2).await?;
    add(&other, 3).await?;
    let (source, mut resumed) = (opened(&queue).await?, demand());
    settle(&source, &take(&source, 1).await?, Settle::Ack).await;
    queue.run::<()>(("XTRIM", queue.name(), "MAXLEN", 0)).await?;
    resumed.bookmark = source.backlog().await?.bookmark;
    source.close().await;
    queue.run::<()>(("RENAME", other.name(), queue.name())).await?;
    source.open(&resumed).await?;
    assert_eq!(numbers(&take(&source, 2).await?), [1, 3]);
    queue.delete().await
}
