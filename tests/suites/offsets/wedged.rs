//! A client whose connections stay open and never answer.

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use anyhow::ensure;
use handstamp::{Kafka, Notice, Publisher, Record};
use handstamp_ops::Intervals;
use handstamp_tests::{Proxy, Running, eventually};
use rdkafka::mocking::MockCluster;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::sync::Notify;

use crate::fixture::{OffsetsFixture, SOON};
use crate::ledger::{Gate, ledger};

const METADATA: [u8; 2] = [0, 3];

async fn frame(from: &mut TcpStream) -> std::io::Result<Vec<u8>> {
    let length = from.read_u32().await?;
    let mut body = vec![0; length as usize];
    from.read_exact(&mut body).await?;
    Ok([&length.to_be_bytes()[..], &body].concat())
}

/// Forwards one request at a time, and advertises the proxy's port. After `hang`, the connection stops at its next
/// metadata request.
async fn forward(mut client: TcpStream, mut server: TcpStream, hang: Arc<Notify>) -> std::io::Result<()> {
    let address = |port: u16| [&b"127.0.0.1\0\0"[..], &port.to_be_bytes()].concat();
    let (real, proxied) = (address(server.peer_addr()?.port()), address(client.local_addr()?.port()));
    let (hangs, watching) = (Arc::new(OnceLock::new()), hang.notified_owned());
    let flag = Arc::clone(&hangs);
    tokio::spawn(async move { flag.set(watching.await) });
    loop {
        let request = frame(&mut client).await?;
        if request[4..6] == METADATA && hangs.get().is_some() {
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

/// The worker has no open partition, so no partition can stall.
#[tokio::test]
async fn a_client_whose_connection_hangs_is_replaced() {
    let (fixture, cluster) = (OffsetsFixture::new(1).await, MockCluster::new(1).unwrap());
    cluster.create_topic("events", 1, 1).unwrap();
    let direct = cluster.bootstrap_servers();
    let record = Record::to("events").event_id("e").payload("{}");
    Publisher::new(&Kafka::new(&direct)).unwrap().publish(record).await.unwrap();
    let hang = Arc::new(Notify::new());
    let signal = Arc::clone(&hang);
    let proxy = Proxy::rewriting(move |client, server| {
        let forwarding = forward(client, server, Arc::clone(&signal));
        async { drop(forwarding.await) }
    })
    .await;
    let (host, port) = direct.split_once(':').unwrap();
    proxy.redirect_to(host, port.parse().unwrap());

    let refuse = "ALTER TABLE handstamp.progress ADD CONSTRAINT refuses CHECK (false)";
    sqlx::query(refuse).execute(fixture.pool()).await.unwrap();
    let kafka = Kafka::new(format!("{host}:{}", proxy.port()))
        .property("socket.timeout.ms", "300000")
        .property("session.timeout.ms", "10000");
    let builder = fixture.builder(kafka).state(Gate::open()).consume::<ledger>("events");
    let health = builder.health();
    let intervals = Intervals { inspect: Duration::from_millis(500), ..Intervals::default() };
    let mut running = Running::with_intervals(builder, intervals);
    let until_problem = async |text: &str| {
        eventually(SOON, async || {
            let problems = format!("{:?}", health.report().problems);
            ensure!(problems.contains(text), "{problems}");
            Ok(())
        })
        .await;
    };
    until_problem("refuses").await;
    hang.notify_waiters();
    until_problem("OperationTimedOut").await;
    let accept = "ALTER TABLE handstamp.progress DROP CONSTRAINT refuses";
    sqlx::query(accept).execute(fixture.pool()).await.unwrap();

    running.next(3 * SOON, |notice| matches!(notice, Notice::PartitionStarted { .. })).await;
    running.until_done(1).await;
    running.stop().await.expect("a clean stop");
}
