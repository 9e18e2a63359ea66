//! Events that the releases processed for the fixtures and that the tests deliver again.

use std::time::{Duration, SystemTime};

use handstamp_tests::Record;
use serde_json::{Value, json};

use super::database::Dialect;
use super::release::Release;

/// An event for one consumer of the service.
#[derive(Clone)]
pub struct Event {
    pub consumer: &'static str,
    pub id: String,
    payload: String,
}

impl Event {
    /// The payload is built as text because its fingerprint depends on the order of its fields.
    fn with_fields(consumer: &'static str, id: &str, fields: &str) -> Self {
        Self { consumer, id: id.to_owned(), payload: format!(r#"{{"to":"{consumer}"{fields}}}"#) }
    }

    pub fn new(consumer: &'static str, id: &str) -> Self {
        Self::with_fields(consumer, id, "")
    }

    /// An event that fails during the recorder's simulated outage and succeeds afterwards.
    pub fn fragile(consumer: &'static str, id: &str) -> Self {
        Self::with_fields(consumer, id, r#","fragile":true"#)
    }

    /// An event that the handlers of `held-worker` postpone during the outage.
    pub fn postponed(consumer: &'static str, id: &str) -> Self {
        Self::with_fields(consumer, id, r#","fragile":true,"invoice":"""#)
    }

    /// An event that fails in every process for this long from now.
    pub fn failing_for(consumer: &'static str, id: &str, duration: Duration) -> Self {
        Self::with_fields(consumer, id, &format!(r#","fails_until":{}"#, json!(SystemTime::now() + duration)))
    }

    pub fn versioned(consumer: &'static str, version: u8) -> Self {
        Self::with_fields(consumer, &format!("v{version}"), &format!(r#","entity":7,"version":{version}"#))
    }

    /// A profile whose version is a time.
    pub fn dated(hour: u8) -> Self {
        let fields = format!(r#","entity":8,"version":"2025-01-01T{hour:02}:00:00Z""#);
        Self::with_fields("profiles", &format!("h{hour}"), &fields)
    }

    /// A profile with a number for the entity whose versions are times.
    pub fn undated() -> Self {
        Self::with_fields("profiles", "undated", r#","entity":8,"version":1767225600000"#)
    }

    /// An event of `archives` from this year.
    pub fn archived(id: &str, year: u16) -> Self {
        Self::with_fields("archives", id, &format!(r#","at":"{year}-01-01T00:00:00Z""#))
    }

    /// An order that stores a result, writes to the outbox and enqueues a report.
    pub fn invoiced() -> Self {
        Self::with_fields("orders", "invoiced", r#","invoice":"invoice 42""#)
    }

    /// A reading that publishes to this topic.
    pub fn publishing(topic: &str) -> Self {
        Self::with_fields("readings", "publishing", &format!(r#","invoice":"{topic}""#))
    }

    /// A transfer that crashes the process during the recorder's simulated outage. Only a redelivery is counted.
    pub fn crashing() -> Value {
        Self::with_fields("transfers", "crashing", r#","fragile":true,"invoice":"""#).redelivered("a")
    }

    pub fn redelivered(&self, key: &str) -> Value {
        let mut message = self.queued(key);
        message["redelivered"] = true.into();
        message
    }

    /// The message as a queue delivers it, with a message key and the broker's id.
    pub fn queued(&self, key: &str) -> Value {
        let mut message = self.message();
        message["key"] = key.as_bytes().into();
        message["id"] = format!("id-{}", self.id).into();
        message
    }

    pub fn message(&self) -> Value {
        json!({ "headers": { "event_id": self.id, "to": self.consumer }, "payload": self.payload })
    }

    pub fn record(&self) -> Record {
        Record::new(&*self.payload).header("event_id", &*self.id).header("to", self.consumer)
    }
}

/// A message that is parked without a position, and therefore identified by a digest.
pub fn undecodable() -> Value {
    json!({ "headers": { "event_id": "undecodable", "to": "orders" }, "payload": "not JSON" })
}

/// A message that is parked with neither a position nor an event key.
pub fn keyless() -> Value {
    json!({ "headers": { "to": "orders" }, "key": b"a", "payload": "{}" })
}

/// A message whose handler submits a job and sets timers, which inherit its tenant.
pub fn plan(id: &str) -> Value {
    of_tenant("north", id)
}

pub fn of_tenant(tenant: &str, id: &str) -> Value {
    json!({ "headers": { "event_id": id, "tenant": tenant }, "payload": "{}" })
}

/// A queue's message that is parked.
pub fn garbled() -> Value {
    json!({ "id": "id-garbled", "headers": { "event_id": "garbled" }, "payload": "not JSON" })
}

/// Consumers whose key form turns payload fingerprints off.
pub const WITHOUT_FINGERPRINT: [&str; 6] = [
    "key-content",
    "key-connect-content",
    "key-partial-content",
    "key-position",
    "key-stripe",
    "key-stripe-object",
];

/// Returns consumers and messages that cover every key form and every stored key encoding.
pub fn key_samples(release: Release, dialect: Dialect) -> Vec<(&'static str, Value)> {
    const UUID: &str = "0194AAAA-0000-7000-8000-000000000001";
    const DOCUMENT: &str = r#"{"type":"paid","id":"evt_1","line":2,"price":1.50e1,"trace_id":"t","data":{"object":{"id":"\u00e9"}}}"#;
    let header = |name: &str, value: &str| json!({ "headers": { name: value }, "payload": DOCUMENT });
    let payload = |text: &str| json!({ "payload": text });
    let key = |bytes: &[u8]| json!({ "key": bytes, "payload": DOCUMENT });
    let binary_cloud_event = json!({
        "headers": { "ce_specversion": "1.0", "ce_type": "paid", "ce_source": "/shop", "ce_id": "1" },
        "payload": DOCUMENT,
    });
    let structured_cloud_event = json!({
        "headers": { "content-type": "application/cloudevents+json" },
        "payload": r#"{"specversion":"1.0","type":"paid","source":"/shop","id":"2"}"#,
    });
    let mut samples = vec![
        ("key-header", header("event_id", "plain")),
        ("key-header", header("event_id", "Größe: 1/2 %")),
        // The longest key that is stored verbatim, and the shortest that is hashed.
        ("key-header", header("event_id", &"k".repeat(64))),
        ("key-header", header("event_id", &"k".repeat(65))),
        ("key-http-header", header("x-request-id", "request")),
        ("key-json", payload(DOCUMENT)),
        ("key-json", payload(r#"{"id":123456789012345678901234567890}"#)),
        ("key-json-fields", payload(DOCUMENT)),
        ("key-message-key", key(b"text")),
        ("key-message-key", key(&[0xff, 0, 1])),
        ("key-cloudevents", binary_cloud_event),
        ("key-cloudevents", structured_cloud_event),
        ("key-content", payload(DOCUMENT)),
        ("key-partial-content", payload(DOCUMENT)),
        ("key-position", json!({ "offset": 5, "payload": DOCUMENT })),
        ("key-position", json!({ "offset": 6, "topic_id": UUID, "payload": DOCUMENT })),
        ("key-uuid", header("event_id", UUID)),
        ("key-unquoted", header("event_id", "\"quoted\"")),
        ("key-tuple", header("tenant", "north")),
        ("key-function", key(&[0xfe, 2])),
        ("key-stripe", payload(DOCUMENT)),
        ("key-stripe-object", payload(DOCUMENT)),
        ("key-shopify", header("X-Shopify-Webhook-Id", "delivery")),
        ("key-github", header("X-GitHub-Delivery", UUID)),
    ];
    if dialect == Dialect::Postgres {
        samples.push(("key-daily", header("event_id", UUID)));
    }
    if release >= Release::V0_1_1 {
        let http_cloud_event = json!({
            "headers": { "ce-specversion": "1.0", "ce-type": "paid", "ce-source": "/sh%C3%B6p", "ce-id": "3" },
            "payload": DOCUMENT,
        });
        samples.extend([
            ("key-message-id", json!({ "id": "message 1", "payload": DOCUMENT })),
            ("key-uuid", header("event_id", "AZSqqgAAcACAAAAAAAAAAg==")),
            ("key-cloudevents", http_cloud_event),
            ("key-connect-content", payload(r#"{"schema":null,"payload":{"line":2}}"#)),
        ]);
        samples.extend(
            encoding_samples(release, dialect).into_iter().map(|sample| (sample.consumer, sample.original)),
        );
    }
    if release >= Release::V0_1_2 {
        let amqp_cloud_event = json!({
            "headers": { "cloudEvents_specversion": "1.0", "cloudEvents_source": "/shop", "cloudEvents_id": "5" },
            "payload": DOCUMENT,
        });
        samples.extend([
            ("key-cloudevents", amqp_cloud_event),
            ("key-message-key-fields", key(br#"{"id":7,"shop":"north"}"#)),
            // A snapshot read, a truncation, and a row whose message key has a registry frame.
            ("key-debezium", change_event("r", br#"{"schema":null,"payload":{"id":1}}"#, 1, "a")),
            ("key-debezium", change_event("t", b"", 1, "a")),
            ("key-debezium", change_event("c", b"\0\0\0\0\x07\x02", 1, "a")),
        ]);
    }
    samples
}

/// A change event that Debezium's PostgreSQL connector sent at `sent_at`.
fn change_event(op: &str, key: &[u8], sent_at: u8, name: &str) -> Value {
    let source = r#"{"connector":"postgresql","name":"shop","schema":"public","table":"users","lsn":42,"ts_ms":1735689600000}"#;
    let payload =
        format!(r#"{{"op":"{op}","after":{{"name":"{name}"}},"source":{source},"ts_ms":{sent_at}}}"#);
    json!({ "key": key, "payload": payload })
}

/// An event that a release with canonical fingerprints applied, and two resends under the same key.
pub struct EncodingSample {
    pub consumer: &'static str,
    pub original: Value,
    /// The same event in other bytes.
    pub equivalent: Value,
    pub different: Value,
}

/// Returns samples for every canonical form that needs no schema registry.
pub fn encoding_samples(release: Release, dialect: Dialect) -> Vec<EncodingSample> {
    const SPELLINGS: [&str; 3] =
        [r#"{"b":1.50,"a":"\u00e9"}"#, r#"{ "a": "é", "b": 1.5 }"#, r#"{"a":"é","b":2}"#];
    let sample = |consumer, id: &str, payloads: [&str; 3]| {
        let [original, equivalent, different] =
            payloads.map(|payload| json!({ "headers": { "event_id": id }, "payload": payload }));
        EncodingSample { consumer, original, equivalent, different }
    };
    let structured_cloud_event = |data: u8| {
        let event =
            json!({ "specversion": "1.0", "type": "paid", "source": "/shop", "id": "4", "data": [data] });
        json!({ "headers": { "content-type": "application/cloudevents+json" }, "payload": event.to_string() })
    };
    let envelope = r#"{"schema":{"type":"string"},"payload":"{\"id\":1,\"a\":1}"}"#;
    // A registry frame is a zero byte and a four-byte schema id. Protobuf adds a message index.
    let framed_json = ["\0\0\0\0\x07{\"a\":1}", "\u{feff}{\"a\":1}", "\0\0\0\0\x07{\"a\":2}"];
    let protobuf = ["\0\0\0\0\x01\0\x08\x01", "\0\0\0\0\x02\0\x08\x01", "\0\0\0\0\x01\0\x08\x02"];
    let mut samples = vec![
        sample("key-header", "spelling", SPELLINGS),
        // A payload that is already canonical is stored without a second hash.
        sample("key-header", "canonical", [r#"{"a":1}"#, r#"{ "a": 1.0 }"#, r#"{"a":2}"#]),
        sample("key-header", "framed", framed_json),
        sample("key-connect", "", [envelope, r#"{"a":1,"id":1}"#, r#"{"a":2,"id":1}"#]),
        sample("key-protobuf", "protobuf", protobuf),
        EncodingSample {
            consumer: "key-cloudevents",
            original: structured_cloud_event(1),
            equivalent: json!({
                "headers": { "ce_specversion": "1.0", "ce_type": "paid", "ce_source": "/shop", "ce_id": "4" },
                "payload": "[1]",
            }),
            different: structured_cloud_event(2),
        },
    ];
    if dialect == Dialect::Postgres {
        samples.push(sample("key-daily", "0194bbbb-0000-7000-8000-000000000001", SPELLINGS));
    }
    if release >= Release::V0_1_2 {
        let mut compressed = sample("key-header", "compressed", ["", r#"{"a":1}"#, r#"{"a":2}"#]);
        compressed.original["headers"]["content-encoding"] = "gzip".into();
        compressed.original["payload"] = json!(b"\x1f\x8b\x08\x00\x00\x00\x00\x00\x02\x03\xab\x56\x4a\x54\xb2\x32\xac\x05\x00\xaf\xac\x1b\x56\x07\x00\x00\x00");
        let resent = [r#"{"a":1,"sent_at":1}"#, r#"{"a":1,"sent_at":2}"#, r#"{"a":2,"sent_at":1}"#];
        let [original, equivalent, different] = [(1, "a"), (2, "a"), (1, "b")]
            .map(|(sent_at, name)| change_event("u", br#"{"shop":2,"id":1}"#, sent_at, name));
        samples.extend([
            compressed,
            sample("key-volatile", "volatile", resent),
            EncodingSample { consumer: "key-debezium", original, equivalent, different },
        ]);
    }
    samples
}
