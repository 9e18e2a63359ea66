//! A replicated stream on a private cluster of three nodes.

use anyhow::{Context, Result, ensure};
use handstamp::source::Settle;
use handstamp::{Json, Message, NatsSink, Record, Source, Worker, idempotent};
use handstamp_brokers::Queue;
use handstamp_brokers::nats::{NatsQueue, call, pinned};
use serde_json::{Value, json};
use sqlx::sqlite::SqliteConnectOptions;
use sqlx::{SqliteConnection, SqlitePool};
use tokio::task::JoinSet;

use crate::calls::{WAIT, demand, eventually, from_latest, numbered, numbers, opened, reaches, settle, take};
use crate::nats_node::Node;
use crate::sinks::send;

struct Cluster {
    nodes: [Node; 3],
    url: String,
    queue: NatsQueue,
}

impl Cluster {
    async fn start() -> Result<Self> {
        let join = |port: &str| Node::start("NATS_JOIN_PORT", port);
        let first = join("own")?;
        let nodes = [join(&first.port)?, join(&first.port)?, first];
        let url = nodes.each_ref().map(Node::url).join(",");
        let mut queue = None;
        // Creating a stream fails until the nodes have met.
        eventually(async || {
            queue = NatsQueue::create_at(&url, json!({ "num_replicas": 3 }), Some(pinned())).await.ok();
            Ok(queue.is_some())
        })
        .await?;
        Ok(Self { nodes, url, queue: queue.context("no stream")? })
    }

