use serde::Deserialize;
use serde::de::{DeserializeOwned, IgnoredAny};

use super::{DecodeError, FromMessage, Message};
use crate::error::BoxError;
use crate::key::{ContentMode, Key, KeyError, content_mode, header_text};

/// Extracts a `CloudEvent` with JSON data.
///
/// Supports both modes of the
/// [Kafka binding](https://github.com/cloudevents/spec/blob/v1.0.2/cloudevents/bindings/kafka-protocol-binding.md),
/// selected by the content type. In binary mode, the attributes are `ce_…` headers and the payload is the data. In
/// structured mode, the payload is the whole event.
///
/// To accept events without data, use `CloudEvent<Option<T>>` in structured mode. In binary mode such an event is a
/// tombstone, so use `Option<CloudEvent<T>>`.
///
/// ```
/// use handstamp::{CloudEvent, FromMessage, Key, Message};
///
/// let message = Message::builder()
///     .header("content-type", "application/json")
///     .header("ce_specversion", "1.0")
///     .header("ce_id", "1234")
///     .header("ce_source", "/orders")
///     .header("ce_type", "order.paid")
///     .payload(r#"{"amount": 5}"#)
///     .build();
/// let event: CloudEvent<serde_json::Value> = CloudEvent::from_message(&message, &Key::text("1234")?)?;
/// assert_eq!((event.ty.as_str(), &event.data["amount"]), ("order.paid", &5.into()));
/// # Ok::<(), handstamp::BoxError>(())
/// ```
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
pub struct CloudEvent<T> {
    /// Identifies the event within its source. The key `cloudevents` is `source` and `id` together.
    pub id: String,
    /// The context in which the event occurred.
    pub source: String,
    /// The `type` attribute.
    #[serde(rename = "type")]
    pub ty: String,
    /// The subject of the event within its source.
    pub subject: Option<String>,
    /// The event's RFC 3339 timestamp, unparsed.
    pub time: Option<String>,
    /// The `dataschema` attribute, which identifies the data's schema.
    #[serde(rename = "dataschema")]
    pub data_schema: Option<String>,
    /// The data.
    pub data: T,
}

/// Detects a structured event whose data is binary instead of JSON.
#[derive(Deserialize)]
struct Encoded {
    data_base64: Option<IgnoredAny>,
}

impl<T: DeserializeOwned + Send> FromMessage for CloudEvent<T> {
    const NEEDS_PAYLOAD: bool = true;

    fn from_message(message: &Message, _: &Key) -> Result<Self, BoxError> {
        let payload = message.json_bytes()?;
        match content_mode(message)? {
            ContentMode::Binary => Self::of_headers(message, read(payload)?),
            ContentMode::Structured => {
                if let Ok(Encoded { data_base64: Some(_) }) = serde_json::from_slice(payload) {
                    return Err("the event's data is binary (`data_base64`), not JSON: take `Payload`".into());
                }
                Ok(read(payload)?)
            }
        }
    }
}

impl<T> CloudEvent<T> {
    fn of_headers(message: &Message, data: T) -> Result<Self, BoxError> {
        let required = |name| {
            let text = header_text(name, message)?;
            text.ok_or_else(|| KeyError::new(format!("the event has no header \"{name}\"")))
        };
        Ok(Self {
            id: required("ce_id")?,
            source: required("ce_source")?,
            ty: required("ce_type")?,
            subject: header_text("ce_subject", message)?,
            time: header_text("ce_time", message)?,
            data_schema: header_text("ce_dataschema", message)?,
            data,
        })
    }
}

fn read<T: DeserializeOwned>(payload: &[u8]) -> Result<T, DecodeError> {
    serde_json::from_slice(payload).map_err(|error| DecodeError::json::<T>(payload, error))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::message::MessageBuilder;

    #[derive(Debug, PartialEq, Deserialize)]
    struct Order {
        amount: i64,
    }

    fn binary() -> MessageBuilder {
        Message::builder()
            .header("content-type", "application/json")
            .header("ce_id", "1234")
            .header("ce_source", "/orders")
            .header("ce_type", "order.paid")
            .header("ce_time", "2026-01-01T00:00:00Z")
            .payload(r#"{"amount":5}"#)
    }

    fn structured(event: &str) -> MessageBuilder {
        Message::builder().header("content-type", "application/cloudevents+json").payload(event)
    }

    fn from<T: DeserializeOwned + Send>(message: MessageBuilder) -> Result<CloudEvent<T>, String> {
        let key = Key::text("1234").unwrap();
        CloudEvent::from_message(&message.build(), &key).map_err(|error| error.to_string())
    }

    fn reason(message: MessageBuilder) -> String {
        from::<Order>(message).unwrap_err()
    }

    #[test]
    fn both_modes_give_the_same_event() {
        let event = r#"{"specversion":"1.0","id":"1234","source":"/orders","type":"order.paid",
                        "time":"2026-01-01T00:00:00Z","traceparent":"00-01","data":{"amount":5}}"#;
        let expected = CloudEvent {
            id: "1234".into(),
            source: "/orders".into(),
            ty: "order.paid".into(),
            subject: None,
            time: Some("2026-01-01T00:00:00Z".into()),
            data_schema: None,
            data: Order { amount: 5 },
        };
        assert_eq!(from(structured(event)).as_ref(), Ok(&expected));
        assert_eq!(from(binary()), Ok(expected));
    }

    #[test]
    fn a_missing_attribute_is_named() {
        let no_type =
            Message::builder().header("ce_id", "1").header("ce_source", "/x").payload(r#"{"amount":5}"#);
        assert_eq!(reason(no_type), r#"the event has no header "ce_type""#);
        let reason = reason(structured(r#"{"id":"1","source":"/x","data":{"amount":5}}"#));
        assert!(reason.contains("missing field `type`"), "{reason}");
    }

    #[test]
    fn an_attribute_that_is_there_twice_is_refused() {
        let reason = reason(binary().header("ce_type", "order.lost"));
        assert_eq!(reason, r#"header("ce_type"): repeated (2 headers of that name)"#);
    }

    #[test]
    fn data_may_be_missing_where_the_handler_says_so() {
        let event = r#"{"id":"1","source":"/x","type":"y"}"#;
        assert_eq!(from::<Option<Order>>(structured(event)).unwrap().data, None);
        assert!(reason(structured(event)).contains("missing field `data`"));
    }

    #[test]
    fn binary_data_in_a_structured_event_is_told() {
        let event = r#"{"id":"1","source":"/x","type":"y","data_base64":"AAEC"}"#;
        assert!(reason(structured(event)).contains("`data_base64`"));
    }

    #[test]
    fn what_is_no_cloudevent_is_told() {
        let reason = reason(Message::builder().payload(r#"{"amount":5}"#));
        assert!(reason.contains("ce_source and ce_id are missing"), "{reason}");
    }
}
