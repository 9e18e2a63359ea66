//! A replicated stream on a private cluster of three nodes.

use std::process::Command;

use anyhow::{Context, Result, ensure};
use handstamp::source::Settle;
use handstamp::{NatsSink, Record, Source};
use handstamp_brokers::Queue;
use handstamp_brokers::nats::{NatsQueue, call, pinned};
use serde_json::{Value, json};

use crate::calls::{WAIT, demand, eventually, numbered, numbers, settle};
use crate::sinks::send;

struct Node {
    state: tempfile::TempDir,
    /// The port of the first node, or `own`.
    seed: String,
    port: String,
}

impl Node {
    fn start(seed: &str) -> Result<Self> {
        let mut node = Self { state: tempfile::tempdir()?, seed: seed.to_owned(), port: String::new() };
        node.run("up")?;
        let status = node.run("status")?;
        status.trim().rsplit(':').next().context("no port")?.clone_into(&mut node.port);
        Ok(node)
    }

    fn run(&self, command: &str) -> Result<String> {
        let output = Command::new(concat!(env!("CARGO_MANIFEST_DIR"), "/../services"))
            .args(["--only", "nats", command])
            .env("SERVICES_DIR", self.state.path())
            .env("NATS_JOIN_PORT", &self.seed)
            .env_remove("NATS_URL")
            .output()?;
        ensure!(output.status.success(), "{output:?}");
        Ok(String::from_utf8(output.stdout)?)
    }
}

impl Drop for Node {
    fn drop(&mut self) {
        if let Err(error) = self.run("purge") {
            eprintln!("{error}");
        }
    }
}

struct Cluster {
    nodes: [Node; 3],
    url: String,
    queue: NatsQueue,
}

impl Cluster {
    async fn start() -> Result<Self> {
        let first = Node::start("own")?;
        let nodes = [Node::start(&first.port)?, Node::start(&first.port)?, first];
        let url = nodes.each_ref().map(|node| format!("nats://127.0.0.1:{}", node.port)).join(",");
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
    eventually(async || {
        let Ok(deliveries) = source.receive(50, WAIT).await else {
            source.close().await;
            let _still_electing = source.open(&demand()).await;
            return Ok(false);
        };
        if next >= 300 && !has_killed {
            has_killed = true;
            // These deliveries are dropped as if the worker had died with the node.
            cluster.kill_leader(&cluster.queue.call_consumer("INFO", None).await?)?;
            source.close().await;
            return Ok(false);
        }
        for number in numbers(&deliveries) {
            ensure!(number <= next, "message {number} overtook message {next}");
            next = next.max(number + 1);
        }
        settle(&source, &deliveries, Settle::Ack).await;
        Ok(next == 1000)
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