    /// Kills the leader of the stream or consumer that `info` describes.
    fn kill_leader(&self, info: &Value) -> Result<()> {
        let is_leader = |node: &&Node| info["cluster"]["leader"] == format!("node-{}", node.port);
        self.nodes.iter().find(is_leader).context("no leader")?.run("kill").map(drop)
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn order_survives_the_death_of_the_consumers_leader() -> Result<()> {
    let cluster = Cluster::start().await?;
    cluster.queue.publish(&numbered(0..1000)).await?;
    let source = cluster.queue.source()?;
    assert_eq!(source.open(&demand()).await?.warnings, [""; 0]);
    let (mut next, mut has_killed) = (0, false);
    reaches(1000, async || {
        let Ok(deliveries) = source.receive(50, WAIT).await else {
            source.close().await;
            let _still_electing = source.open(&demand()).await;
            return Ok(next);
        };
        if next >= 300 && !has_killed {
            has_killed = true;
            // These deliveries are dropped as if the worker had died with the node.
            cluster.kill_leader(&cluster.queue.call_consumer("INFO", None).await?)?;
            source.close().await;
            return Ok(next);
        }
        for number in numbers(&deliveries) {
            ensure!(number <= next, "message {number} overtook message {next}");
            next = next.max(number + 1);
        }
        settle(&source, &deliveries, Settle::Ack).await;
        Ok(next)
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn repeats_are_dropped_after_the_death_of_the_streams_leader() -> Result<()> {
    let cluster = Cluster::start().await?;
    let (queue, mut sink) = (&cluster.queue, NatsSink::new(cluster.url.as_str()));
    let records = || ["0", "1"].map(|id| Record::to(queue.subject("a")).key("k").event_id(id).payload(id));
    assert_eq!(send(&mut sink, records()).await?, "sent sent");
    let info = format!("STREAM.INFO.{}", queue.name());
    cluster.kill_leader(&call(&queue.client, &info, None).await?)?;
    eventually(async || Ok(send(&mut sink, records()).await.is_ok_and(|sent| sent == "sent sent"))).await?;
    eventually(async || {
        Ok(call(&queue.client, &info, None).await.is_ok_and(|info| info["state"]["messages"] == 2))
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_takeover_after_an_election_keeps_the_start_position() -> Result<()> {
    let cluster = Cluster::start().await?;
    let (queue, first) = (&cluster.queue, cluster.queue.source()?);
    queue.call_consumer("DELETE", None).await?;
    queue.publish(&numbered(0..10)).await?;
    first.open(&from_latest()).await?;
    queue.publish(&numbered(10..12)).await?;
    assert_eq!(numbers(&take(&first, 1).await?), [10]);
    drop(first);
    queue.call_consumer("LEADER.STEPDOWN", None).await?;
    eventually(async || Ok(queue.backlog().await.is_ok())).await?;
    assert_eq!(numbers(&take(&opened(queue).await?, 2).await?), [10, 11]);
    Ok(())
}

/// A replicated delivery waits for a quorum, so the status that ends its pull arrives first.
#[tokio::test(flavor = "multi_thread")]
async fn a_pull_ends_after_its_messages() -> Result<()> {
    let cluster = Cluster::start().await?;
    let (queue, source, mut small) = (&cluster.queue, cluster.queue.source()?, demand());
    queue.publish(&vec![Message::builder().payload(vec![0; 600_000]).build(); 20]).await?;
    small.max_bytes = 1000;
    source.open(&small).await?;
    // With room for one message the batch ends the pull, and with more the byte limit does.
    for room in [1, 1, 1, 5, 5, 5, 5, 5] {
        let mut received = Vec::new();
        while received.is_empty() {
            received = source.receive(room, WAIT).await?;
        }
        assert_eq!(queue.call_consumer("INFO", None).await?["num_ack_pending"], 1);
        assert_eq!(settle(&source, &received, Settle::Ack).await, "Done");
    }
    Ok(())
}

#[idempotent(consumer = "cluster", key = header("event_id"))]
async fn record(Json(number): Json<u32>, conn: &mut SqliteConnection) -> sqlx::Result<()> {
    sqlx::query("INSERT INTO effects VALUES (?)").bind(number).execute(conn).await.map(drop)
}

#[tokio::test(flavor = "multi_thread")]
async fn two_workers_keep_the_order_while_each_node_dies_or_freezes() -> Result<()> {
    const ROUND: u32 = 200;
    let (cluster, folder) = (Cluster::start().await?, tempfile::tempdir()?);
    let options = SqliteConnectOptions::new().filename(folder.path().join("db")).create_if_missing(true);
    let pool = SqlitePool::connect_with(options).await?;
    sqlx::raw_sql("PRAGMA journal_mode = WAL; CREATE TABLE effects (number INTEGER)").execute(&pool).await?;
    handstamp::migrate(&pool).await?;
    let mut workers = JoinSet::new();
    for _ in 0..2 {
        workers.spawn(Worker::builder(pool.clone()).consume_from::<record>(cluster.queue.source()?).run());
    }
    let (mut sink, mut sent) = (NatsSink::new(cluster.url.as_str()), 0);
    // Like the relay, this repeats every event that is not confirmed.
    let mut publish = async |until: u32| {
        let event = |number: u32| {
            Record::to(cluster.queue.subject("a"))
                .key("k")
                .event_id(number.to_string())
                .payload(number.to_string())
        };
        reaches(until, async || {
            let results = send(&mut sink, (sent..until).map(event)).await.unwrap_or_default();
            sent += u32::try_from(results.split(' ').take_while(|result| *result == "sent").count())?;
            Ok(sent)
        })
        .await
    };
    let effects =
        async || sqlx::query_scalar("SELECT number FROM effects ORDER BY rowid").fetch_all(&pool).await;
    let mut total = 0;
    for (fault, repair) in [("kill", "up"), ("pause", "resume")] {
        for node in &cluster.nodes {
            publish(total + ROUND).await?;
            node.run(fault)?;
            total += 2 * ROUND;
            publish(total).await.context(fault)?;
            reaches(total as usize, async || Ok(effects().await?.len())).await.context(fault)?;
            node.run(repair)?;
        }
    }
    let applied: Vec<u32> = effects().await?;
    assert_eq!(applied, (0..total).collect::<Vec<_>>());
    ensure!(workers.try_join_next().is_none(), "a worker exited");
    Ok(())
}
