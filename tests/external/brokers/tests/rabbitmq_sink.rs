//! The RabbitMQ sink behind a proxy that slows or blocks its connection.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use anyhow::{Context, Result, anyhow, ensure};
use handstamp::sink::{NewEvent, Sent, Sink};
use handstamp::{RabbitMqSink, Record};
use handstamp_brokers::rabbitmq::RabbitQueue;
use handstamp_brokers::{Queue, unique_name, variable};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{Mutex, watch};

const LIMIT: Duration = Duration::from_secs(3);
/// The frames `connection.blocked`, with an empty reason, and `connection.unblocked`.
const BLOCKED: &[u8] = &[1, 0, 0, 0, 0, 0, 5, 0, 10, 0, 60, 0, 0xce];
const UNBLOCKED: &[u8] = &[1, 0, 0, 0, 0, 0, 4, 0, 10, 0, 61, 0xce];
/// Occurs in the payload of every event.
const FILLER: u8 = b'~';

/// Forwards connections to the broker. A real alarm would block the tests that share the server.
struct Proxy {
    url: String,
    connections: Arc<AtomicUsize>,
    /// While it is set, a connection that publishes is told that it is blocked, and is no longer read.
    alarm: watch::Sender<bool>,
}

impl Proxy {
    /// Starts a proxy that pauses this long per 10 kB that a client sends.
    async fn start(pause: Duration) -> Result<Self> {
        let (url, listener) = (variable("RABBITMQ_URL")?, TcpListener::bind("127.0.0.1:0").await?);
        let broker = url.split(['@', '/']).nth(3).context("RABBITMQ_URL has no address")?.to_owned();
        let url = url.replace(&broker, &listener.local_addr()?.to_string());
        let proxy = Self { url, connections: Arc::default(), alarm: watch::Sender::new(false) };
        let (connections, alarm) = (proxy.connections.clone(), proxy.alarm.subscribe());
        tokio::spawn(async move {
            while let Ok((client, _)) = listener.accept().await {
                connections.fetch_add(1, Ordering::Relaxed);
                tokio::spawn(forward(client, broker.clone(), pause, alarm.clone()));
            }
        });
        Ok(proxy)
    }
}

async fn forward(
    client: TcpStream,
    broker: String,
    pause: Duration,
    mut alarm: watch::Receiver<bool>,
) -> Result<()> {
    let ((mut from_client, to_client), (mut from_broker, mut to_broker)) =
        (client.into_split(), TcpStream::connect(broker).await?.into_split());
    let to_client = Mutex::new(to_client);
    let requests = async {
        let mut buffer = vec![0; 10_000];
        while let length @ 1.. = from_client.read(&mut buffer).await? {
            if *alarm.borrow() && buffer[..length].windows(8).any(|bytes| bytes == [FILLER; 8]) {
                to_client.lock().await.write_all(BLOCKED).await?;
                alarm.wait_for(|is_set| !is_set).await.map(drop)?;
                to_client.lock().await.write_all(UNBLOCKED).await?;
            }
            to_broker.write_all(&buffer[..length]).await?;
            tokio::time::sleep(pause * u32::try_from(length)? / 10_000).await;
        }
        Ok(())
    };
    // Copies whole frames, so that a notice never lands inside one.
    let responses = async {
        let mut header = [0; 7];
        while from_broker.read_exact(&mut header).await.is_ok() {
            let mut rest = vec![0; usize::try_from(u32::from_be_bytes(header[3..].try_into()?))? + 1];
            from_broker.read_exact(&mut rest).await?;
            to_client.lock().await.write_all(&[&header[..], &rest].concat()).await?;
        }
        Ok(())
    };
    tokio::select! { result = requests => result, result = responses => result }
}

fn events<'a>(topics: impl IntoIterator<Item = &'a str>, bytes: usize) -> Result<Vec<NewEvent>> {
    let records = topics.into_iter().map(|topic| Record::to(topic).payload(vec![FILLER; bytes]));
    Ok(records.map(|record| record.into_event(unique_name)).collect::<Result<_, _>>()?)
}

async fn send(sink: &mut RabbitMqSink, events: &[NewEvent]) -> Result<Vec<Sent>> {
    sink.send(&Vec::from_iter(events), LIMIT).await.map_err(|error| anyhow!(error))
}

/// Sends the events that are not acknowledged again, as the relay does.
async fn send_all(sink: &mut RabbitMqSink, mut events: Vec<NewEvent>) -> Result<()> {
    for _ in 0..20 {
        let mut results = send(sink, &events).await?.into_iter();
        events.retain(|_| !matches!(results.next(), Some(Sent::Acknowledged)));
        if events.is_empty() {
            break;
        }
        tokio::time::sleep(Duration::from_millis(200)).await;
    }
    ensure!(events.is_empty(), "{} events are left", events.len());
    Ok(())
}

#[tokio::test]
async fn a_slow_broker_receives_a_round_that_outlasts_the_limit() -> Result<()> {
    let (queue, proxy) =
        (RabbitQueue::create("classic").await?, Proxy::start(Duration::from_millis(8)).await?);
    send_all(&mut RabbitMqSink::new(&proxy.url), events([queue.name(); 200], 40_000)?).await?;
    let received = queue.backlog().await?;
    assert!((200..400).contains(&received), "{received}");
    queue.delete().await
}

#[tokio::test]
async fn a_timeout_keeps_the_confirms_and_returns_that_arrived() -> Result<()> {
    let (queue, proxy) =
        (RabbitQueue::create("classic").await?, Proxy::start(Duration::from_millis(100)).await?);
    let events = events([queue.name(), "missing"].repeat(50), 10_000)?;
    let results = send(&mut RabbitMqSink::new(&proxy.url), &events).await?;
    assert!(
        matches!(results[..], [Sent::Acknowledged, Sent::Refused { .. }, .., Sent::Unknown(_)]),
        "{results:?}"
    );
    assert!(!results.iter().skip(1).step_by(2).any(|sent| matches!(sent, Sent::Acknowledged)), "{results:?}");
    queue.delete().await
}

#[tokio::test]
async fn an_alarm_is_waited_out_on_one_connection() -> Result<()> {
    let (queue, proxy) = (RabbitQueue::create("classic").await?, Proxy::start(Duration::ZERO).await?);
    let (mut sink, events) = (RabbitMqSink::new(&proxy.url), events([queue.name(); 10], 100)?);
    proxy.alarm.send_replace(true);
    for _ in 0..4 {
        let results = send(&mut sink, &events).await?;
        std::assert_matches!(&results[0], Sent::Unknown(error) if error.contains("alarm"));
    }
    proxy.alarm.send_replace(false);
    send_all(&mut sink, events).await?;
    assert_eq!(proxy.connections.load(Ordering::Relaxed), 1);
    let received = queue.backlog().await?;
    assert!((10..=20).contains(&received), "{received}");
    queue.delete().await
}
