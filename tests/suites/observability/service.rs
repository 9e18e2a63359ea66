//! The service that `examples/service` gives people to copy.

use std::net::TcpListener;
use std::time::Duration;

use anyhow::ensure;
use handstamp_tests::{
    ChildProcess, PrivateKafka, Record, Signal, TestDatabase, TestTopic, binary, eventually,
};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::process::Command;

const SOON: Duration = Duration::from_mins(1);

/// A port that was free a moment ago.
fn port() -> u16 {
    let listener = TcpListener::bind("127.0.0.1:0").expect("there is a free port");
    listener.local_addr().expect("it has an address").port()
}

/// What is answered to a GET, its head included.
async fn get(port: u16, path: &str) -> anyhow::Result<String> {
    let mut stream = TcpStream::connect(("127.0.0.1", port)).await?;
    let request = format!("GET {path} HTTP/1.1\r\nhost: service\r\nconnection: close\r\n\r\n");
    stream.write_all(request.as_bytes()).await?;
    let mut answer = String::new();
    stream.read_to_string(&mut answer).await?;
    Ok(answer)
}

#[tokio::test]
async fn the_service_to_copy_credits_deposits_tells_how_it_is_and_stops_when_told() {
    let (kafka, database) = (PrivateKafka::launch().await, TestDatabase::new().await);
    let topic = TestTopic::named(kafka.brokers(), "wallet.deposits");
    topic.make(2).await;
    let (health, metrics) = (port(), port());
    let mut command = Command::new(binary("deposits"));
    command.env("DATABASE_URL", database.url()).env("KAFKA_BROKERS", kafka.brokers());
    command.env("BIND_ADDRESS", "127.0.0.1");
    command.env("HEALTH_PORT", health.to_string()).env("METRICS_PORT", metrics.to_string());
    let mut service = ChildProcess::spawn(command);
    for event in ["a", "b", "a"] {
        let payload = r#"{"account_id": 7, "amount": 5}"#;
        topic.produce(Record::new(payload).header("event_id", event)).await;
    }
    eventually(SOON, async || {
        let balance: i64 = sqlx::query_scalar("SELECT balance FROM accounts WHERE id = 7")
            .fetch_one(database.pool())
            .await?;
        ensure!(balance == 10, "the balance is {balance}");
        let figures = get(metrics, "/metrics").await?;
        ensure!(figures.contains(r#"disposition="duplicate""#), "{figures}");
        let ready = get(health, "/readyz").await?;
        ensure!(ready.starts_with("HTTP/1.1 200"), "{ready}");
        Ok(())
    })
    .await;
    for port in [health, metrics] {
        // Linux refuses this if the service listens on all addresses.
        TcpListener::bind(("127.0.0.2", port)).expect("the service listens on BIND_ADDRESS only");
    }
    service.signal(Signal::Terminate);
    let status = service.wait(SOON).await;
    assert!(status.success(), "{}", service.output());
}
