use std::time::{Duration, Instant, SystemTime};

use anyhow::Result;
use handstamp::source::{Settle, SourceError};
use handstamp::{Message, RedisStream, Source};
use handstamp_brokers::redis::{HOLD, RedisQueue, source};
use handstamp_brokers::{Queue, unique_name, variable};

use crate::calls::{
    WAIT, demand, from_latest, headers, numbered, numbers, opened, pem, refuses, settle, take,
};

#[tokio::test]
async fn fields_become_payload_key_and_headers() -> Result<()> {
    let queue = RedisQueue::create().await?;
    queue.run::<()>(("XADD", queue.name(), "5-1", "account", 7, "body", b"\xff\0", "body", "")).await?;
    queue.run::<()>(("XADD", queue.name(), "5-2", "amount", 1)).await?;
    let source = queue.source()?.payload_field("body").key_field("account");
    source.open(&demand()).await?;
    let received = take(&source, 2).await?;
    let message = &received[0].message;
    assert_eq!((message.id(), message.key(), message.timestamp()), (Some("5-1"), Some(&b"7"[..]), Some(5)));
    assert_eq!((message.payload(), &*headers(message)), (Some(&b"\xff\0"[..]), "account=7 body="));
    assert!(received[0].malformed.is_none() && received[1].malformed.is_some());
    assert_eq!(headers(&received[1].message), "amount=1");
    queue.delete().await
}

#[tokio::test]
async fn a_standby_takes_over_pending_entries_before_new_ones() -> Result<()> {
    let queue = RedisQueue::create().await?;
    queue.publish(&numbered(0..200)).await?;
    let (active, standby) = (opened(&queue).await?, queue.source()?.hold(Duration::from_hours(1)));
    standby.open(&demand()).await?;
    let (held, started) = (take(&active, 100).await?, Instant::now());
    while started.elapsed() < 2 * HOLD {
        assert_eq!(settle(&active, &held, Settle::Extend(HOLD)).await, "Done");
        assert!(standby.receive(1, WAIT).await?.is_empty());
    }
    let mut taken = take(&standby, 30).await?;
    taken.extend(take(&standby, 120).await?);
    assert_eq!(numbers(&taken), (0..150).collect::<Vec<_>>());
    assert!(taken[99].redelivered && !taken[100].redelivered);
    assert_eq!(settle(&active, &held, Settle::Extend(HOLD)).await, "Expired");
    assert!(active.receive(1, WAIT).await?.is_empty());
    standby.close().await;
    assert_eq!(numbers(&take(&active, 200).await?), (0..200).collect::<Vec<_>>());
    queue.delete().await
}

#[tokio::test]
async fn unordered_workers_share_the_stream_and_claim_abandoned_entries() -> Result<()> {
    let queue = RedisQueue::create().await?;
    queue.publish(&numbered(0..3)).await?;
    let mut unordered = demand();
    unordered.ordered = false;
    let sources = [queue.source()?, queue.source()?, queue.source()?.hold(Duration::from_hours(1))];
    for (number, source) in (0..).zip(&sources) {
        source.open(&unordered).await?;
        assert_eq!(numbers(&take(source, 1).await?), [number]);
    }
    sources[0].close().await;
    let released = take(&sources[2], 1).await?;
    assert_eq!(numbers(&released), [0]);
    settle(&sources[2], &released, Settle::Ack).await;
    sources[0].open(&unordered).await?;
    assert_eq!(numbers(&take(&sources[0], 2).await?), [1, 2]);
    queue.delete().await
}

