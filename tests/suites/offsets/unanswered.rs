//! Requests that the broker never answers.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering::SeqCst};
use std::time::Duration;

use anyhow::ensure;
use handstamp::{Health, Kafka, Notice, Publisher, Record};
use handstamp_ops::Intervals;
use handstamp_tests::{ForeignMember, Proxy, Running, eventually, reached};
use rdkafka::mocking::MockCluster;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;

use crate::fixture::{OffsetsFixture, SOON, ids};
use crate::ledger::{Gate, ledger};

const METADATA: u8 = 3;
const DESCRIBE_GROUPS: [u8; 2] = [15, 69];

async fn frame(from: &mut TcpStream) -> std::io::Result<Vec<u8>> {
    let length = from.read_u32().await?;
    let mut body = vec![0; length as usize];
    from.read_exact(&mut body).await?;
    Ok([&length.to_be_bytes()[..], &body].concat())
}

/// Forwards one request at a time, and advertises the proxy's port. Stops answering at an API key for which it `hangs`.
async fn forward(
    mut client: TcpStream,
    mut server: TcpStream,
    hangs: impl Fn(u8) -> bool,
) -> std::io::Result<()> {
    let address = |port: u16| [&b"127.0.0.1\0\0"[..], &port.to_be_bytes()].concat();
    let (real, proxied) = (address(server.peer_addr()?.port()), address(client.local_addr()?.port()));
    loop {
        let request = frame(&mut client).await?;
        if hangs(request[5]) {
            return tokio::io::copy(&mut client, &mut tokio::io::sink()).await.map(drop);
        }
        server.write_all(&request).await?;
        let mut response = frame(&mut server).await?;
        while let Some(at) = response.windows(real.len()).position(|window| window == real) {
            response[at..at + real.len()].copy_from_slice(&proxied);
        }
        client.write_all(&response).await?;
    }
}

/// Returns a proxy of one broker, and its address. Each connection gets its rule from `rule`.
async fn proxy<F: Fn(u8) -> bool + Send + 'static>(
    broker: &str,
    rule: impl Fn() -> F + Send + 'static,
) -> (Proxy, Kafka) {
    let proxy = Proxy::rewriting(move |client, server| {
        let forwarding = forward(client, server, rule());
        async { drop(forwarding.await) }
    })
    .await;
    let (host, port) = broker.split_once(':').unwrap();
    proxy.redirect_to(host, port.parse().unwrap());
    let kafka = Kafka::new(format!("{host}:{}", proxy.port())).property("session.timeout.ms", "10000");
    (proxy, kafka)
}

fn start(fixture: &OffsetsFixture, kafka: Kafka, topic: &str) -> (Health, Running) {
    let builder = fixture.builder(kafka).state(Gate::open()).consume::<ledger>(topic);
    let intervals = Intervals { inspect: Duration::from_millis(500), ..Intervals::default() };
    (builder.health(), Running::with_intervals(builder, intervals))
}

async fn until_problem(health: &Health, text: &str) {
    eventually(SOON, async || {
        let problems = format!("{:?}", health.report().problems);
        ensure!(problems.contains(text), "{problems}");
        Ok(())
    })
    .await;
}

/// The worker has no open partition, so no partition can stall.
#[tokio::test]
async fn a_client_whose_connection_hangs_is_replaced() {
    let (fixture, cluster) = (OffsetsFixture::new(1).await, MockCluster::new(1).unwrap());
    cluster.create_topic("events", 1, 1).unwrap();
    let record = Record::to("events").event_id("e").payload("{}");
    Publisher::new(&Kafka::new(cluster.bootstrap_servers())).unwrap().publish(record).await.unwrap();
    let generation = Arc::new(AtomicUsize::new(0));
    let current = Arc::clone(&generation);
    let (_proxy, kafka) = proxy(&cluster.bootstrap_servers(), move || {
        let (own, current) = (current.load(SeqCst), Arc::clone(&current));
        move |api| api == METADATA && own < current.load(SeqCst)
    })
    .await;
    let run = async |sql: &'static str| sqlx::query(sql).execute(fixture.pool()).await.unwrap();
    run("ALTER TABLE handstamp.progress ADD CONSTRAINT refuses CHECK (false)").await;
    let (health, mut running) = start(&fixture, kafka.property("socket.timeout.ms", "300000"), "events");
    until_problem(&health, "refuses").await;
    generation.fetch_add(1, SeqCst);
    until_problem(&health, "OperationTimedOut").await;
    run("ALTER TABLE handstamp.progress DROP CONSTRAINT refuses").await;

    running.next(3 * SOON, |notice| matches!(notice, Notice::PartitionStarted { .. })).await;
    running.until_done(1).await;
    running.stop().await.expect("a clean stop");
}

#[tokio::test]
async fn a_worker_stays_out_of_a_group_until_the_broker_has_described_it() {
    let fixture = OffsetsFixture::new(2).await;
    fixture.produce(0, ids("a", 0..1)).await;
    let production = ForeignMember::join(&fixture.topic, &fixture.group);
    eventually(SOON, async || reached(production.partitions(), 2)).await;
    let is_silent = Arc::new(AtomicBool::new(true));
    let shared = Arc::clone(&is_silent);
    let (_proxy, kafka) = proxy(&fixture.brokers, move || {
        let is_silent = Arc::clone(&shared);
        move |api| DESCRIBE_GROUPS.contains(&api) && is_silent.load(SeqCst)
    })
    .await;
    let (health, mut running) = start(&fixture, kafka, fixture.topic.name());
    until_problem(&health, "describe the group").await;
    assert_eq!((production.partitions(), running.heard().len()), (2, 0));

    is_silent.store(false, SeqCst);
    drop(production);
    running.until_done(1).await;
    running.stop().await.expect("a clean stop");
}
