//! A replicated stream on a private cluster of three nodes.

use anyhow::{Context, Result, ensure};
use handstamp::source::Settle;
use handstamp::{NatsSink, Record, Source};
use handstamp_brokers::Queue;
use handstamp_brokers::nats::{NatsQueue, call, pinned};
use serde_json::{Value, json};

use crate::calls::{WAIT, demand, eventually, numbered, numbers, settle};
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