#[tokio::test]
async fn trimmed_and_deleted_entries_are_reported_once() -> Result<()> {
    let queue = RedisQueue::create().await?;
    let source = opened(&queue).await?;
    let lost = async || match source.receive(9, WAIT).await {
        Err(SourceError::Lost { messages, .. }) => messages,
        other => panic!("{other:?}"),
    };
    let trim = async |length: u32| queue.run::<()>(("XTRIM", queue.name(), "MAXLEN", length)).await;
    queue.publish(&numbered(0..30)).await?;
    settle(&source, &take(&source, 5).await?[..3], Settle::Ack).await;
    trim(20).await?;
    source.close().await;
    source.open(&demand()).await?;
    assert_eq!(lost().await, 2 + 5);
    let rest = take(&source, 15).await?;
    assert_eq!(numbers(&rest), (10..25).collect::<Vec<_>>());
    settle(&source, &rest, Settle::Ack).await;

    // Trimming acknowledged entries loses nothing.
    trim(5).await?;
    settle(&source, &take(&source, 1).await?, Settle::Ack).await;
    trim(0).await?;
    assert_eq!(lost().await, 4);

    let id: String = queue.run(("XADD", queue.name(), "*", "payload", 0)).await?;
    queue.run::<()>(("XDEL", queue.name(), id)).await?;
    assert_eq!(lost().await, 1);
    assert!(source.receive(1, WAIT).await?.is_empty());
    queue.delete().await
}

#[tokio::test]
async fn a_recreated_stream_is_read_from_its_start_and_voids_old_receipts() -> Result<()> {
    let queue = RedisQueue::create().await?;
    let add = async |id: u32| queue.run::<()>(("XADD", queue.name(), id, "payload", id)).await;
    queue.delete().await?;
    add(1).await?;
    let (old, new) = (queue.source()?, queue.source()?);
    old.open(&from_latest()).await?;
    add(2).await?;
    let stale = take(&old, 1).await?;
    assert_eq!(numbers(&stale), [2]);
    queue.delete().await?;
    add(2).await?;
    new.open(&from_latest()).await?;
    take(&new, 1).await?;
    assert_eq!(settle(&old, &stale, Settle::Ack).await, "Expired");
    old.receive(1, WAIT).await.unwrap_err();
    assert_eq!(queue.backlog().await?, 1);
    queue.delete().await
}

#[tokio::test]
async fn done_until_advances_although_the_stream_is_never_empty() -> Result<()> {
    let queue = RedisQueue::create().await?;
    queue.publish(&numbered(0..1)).await?;
    let (source, first) = (opened(&queue).await?, Some(SystemTime::now()));
    assert_eq!((source.done_until().await?, source.done_until().await?), (None, None));
    let (held, second) = (take(&source, 1).await?, Some(SystemTime::now()));
    queue.publish(&numbered(1..2)).await?;
    assert_eq!(source.done_until().await?, None);
    settle(&source, &held, Settle::Ack).await;
    assert!((first..second).contains(&source.done_until().await?));
    queue.delete().await
}

#[tokio::test]
async fn reads_respect_the_byte_limit_and_acks_are_split() -> Result<()> {
    let queue = RedisQueue::create().await?;
    queue.publish(&vec![Message::builder().payload([0; 93]).build(); 9010]).await?;
    let (source, mut demand) = (queue.source()?.hold(Duration::from_hours(1)), demand());
    demand.max_bytes = 900_000;
    source.open(&demand).await?;
    let received = source.receive(10_000, WAIT).await?;
    assert_eq!(received.len(), 9000);
    assert_eq!(settle(&source, &received, Settle::Ack).await, "Done");
    assert_eq!(queue.backlog().await?, 10);
    queue.delete().await
}

#[tokio::test]
async fn misconfiguration_names_its_remedy() -> Result<()> {
    let url = variable("REDIS_URL")?.replace("//", "//app:canary@");
    refuses(RedisStream::new(&url, "s"), &demand(), "password").await?;
    refuses(RedisStream::new(&url, "s").ca_certificate(pem("ca.pem")?), &demand(), "rediss").await?;
    refuses(RedisStream::new("canary", "s"), &demand(), "percent-encode").await?;
    let name = unique_name();
    refuses(source(&name)?, &demand(), "create_if_missing").await?;
    source(&name)?.create_if_missing().open(&demand()).await?;
    let queue = RedisQueue::create().await?;
    queue.run::<()>(("SET", queue.name(), 1)).await?;
    refuses(queue.source()?, &demand(), "holds a stream").await?;
    queue.delete().await
}

