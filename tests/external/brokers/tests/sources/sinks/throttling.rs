//! A sink that a broker asks to slow down keeps its connection, refuses no event, and waits.
//!
//! The emulators never throttle, and a real overload would hit the tests that share the server. Stubs therefore give
//! each broker's answer.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, anyhow};
use aws_sdk_sqs::config::retry::RetryConfig;
use aws_sdk_sqs::config::{BehaviorVersion, Credentials, Region};
use handstamp::{
    Inbox, Message, NatsSink, PubSubSink, Record, RedisSink, ServiceBusSink, Sink, SnsSink, SqsSink, Text,
    Worker, apply, aws_sdk_sns, idempotent,
};
use handstamp_brokers::service_bus::{ServiceBusQueue, Settings, connection_string};
use handstamp_brokers::{Queue, sqs};
use sqlx::sqlite::SqliteConnectOptions;
use sqlx::{Sqlite, SqlitePool};
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::{TcpListener, TcpStream};

use crate::calls::reaches;
use crate::sinks::send;

/// More than twice the fake's credits, so that it throttles twice.
const EVENTS: u64 = 400;

type Socket = BufReader<TcpStream>;

/// What a stub answers to every publish.
#[derive(Clone, Copy)]
enum Reply {
    /// An HTTP status and body.
    Http(u16, &'static str),
    /// A gRPC status and message.
    Grpc(u8, &'static str),
    /// The JSON of a JetStream error.
    Nats(&'static str),
    /// A Redis error.
    Redis(&'static str),
}

struct Stub {
    address: SocketAddr,
    connections: AtomicUsize,
    publishes: AtomicUsize,
}

impl Stub {
    async fn start(reply: Reply) -> Result<Arc<Self>> {
        let listener = TcpListener::bind("127.0.0.1:0").await?;
        let stub =
            Arc::new(Self { address: listener.local_addr()?, connections: 0.into(), publishes: 0.into() });
        let shared = Arc::clone(&stub);
        tokio::spawn(async move {
            while let Ok((socket, _)) = listener.accept().await {
                shared.connections.fetch_add(1, Ordering::Relaxed);
                let (stub, socket) = (Arc::clone(&shared), BufReader::new(socket));
                tokio::spawn(async move {
                    match reply {
                        Reply::Http(status, body) => stub.serve_http(socket, status, body).await,
                        Reply::Grpc(status, message) => stub.serve_grpc(socket, status, message).await,
                        Reply::Nats(error) => stub.serve_nats(socket, error).await,
                        Reply::Redis(error) => stub.serve_redis(socket, error).await,
                    }
                });
            }
        });
        Ok(stub)
    }

    async fn answer_publish(&self, socket: &mut Socket, reply: impl AsRef<[u8]>) -> Result<()> {
        self.publishes.fetch_add(1, Ordering::Relaxed);
        Ok(socket.write_all(reply.as_ref()).await?)
    }

    async fn serve_http(&self, mut socket: Socket, status: u16, body: &str) -> Result<()> {
        let mut length = 0;
        loop {
            let line = read_line(&mut socket).await?.to_lowercase();
            if let Some(value) = line.strip_prefix("content-length: ") {
                length = value.parse()?;
            } else if line.is_empty() {
                socket.read_exact(&mut vec![0; length]).await?;
                let reply = format!("HTTP/1.1 {status} -\r\ncontent-length: {}\r\n\r\n{body}", body.len());
                self.answer_publish(&mut socket, reply).await?;
            }
        }
    }

    async fn serve_grpc(&self, mut socket: Socket, status: u8, message: &str) -> Result<()> {
        const PREFACE_BYTES: usize = 24;
        const SETTINGS: [u8; 9] = [0, 0, 0, 4, 0, 0, 0, 0, 0];
        const SETTINGS_ACK: [u8; 9] = [0, 0, 0, 4, 1, 0, 0, 0, 0];
        // `:status: 200` and three literals, in HPACK.
        let fields = [
            &b"\x88\0\x0ccontent-type\x10application/grpc\0\x0bgrpc-status\x01"[..],
            &[b'0' + status],
            b"\0\x0cgrpc-message",
            &[u8::try_from(message.len())?],
            message.as_bytes(),
        ]
        .concat();
        socket.read_exact(&mut [0; PREFACE_BYTES]).await?;
        socket.write_all(&SETTINGS).await?;
        loop {
            let (length_and_type, flags) = (socket.read_u32().await?, socket.read_u8().await?);
            let stream = socket.read_u32().await?.to_be_bytes();
            socket.read_exact(&mut vec![0; usize::try_from(length_and_type >> 8)?]).await?;
            match (length_and_type & 0xff, flags) {
                (4, 0) => socket.write_all(&SETTINGS_ACK).await?,
                // The last DATA frame of a request gets a HEADERS frame that ends the stream.
                (0, 1) => {
                    let head = [0, 0, u8::try_from(fields.len())?, 1, 5];
                    self.answer_publish(&mut socket, [&head[..], &stream[..], &fields[..]].concat()).await?;
                }
                _ => {}
            }
        }
    }

    async fn serve_nats(&self, mut socket: Socket, error: &str) -> Result<()> {
        const HEAD: &str = "NATS/1.0 429 Too Many Requests\r\n\r\n";
        socket.write_all(b"INFO {\"headers\":true,\"max_payload\":1048576,\"proto\":1}\r\n").await?;
        let message = format!(r#"{HEAD}{{"error":{error},"stream":"s","seq":0}}"#);
        let mut subscription = String::new();
        loop {
            let line = read_line(&mut socket).await?;
            let words: Vec<_> = line.split(' ').collect();
            match words[..] {
                ["PING"] => socket.write_all(b"PONG\r\n").await?,
                ["SUB", _, id] => id.clone_into(&mut subscription),
                ["HPUB", _, inbox, ..] => {
                    let reply = format!(
                        "HMSG {inbox} {subscription} {} {}\r\n{message}\r\n",
                        HEAD.len(),
                        message.len()
                    );
                    self.answer_publish(&mut socket, reply).await?;
                }
                _ => {}
            }
        }
    }

    async fn serve_redis(&self, mut socket: Socket, error: &str) -> Result<()> {
        loop {
            match read_line(&mut socket).await?.as_str() {
                "CLIENT" => socket.write_all(b"+OK\r\n").await?,
                "XADD" => self.answer_publish(&mut socket, format!("-{error}\r\n")).await?,
                _ => {}
            }
        }
    }

    /// Sends without a pause until a second publish arrives.
    async fn check(&self, mut sink: impl Sink, topic: &str) -> Result<()> {
        let started = Instant::now();
        reaches(2, async || {
            let records = ["0", "1"].map(|payload| Record::to(topic).key("a").payload(payload));
            assert_eq!(send(&mut sink, records).await?, "unknown pending");
            Ok(self.publishes.load(Ordering::Relaxed))
        })
        .await?;
        assert_eq!(self.connections.load(Ordering::Relaxed), 1, "the sink reconnected");
        assert!(started.elapsed() >= Duration::from_secs(1), "the sink did not wait");
        Ok(())
    }
}

async fn read_line(socket: &mut Socket) -> Result<String> {
    socket.lines().next_line().await?.context("the client disconnected")
}

#[tokio::test]
async fn nats_waits_after_too_many_requests() -> Result<()> {
    let stub = Stub::start(Reply::Nats(r#"{"code":429,"err_code":10167,"description":"too many requests"}"#))
        .await?;
    stub.check(NatsSink::new(format!("nats://{}", stub.address).as_str()), "t").await
}

#[tokio::test]
async fn redis_waits_while_it_is_busy_loading_or_full() -> Result<()> {
    for error in [
        "BUSY Redis is busy running a script.",
        "LOADING Redis is loading the dataset in memory",
        "OOM command not allowed when used memory > 'maxmemory'.",
    ] {
        let stub = Stub::start(Reply::Redis(error)).await?;
        stub.check(RedisSink::new(format!("redis://{}", stub.address)), "t").await?;
    }
    Ok(())
}

#[tokio::test]
async fn pubsub_waits_after_resource_exhausted() -> Result<()> {
    let stub = Stub::start(Reply::Grpc(8, "Quota exceeded")).await?;
    Box::pin(stub.check(PubSubSink::new().emulator(&stub.address.to_string()), "projects/p/topics/t")).await
}

#[tokio::test]
async fn sqs_waits_after_a_throttled_entry_or_request() -> Result<()> {
    for reply in [
        Reply::Http(
            200,
            r#"{"Successful":[],"Failed":[{"Id":"0","SenderFault":true,"Code":"RequestThrottled"}]}"#,
        ),
        Reply::Http(400, r#"{"__type":"com.amazonaws.sqs#KmsThrottled"}"#),
        Reply::Http(400, r#"{"__type":"RequestLimitExceeded"}"#),
        Reply::Http(403, r#"{"__type":"com.amazonaws.sqs#RequestThrottled"}"#),
        Reply::Http(429, ""),
    ] {
        let stub = Stub::start(reply).await?;
        let url = format!("http://{}", stub.address);
        let config = sqs::client(&url).config().to_builder().retry_config(RetryConfig::disabled());
        let sink = SqsSink::new().client(aws_sdk_sqs::Client::from_conf(config.build()));
        Box::pin(stub.check(sink, &format!("{url}/0/t.fifo"))).await?;
    }
    Ok(())
}

#[tokio::test]
async fn an_error_of_the_whole_queue_or_topic_is_no_records_fault() -> Result<()> {
    for reply in [
        Reply::Http(400, r#"{"__type":"com.amazonaws.sqs#KmsDisabled"}"#),
        Reply::Http(400, r#"{"__type":"KMS.NotFoundException"}"#),
        Reply::Http(400, r#"{"__type":"RequestExpired"}"#),
        Reply::Http(
            200,
            r#"{"Successful":[],"Failed":[{"Id":"0","SenderFault":true,"Code":"KMS.DisabledException"}]}"#,
        ),
    ] {
        let url = format!("http://{}", Stub::start(reply).await?.address);
        let config = sqs::client(&url).config().to_builder().retry_config(RetryConfig::disabled());
        let mut sink = SqsSink::new().client(aws_sdk_sqs::Client::from_conf(config.build()));
        assert_eq!(
            Box::pin(send(&mut sink, [Record::to(format!("{url}/0/t")).payload("0")])).await?,
            "Topic"
        );
    }
    let mut sink = PubSubSink::new()
        .emulator(&Stub::start(Reply::Grpc(3, "Invalid resource name given")).await?.address.to_string());
    assert_eq!(
        Box::pin(send(&mut sink, [Record::to("projects/p/topics/2024").payload("0")])).await?,
        "Topic"
    );
    Ok(())
}

#[tokio::test]
async fn sns_waits_after_a_throttled_entry_or_request() -> Result<()> {
    const ENTRY: &str = "<PublishBatchResponse><PublishBatchResult><Failed><member><Id>0</Id><Code>Throttled</Code>\
        <SenderFault>true</SenderFault></member></Failed></PublishBatchResult></PublishBatchResponse>";
    for reply in [
        Reply::Http(200, ENTRY),
        Reply::Http(400, "<ErrorResponse><Error><Code>KMSThrottling</Code></Error></ErrorResponse>"),
        Reply::Http(429, ""),
    ] {
        let stub = Stub::start(reply).await?;
        let config = aws_sdk_sns::Config::builder()
            .behavior_version(BehaviorVersion::latest())
            .http_client(aws_smithy_http_client::Builder::new().build_http())
            .endpoint_url(format!("http://{}", stub.address))
            .region(Region::new("us-east-1"))
            .credentials_provider(Credentials::new("test", "test", None, None, "test"))
            .retry_config(RetryConfig::disabled());
        let sink = SnsSink::new().client(aws_sdk_sns::Client::from_conf(config.build()));
        Box::pin(stub.check(sink, "arn:aws:sns:us-east-1:0:t.fifo")).await?;
    }
    Ok(())
}

#[idempotent(consumer = "bursts", key = header("event_id"))]
async fn burst(Text(topic): Text, inbox: &mut Inbox<Sqlite>) -> sqlx::Result<()> {
    for number in 0..EVENTS {
        inbox.publish(Record::to(&topic).payload(number.to_string()).via("billing")).await?;
    }
    Ok(())
}

/// Reads a counter that the fake adds to a metered queue's description.
async fn counter(queue: &ServiceBusQueue, name: &str) -> Result<u64> {
    let admin = queue.source()?.admin()?;
    let entry = admin.request(reqwest::Method::GET, queue.name(), String::new()).await;
    let entry = entry.map_err(|error| anyhow!(error))?;
    let (_, rest) = entry.split_once(&format!("<{name}>")).context("the entry has no such counter")?;
    Ok(rest.split('<').next().unwrap_or_default().parse()?)
}

#[tokio::test]
async fn on_the_fake_a_relay_keeps_its_service_bus_link_and_waits() -> Result<()> {
    let other = "<UserMetadata>metered</UserMetadata>";
    let queue = ServiceBusQueue::with_settings(Settings { other, ..Settings::default() }).await?;
    let directory = tempfile::tempdir()?;
    let options = SqliteConnectOptions::new()
        .filename(directory.path().join("inbox.db"))
        .create_if_missing(true)
        .busy_timeout(Duration::from_mins(1));
    let pool = SqlitePool::connect_with(options).await?;
    handstamp::migrate(&pool).await?;
    apply::<burst>(&pool, &Message::builder().header("event_id", "1").payload(queue.name()).build()).await?;

    let sink = ServiceBusSink::new(connection_string()?);
    let worker = Worker::builder(pool).consume_enqueued::<burst>().publish_to("billing", sink);
    let (stop, stopped) = tokio::sync::oneshot::channel::<()>();
    let worker =
        tokio::spawn(worker.with_graceful_shutdown(async { stopped.await.unwrap_or_default() }).run());
    reaches(EVENTS, async || queue.backlog().await).await?;
    drop(stop);
    worker.await??;

    let (senders, rejected) = (counter(&queue, "Senders").await?, counter(&queue, "RejectedSends").await?);
    println!("{senders} link(s), {rejected} rejected send(s)");
    assert_eq!((queue.backlog().await?, senders), (EVENTS, 1));
    // Each of the two pauses costs at most the batch that was in flight.
    assert!((2..=200).contains(&rejected), "{rejected}");
    queue.delete().await
}
