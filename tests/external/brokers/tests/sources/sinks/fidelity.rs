//! Sends each kind of record through each sink, and reads it back with the same broker's source.
//!
//! It must arrive with the same payload, key, id and headers, unless the broker's table lists it. A listed change must
//! be named on the sink's page.

use std::fmt;
use std::time::Duration;

use anyhow::{Context, Result, anyhow, ensure};
use handstamp::sink::{NewEvent, RefusalScope, Sent};
use handstamp::source::Settle;
use handstamp::{
    Message, NatsSink, PubSubSink, RabbitMqSink, Record, RedisSink, ServiceBusSink, Sink, SnsSink, Source,
    SqsSink,
};
use handstamp_brokers::nats::NatsQueue;
use handstamp_brokers::pubsub::PubSubQueue;
use handstamp_brokers::rabbitmq::RabbitQueue;
use handstamp_brokers::redis::RedisQueue;
use handstamp_brokers::service_bus::{ServiceBusQueue, connection_string};
use handstamp_brokers::sqs::Emulator::ElasticMq;
use handstamp_brokers::sqs::{SqsQueue, sns_client};
use handstamp_brokers::{Queue, unique_name, variable};
use handstamp_core::batches::unit_name;

use self::Change::{EmptyHeader, EmptyPayload, HashedKey, HeaderAsKey, IdAsKey, NoHeader, NoKey, TopicAsKey};
use self::Exception::{Changed, Refused};
use crate::calls::{opened, settle, take};

/// The header that most kinds of record vary.
const HEADER: &str = "h";