#[tokio::test]
async fn mutual_tls_and_the_documented_acl_suffice() -> Result<()> {
    let queue = RedisQueue::create().await?;
    let name = queue.name();
    queue.publish(&numbered(0..1)).await?;
    let acl = include_str!("../../../../../docs/sources/redis.md")
        .lines()
        .find(|line| line.starts_with("ACL "))
        .unwrap();
    queue
        .run::<()>(acl.replace("deposits", name).replace("wallet", name).split(' ').collect::<Vec<_>>())
        .await?;
    let url = variable("REDIS_TLS_URL")?.replace("//", &format!("//{name}:PASSWORD@"));
    let error =
        RedisStream::new(&url, name).ca_certificate(pem("other-ca.pem")?).open(&demand()).await.unwrap_err();
    assert!(error.to_string().contains("certificate"), "{error}");
    let source = RedisStream::new(&url, name).group("new").ca_certificate(pem("ca.pem")?);
    source.open(&demand()).await.unwrap_err();
    let source = source.client_certificate(pem("app.pem")?, pem("app.key")?);
    assert_eq!(source.open(&demand()).await?.warnings.concat(), "");
    let held = take(&source, 1).await?;
    for how in [Settle::Extend(HOLD), Settle::Ack] {
        assert_eq!(settle(&source, &held, how).await, "Done");
    }
    assert!(source.receive(1, WAIT).await?.is_empty() && source.done_until().await?.is_some());
    queue.run::<()>(("ACL", "SETUSER", name, "-info")).await?;
    assert!(source.open(&demand()).await?.warnings.concat().contains("INFO"));
    queue.delete().await
}

#[tokio::test]
async fn a_new_group_resumes_at_the_bookmark_of_the_same_stream() -> Result<()> {
    let queue = RedisQueue::create().await?;
    let add =
        async |id: u32, payload: u32| queue.run::<()>(("XADD", queue.name(), id, "payload", payload)).await;
    for id in 1..=5 {
        add(id, id).await?;
    }
    let (source, mut demand) = (opened(&queue).await?, demand());
    let held = take(&source, 4).await?;
    assert_eq!(source.backlog().await?.messages, Some(1));
    for (acked, group, expected) in [(2, "a", 3), (4, "b", 5)] {
        settle(&source, &held[..acked], Settle::Ack).await;
        (demand.bookmark, demand.group) = (source.backlog().await?.bookmark, Some(group.into()));
        let renamed = RedisStream::new(variable("REDIS_URL")?, queue.name());
        assert_eq!(renamed.open(&demand).await?.group.as_deref(), Some(group));
        assert_eq!(numbers(&take(&renamed, 1).await?), [expected]);
    }
    queue.delete().await?;
    add(1, 11).await?;
    add(4, 14).await?;
    source.open(&demand).await?;
    assert_eq!(numbers(&take(&source, 2).await?), [11, 14]);
    queue.delete().await
}

#[tokio::test]
async fn a_trimmed_entry_is_lost_only_with_the_worker_that_holds_it() -> Result<()> {
    let queue = RedisQueue::create().await?;
    queue.publish(&numbered(0..3)).await?;
    let ([holder, other], mut unordered) = ([queue.source()?, queue.source()?], demand());
    unordered.ordered = false;
    holder.open(&unordered).await?;
    other.open(&unordered).await?;
    let (held, started) = (take(&holder, 3).await?, Instant::now());
    queue.run::<()>(("XTRIM", queue.name(), "MAXLEN", 0)).await?;
    while started.elapsed() < 2 * HOLD {
        assert_eq!(settle(&holder, &held, Settle::Extend(HOLD)).await, "Done");
        assert!(other.receive(9, WAIT).await?.is_empty());
    }
    settle(&holder, &held[..2], Settle::Ack).await;
    std::assert_matches!(other.receive(9, 5 * HOLD).await, Err(SourceError::Lost { messages: 1, .. }));
    queue.delete().await
}
