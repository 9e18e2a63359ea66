//! A worker without a database takes no more messages from a broker that pushes them.

use std::time::Duration;

use anyhow::Result;
use handstamp::source::Settle;
use handstamp::{Json, Message, Source, Worker, idempotent};
use handstamp_brokers::Queue;
use handstamp_brokers::pubsub::PubSubQueue;
use handstamp_brokers::rabbitmq::RabbitQueue;
use sqlx::{AssertSqlSafe, SqliteConnection, SqlitePool};
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::sleep;

use crate::calls::{WAIT, demand, eventually, numbered, numbers, opened, reaches, settle, take};
use crate::reader_changes::table::{database, record};

#[idempotent(consumer = "outages", key = header("event_id"), order = none)]
async fn unordered(number: Json<u32>, conn: &mut SqliteConnection) -> sqlx::Result<()> {
    record(number, conn).await
}

async fn set_failing(pool: &SqlitePool, is_failing: bool) -> Result<()> {
    for table in ["inbox", "queues", "dead_letters"] {
        let statement = if is_failing {
            format!(
                "CREATE TRIGGER {table} BEFORE INSERT ON handstamp_{table} BEGIN SELECT RAISE(ABORT, 'outage'); END"
            )
        } else {
            format!("DROP TRIGGER {table}")
        };
        sqlx::raw_sql(AssertSqlSafe(statement)).execute(pool).await?;
    }
    Ok(())
}

/// Each worker returns its message in turn, at the end of the longest hold. Five of them could use up the deliveries.
#[tokio::test(flavor = "multi_thread")]
async fn more_rabbitmq_workers_than_deliveries_lose_no_message() -> Result<()> {
    const WORKERS: u32 = 7;
    let arguments = [("x-delivery-limit", 4.into()), ("x-consumer-timeout", 30_000.into())];
    let (queue, (_folder, pool)) =
        (RabbitQueue::with_arguments("quorum", &arguments).await?, database(None).await?);
    let (stop, mut workers) = (watch::Sender::new(()), JoinSet::new());
    for started in 1..=WORKERS {
        let (own, mut stopped) =
            (SqlitePool::connect_lazy_with((*pool.connect_options()).clone()), stop.subscribe());
        let worker = Worker::builder(own).consume_from::<unordered>(queue.source()?);
        workers.spawn(worker.with_graceful_shutdown(async move { drop(stopped.changed().await) }).run());
        reaches(started, async || Ok(queue.declare().await?.consumer_count())).await?;
    }
    set_failing(&pool, true).await?;
    for number in (0..WORKERS).map(|number| number.to_string()) {
        queue.publish(&[Message::builder().header("event_id", &number).payload(&number).build()]).await?;
        sleep(Duration::from_millis(500)).await;
    }
    // The outage outlasts every hold.
    sleep(Duration::from_secs(32)).await;
    set_failing(&pool, false).await?;
    let applied = async || Ok(sqlx::query_scalar("SELECT count(*) FROM effects").fetch_one(&pool).await?);
    reaches(WORKERS, applied).await?;
    drop(stop);
    workers.join_all().await.into_iter().collect::<Result<(), _>>()?;
    assert_eq!(applied().await?, WORKERS);
    queue.delete().await
}

/// Checks that a paused source keeps its message, leaves the next to a peer, and continues at its next `receive`.
async fn pauses(queue: &impl Queue, ordered: bool) -> Result<()> {
    let ([paused, peer], mut demand) = ([queue.source()?, queue.source()?], demand());
    demand.ordered = ordered;
    paused.open(&demand).await?;
    queue.publish(&numbered(0..1)).await?;
    let held = take(&paused, 1).await?;
    demand.ordered = false;
    peer.open(&demand).await?;
    assert!(peer.receive(1, 5 * WAIT).await?.is_empty());
    paused.pause().await;
    sleep(5 * WAIT).await;
    queue.publish(&numbered(1..5)).await?;
    let mut taken = take(&peer, 4).await?;
    taken.sort_by_key(|delivery| delivery.message.payload_bytes());
    assert_eq!(numbers(&taken), [1, 2, 3, 4]);
    assert_eq!(
        [settle(&peer, &taken, Settle::Ack).await, settle(&paused, &held, Settle::Ack).await],
        ["Done"; 2]
    );
    peer.close().await;
    queue.publish(&numbered(5..6)).await?;
    let resumed = take(&paused, 1).await?;
    assert_eq!(numbers(&resumed), [5]);
    settle(&paused, &resumed, Settle::Ack).await;
    paused.close().await;
    eventually(async || Ok(queue.backlog().await? == 0)).await?;
    queue.delete().await
}

#[tokio::test]
async fn rabbitmq_pauses() -> Result<()> {
    for (kind, ordered) in [("quorum", false), ("classic", false), ("quorum", true)] {
        pauses(&RabbitQueue::with_arguments(kind, &[]).await?, ordered).await?;
    }
    Ok(())
}

#[tokio::test]
async fn pubsub_pauses() -> Result<()> {
    Box::pin(pauses(&PubSubQueue::create().await?, false)).await
}

#[tokio::test]
async fn a_pause_lets_no_standby_pass_a_held_message() -> Result<()> {
    for kind in ["quorum", "classic"] {
        let queue = RabbitQueue::create(kind).await?;
        let (active, standby) = (opened(&queue).await?, opened(&queue).await?);
        queue.publish(&numbered(0..1)).await?;
        take(&active, 1).await?;
        assert!(standby.receive(1, WAIT).await?.is_empty());
        active.pause().await;
        sleep(WAIT).await;
        queue.publish(&numbered(1..2)).await?;
        assert!(standby.receive(1, 5 * WAIT).await?.is_empty());
        queue.delete().await?;
    }
    Ok(())
}