/// Returns each kind of record, by name.
fn kinds(topic: &str) -> Result<Vec<(&'static str, NewEvent)>> {
    let bare = || Record::to(topic);
    let plain = || bare().key("k").payload("p");
    let numbered =
        |count| (0..count).fold(plain(), |record, number| record.header(format!("h{number}"), "v"));
    let cloud_event = |prefix: &str| {
        [("specversion", "1.0"), ("id", "1"), ("source", "/a b"), ("type", "a.b"), ("subject", "é")]
            .into_iter()
            .fold(plain(), |record, (name, value)| record.header(format!("{prefix}{name}"), value))
            .header("content-type", "application/json; charset=utf-8")
    };
    let records = [
        ("no headers", plain()),
        ("tombstone", bare().key("k")),
        ("empty payload", plain().payload("")),
        ("binary payload", plain().payload((0..=u8::MAX).collect::<Vec<_>>())),
        ("Latin-1 payload", plain().payload(*b"caf\xe9")),
        ("control characters in payload", plain().payload("a\0\x01\x1b\x7fb")),
        ("Unicode payload", plain().payload("\u{feff}é e\u{301} \u{85}\u{2028}\u{fffd}🦀")),
        ("markup in payload", plain().payload(r#"<a b="c">&amp; %20+\u0041\n ]]>"#)),
        ("whitespace around payload", plain().payload(" \t\r\np\r\r\n ")),
        ("blank payload", plain().payload(" ")),
        ("large payload", plain().payload("x".repeat(200_000))),
        ("encoded payload", plain().header("content-encoding", "gzip")),
        ("no key", bare().payload("p")),
        ("empty key", plain().key("")),
        ("binary key", plain().key([0, 255])),
        ("Unicode key", plain().key("Clé 🦀")),
        ("control characters in key", plain().key("a\0\x01b")),
        ("whitespace around key", plain().key(" k ")),
        ("key of 128 bytes", plain().key("k".repeat(128))),
        ("key of 129 bytes", plain().key("k".repeat(129))),
        ("key of 1025 bytes", plain().key("k".repeat(1025))),
        ("Unicode id", plain().event_id("É 🦀")),
        ("whitespace around id", plain().event_id(" e ")),
        ("id of 300 bytes", plain().event_id("e".repeat(300))),
        ("empty header", plain().header(HEADER, "")),
        ("repeated header", plain().header(HEADER, "2").header(HEADER, "1").header(HEADER, "2")),
        ("binary header", plain().header(HEADER, [0, 255])),
        ("Unicode header", plain().header(HEADER, "é 🦀")),
        ("control characters in header", plain().header(HEADER, "a\0\x01\tb")),
        ("lines in header", plain().header(HEADER, "a\r\nb: c")),
        ("whitespace around header", plain().header(HEADER, " v\t")),
        ("numeric header", plain().header(HEADER, "007.50")),
        ("header of 2000 bytes", plain().header(HEADER, "v".repeat(2000))),
        ("8 headers", numbered(8)),
        ("99 headers", numbered(99)),
        ("100 headers", numbered(100)),
        ("unsorted headers", plain().header("z", "1").header("a", "2").header("m", "3")),
        ("names in two cases", plain().header("Trace-ID", "1").header("trace-id", "2")),
        ("empty name", plain().header("", "v")),
        ("Unicode name", plain().header("é", "v")),
        ("whitespace around name", plain().header(" h ", "v")),
        ("name of 300 bytes", plain().header("h".repeat(300), "v")),
        ("CloudEvent for Kafka", cloud_event("ce_")),
        ("CloudEvent for HTTP", cloud_event("ce-")),
        ("CloudEvent for AMQP", cloud_event("cloudEvents:")),
        (
            "structured CloudEvent",
            plain().header("content-type", "application/cloudevents+json").payload("{}"),
        ),
        ("header `key`", plain().header("key", "other")),
        ("header `key` without a key", bare().payload("p").header("key", "other")),
        ("own headers in capitals", plain().header("KEY", "other").header("EVENT_ID", "other")),
        ("header `payload`", plain().header("payload", "v")),
        ("header `amqp.routing_key`", plain().header("amqp.routing_key", "v")),
        ("header `BCC`", plain().header("BCC", "v")),
        ("header `x-delivery-count`", plain().header("x-delivery-count", "7")),
        ("header `x-acquired-count`", plain().header("x-acquired-count", "7")),
        ("header `x-death`", plain().header("x-death", "v")),
        ("header `Nats-Msg-Id`", plain().header("Nats-Msg-Id", "v")),
        ("header `Nats-Subject`", plain().header("Nats-Subject", "v")),
        ("header `Nats-Pin-Id`", plain().header("Nats-Pin-Id", "v")),
        ("header `Nats-Request-Info`", plain().header("Nats-Request-Info", "v")),
        ("header `Status`", plain().header("Status", "404").header("Description", "v")),
    ];
    let mut kinds = Vec::new();
    for (name, record) in records {
        kinds.push((name, record.into_event(unique_name)?));
    }
    // `Record` has no null headers, but a sink that wraps another can add one.
    let headers = Message::builder().null_header(HEADER).build().headers();
    kinds.push(("null header", NewEvent { headers, ..plain().into_event(unique_name)? }));
    Ok(kinds)
}

/// What happens to a record that does not arrive as it was sent.
#[derive(Clone, Copy, Debug)]
enum Exception {
    /// It stays in the outbox, with an error that contains this text.
    Refused(&'static str),
    /// It arrives changed, and the broker's page or the page on all sinks says so in these words.
    Changed(Change, &'static str),
}

#[derive(Clone, Copy, Debug)]
enum Change {
    EmptyPayload,
    NoKey,
    HashedKey,
    IdAsKey,
    TopicAsKey,
    HeaderAsKey,
    NoHeader,
    EmptyHeader,
}

/// Each exception, with the kinds of record that it applies to.
type Exceptions = &'static [(Exception, &'static [&'static str])];

struct Broker {
    /// The file in `docs/sources`.
    page: &'static str,
    /// The headers that a message gains. `key` must then equal the record's key.
    adds: &'static [&'static str],
    keeps_header_order: bool,
    exceptions: &'static [Exceptions],
}

const EMPTY_TOMBSTONE: Exception = Changed(
    EmptyPayload,
    "On RabbitMQ, Redis, NATS, Pub/Sub and Service Bus, a tombstone arrives with an empty payload",
);
const EMPTY_NULL: Exception = Changed(EmptyHeader, "A null header arrives with an empty value");
const HEADER_BECOMES_KEY: Exception = Changed(HeaderAsKey, "a header `key` becomes the key");
const UNORDERED_HEADERS: &str = "Headers lose their order";

const RABBITMQ: Broker = Broker {
    page: "rabbitmq.md",
    adds: &["key", "amqp.routing_key"],
    keeps_header_order: false,
    exceptions: &[&[
        (EMPTY_TOMBSTONE, &["tombstone"]),
        (HEADER_BECOMES_KEY, &["header `key` without a key"]),
        (
            Changed(NoHeader, "drops `x-delivery-count` and `x-acquired-count`"),
            &["header `x-delivery-count`", "header `x-acquired-count`"],
        ),
        (Refused("only once"), &["repeated header", "header `key`"]),
        (Refused("255 bytes"), &["name of 300 bytes"]),
        (Refused("BCC"), &["header `BCC`"]),
    ]],
};

const NATS: Broker = Broker {
    page: "nats.md",
    adds: &["key", "Nats-Msg-Id", "Nats-Subject"],
    keeps_header_order: false,
    exceptions: &[&[
        (EMPTY_TOMBSTONE, &["tombstone"]),
        (EMPTY_NULL, &["null header"]),
        (HEADER_BECOMES_KEY, &["header `key` without a key"]),
        (Changed(TopicAsKey, "or else the subject does"), &["no key"]),
        (
            Changed(NoHeader, "may act on or remove a header whose name starts with `Nats-`"),
            &["header `Nats-Subject`", "header `Nats-Pin-Id`", "header `Nats-Request-Info`"],
        ),
        (Refused("the sink sets header"), &["header `key`", "header `Nats-Msg-Id`"]),
        (
            Refused("NATS cannot carry header"),
            &[
                "binary key",
                "whitespace around key",
                "whitespace around id",
                "binary header",
                "lines in header",
                "whitespace around header",
                "empty name",
                "Unicode name",
                "whitespace around name",
                "CloudEvent for AMQP",
            ],
        ),
    ]],
};

const REDIS: Broker = Broker {
    page: "redis.md",
    adds: &["key"],
    keeps_header_order: true,
    exceptions: &[&[
        (EMPTY_TOMBSTONE, &["tombstone"]),
        (EMPTY_NULL, &["null header"]),
        (HEADER_BECOMES_KEY, &["header `key` without a key"]),
        (Refused("the sink sets field"), &["header `key`", "header `payload`"]),
    ]],
};

/// The exceptions of standard and FIFO queues, and of SNS. The emulators accept attribute names that AWS rejects.
const AWS: Exceptions = &[
    (HEADER_BECOMES_KEY, &["header `key` without a key"]),
    (Changed(NoHeader, "Empty and null headers are omitted"), &["empty header", "null header"]),
    (
        Refused("SQS needs a payload of non-empty text"),
        &["tombstone", "empty payload", "binary payload", "Latin-1 payload", "control characters in payload"],
    ),
    (Refused("only once"), &["repeated header", "header `key`"]),
    (Refused("SQS allows 10 attributes"), &["99 headers", "100 headers"]),
];

const AWS_FIFO: Exceptions = &[
    (Changed(IdAsKey, "the event's id for a record without a key"), &["no key"]),
    (Changed(HashedKey, "a hash for an empty key"), &["empty key"]),
];

const SQS: Broker = Broker {
    page: "sqs.md",
    adds: &["key"],
    keeps_header_order: false,
    exceptions: &[AWS, &[(Changed(NoKey, "An empty key is omitted"), &["empty key"])]],
};

const SQS_FIFO: Broker = Broker { exceptions: &[AWS, AWS_FIFO], ..SQS };

const PUBSUB: Broker = Broker {
    page: "pubsub.md",
    adds: &[],
    keeps_header_order: false,
    exceptions: &[&[
        (EMPTY_TOMBSTONE, &["tombstone"]),
        (EMPTY_NULL, &["null header"]),
        (
            Changed(HashedKey, "hashed if it is empty, binary or longer than 1,024 bytes"),
            &["empty key", "binary key", "key of 1025 bytes"],
        ),
        (Refused("only once"), &["repeated header"]),
        (Refused("needs text"), &["binary header"]),
        (Refused("allows 100 attributes"), &["100 headers"]),
        (Refused("cannot carry header"), &["header of 2000 bytes", "empty name", "name of 300 bytes"]),
    ]],
};

const SERVICE_BUS: Broker = Broker {
    page: "service-bus.md",
    adds: &[],
    keeps_header_order: false,
    exceptions: &[&[
        (EMPTY_TOMBSTONE, &["tombstone"]),
        (EMPTY_NULL, &["null header"]),
        (Changed(IdAsKey, "The key, or else the event's id"), &["no key", "header `key` without a key"]),
        (
            Changed(HashedKey, "hashed if it is empty, binary or longer than 128 bytes"),
            &["empty key", "binary key", "key of 129 bytes", "key of 1025 bytes"],
        ),
        (Refused("only once"), &["repeated header"]),
        (Refused("needs text"), &["binary header"]),
    ]],
};

#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
struct Bytes(Vec<u8>);

impl Bytes {
    fn new(bytes: &[u8]) -> Self {
        Self(bytes.to_vec())
    }
}

impl fmt::Debug for Bytes {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let start = &self.0[..self.0.len().min(70)];
        write!(f, "`{}` ({} bytes)", start.escape_ascii(), self.0.len())
    }
}

/// What a handler sees of a record.
#[derive(Debug, PartialEq)]
struct Content {
    payload: Option<Bytes>,
    key: Option<Bytes>,
    ids: Vec<Option<Bytes>>,
    headers: Vec<(Bytes, Option<Bytes>)>,
}

impl Content {
    fn sent(event: &NewEvent, change: Option<Change>) -> Self {
        let id = Bytes::new(event.event_id.as_bytes());
        let headers = event.headers.iter().map(|(name, value)| (Bytes::new(name), value.map(Bytes::new)));
        let mut content = Self {
            payload: event.payload.clone().map(Bytes),
            key: event.key.clone().map(Bytes),
            ids: vec![Some(id.clone())],
            headers: headers.collect(),
        };
        match change {
            None => {}
            Some(EmptyPayload) => content.payload = Some(Bytes::new(b"")),
            Some(NoKey) => content.key = None,
            Some(HashedKey) => {
                content.key = content.key.map(|key| Bytes(unit_name(&key.0, |_| false).into()));
            }
            Some(IdAsKey) => content.key = Some(id),
            Some(TopicAsKey) => content.key = Some(Bytes::new(event.topic.as_bytes())),
            Some(HeaderAsKey) => content.key.clone_from(&content.headers[0].1),
            Some(NoHeader) => content.headers.clear(),
            Some(EmptyHeader) => content.headers[0].1 = Some(Bytes::new(b"")),
        }
        content
    }

    /// Leaves out the headers that the broker `adds`, unless the record is `expected` to have them.
    fn received(message: &Message, adds: &[&str], expected: &Self) -> Self {
        let key = message.key().map(Bytes::new);
        let mut content =
            Self { payload: message.payload().map(Bytes::new), key, ids: Vec::new(), headers: Vec::new() };
        for (name, value) in &message.headers() {
            let is_added = adds.iter().any(|added| added.as_bytes() == name)
                && expected.headers.iter().all(|(own, _)| own.0 != name)
                && (name != b"key" || value == message.key());
            if name == b"event_id" {
                content.ids.push(value.map(Bytes::new));
            } else if !is_added {
                content.headers.push((Bytes::new(name), value.map(Bytes::new)));
            }
        }
        content
    }
}

impl Broker {
    fn exceptions(&self) -> impl Iterator<Item = (&'static str, Exception)> {
        let rows = self.exceptions.iter().flat_map(|rows| rows.iter());
        rows.flat_map(|&(exception, kinds)| kinds.iter().map(move |&kind| (kind, exception)))
    }

    /// Sends each kind of record, and fails with all the cells that differ from the table.
    async fn check(&self, queue: &impl Queue, topic: &str, mut sink: impl Sink) -> Result<()> {
        let (source, mut differences) = (opened(queue).await?, Vec::new());
        for (kind, event) in kinds(topic)? {
            let exception = self.exceptions().find(|(name, _)| *name == kind).map(|(_, exception)| exception);
            let mut results =
                sink.send(&[&event], Duration::from_mins(1)).await.map_err(|error| anyhow!(error))?;
            match (results.remove(0), exception) {
                (Sent::Refused { error, refused: RefusalScope::Record }, Some(Refused(reason)))
                    if error.contains(reason) => {}
                (Sent::Acknowledged, _) => {
                    let received =
                        take(&source, 1).await.with_context(|| format!("{kind}: {differences:#?}"))?;
                    settle(&source, &received, Settle::Ack).await;
                    let difference = match &received[0].malformed {
                        Some(reason) => Some(format!("parked: {reason}")),
                        None => self.compare(&event, &received[0].message, exception),
                    };
                    differences.extend(difference.map(|difference| format!("{kind}: {difference}")));
                }
                (sent, _) => differences.push(format!("{kind}: expected {exception:?}, got {sent:?}")),
            }
        }
        source.close().await;
        queue.delete().await?;
        ensure!(differences.is_empty(), "{}", differences.join("\n"));
        Ok(())
    }

    fn compare(&self, event: &NewEvent, message: &Message, exception: Option<Exception>) -> Option<String> {
        let change = match exception {
            Some(Refused(_)) => return Some("no longer refused".to_owned()),
            Some(Changed(change, _)) => Some(change),
            None => None,
        };
        let mut expected = Content::sent(event, change);
        let mut received = Content::received(message, self.adds, &expected);
        if !self.keeps_header_order {
            // The sort is stable, so the values of a repeated header must keep their order.
            for content in [&mut expected, &mut received] {
                content.headers.sort_by(|left, right| left.0.cmp(&right.0));
            }
        }
        (expected != received).then(|| format!("expected {expected:?}, got {received:?}"))
    }
}

#[test]
fn each_page_names_the_changes_of_its_sink() -> Result<()> {
    const ALL_SINKS: &str = include_str!("../../../../../../docs/reference/external-calls.md");
    let kinds = kinds("t")?;
    for broker in [RABBITMQ, NATS, REDIS, SQS, SQS_FIFO, PUBSUB, SERVICE_BUS] {
        let path = format!("{}/../../../docs/sources/{}", env!("CARGO_MANIFEST_DIR"), broker.page);
        let page = std::fs::read_to_string(path)?;
        let section = page.split("\n## ").find(|section| section.starts_with("Publish"));
        let parts = [section.context("no section on publishing")?, ALL_SINKS];
        let text = parts.into_iter().flat_map(str::split_whitespace).collect::<Vec<_>>().join(" ");
        let names = |words: &str| assert!(text.contains(words), "{} does not say: {words}", broker.page);
        if !broker.keeps_header_order {
            names(UNORDERED_HEADERS);
        }
        for (kind, exception) in broker.exceptions() {
            assert!(kinds.iter().any(|(name, _)| *name == kind), "no such kind of record: {kind}");
            if let Changed(_, words) = exception {
                names(words);
            }
        }
    }
    Ok(())
}

macro_rules! round_trip {
    ($name:ident, $broker:expr, $queue:ident = $create:expr, $topic:expr, $sink:expr) => {
        #[tokio::test]
        async fn $name() -> Result<()> {
            let $queue = $create.await?;
            Box::pin($broker.check(&$queue, $topic, $sink)).await
        }
    };
}

round_trip!(
    records_survive_a_classic_rabbitmq_queue,
    RABBITMQ,
    queue = RabbitQueue::create("classic"),
    queue.name(),
    RabbitMqSink::new(variable("RABBITMQ_URL")?)
);
round_trip!(
    records_survive_a_rabbitmq_quorum_queue,
    RABBITMQ,
    queue = RabbitQueue::create("quorum"),
    queue.name(),
    RabbitMqSink::new(variable("RABBITMQ_URL")?)
);
round_trip!(
    records_survive_nats,
    NATS,
    queue = NatsQueue::ordered(),
    &queue.subject("a"),
    NatsSink::new(variable("NATS_URL")?)
);
round_trip!(
    records_survive_redis,
    REDIS,
    queue = RedisQueue::create(),
    queue.name(),
    RedisSink::new(variable("REDIS_URL")?)
);
round_trip!(
    records_survive_a_standard_sqs_queue,
    SQS,
    queue = SqsQueue::standard(ElasticMq),
    queue.name(),
    SqsSink::new().client(ElasticMq.client()?)
);
round_trip!(
    records_survive_an_sqs_fifo_queue,
    SQS_FIFO,
    queue = SqsQueue::fifo(ElasticMq),
    queue.name(),
    SqsSink::new().client(ElasticMq.client()?)
);
round_trip!(
    records_survive_sns,
    SQS_FIFO,
    queue = SqsQueue::behind_fifo_sns(),
    queue.topic()?,
    SnsSink::new().client(sns_client()?)
);
round_trip!(
    records_survive_pubsub,
    PUBSUB,
    queue = PubSubQueue::create(),
    &queue.topic,
    PubSubSink::new().emulator(&variable("PUBSUB_EMULATOR_HOST")?)
);
round_trip!(
    records_survive_service_bus,
    SERVICE_BUS,
    queue = ServiceBusQueue::create(),
    queue.name(),
    ServiceBusSink::new(connection_string()?)
);
