//! Events that the release processed for the fixtures and that the tests deliver again.

use handstamp_tests::Record;
use serde_json::{Value, json};

use super::database::Dialect;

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

    pub fn versioned(consumer: &'static str, version: u8) -> Self {
        Self::with_fields(consumer, &format!("v{version}"), &format!(r#","entity":7,"version":{version}"#))
    }

    /// A profile whose version is a time.
    pub fn dated(hour: u8) -> Self {
        let fields = format!(r#","entity":8,"version":"2025-01-01T{hour:02}:00:00Z""#);
        Self::with_fields("profiles", &format!("h{hour}"), &fields)
    }

    /// An order that stores a result, writes to the outbox and enqueues a report.
    pub fn invoiced() -> Self {
        Self::with_fields("orders", "invoiced", r#","invoice":"invoice 42""#)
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

/// Consumers whose key form turns payload fingerprints off.
pub const WITHOUT_FINGERPRINT: [&str; 5] =
    ["key-content", "key-partial-content", "key-position", "key-stripe", "key-stripe-object"];

/// Returns consumers and messages that cover every key form and every stored key encoding.
pub fn key_samples(dialect: Dialect) -> Vec<(&'static str, Value)> {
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
    samples
}
