use uuid::Uuid;

use super::{
    Binding, ContentMode, JsonLookup, Key, KeyError, KeySource, Value, content_mode, debezium,
    resolve_pointer, timestamp,
};
use crate::message::Message;

/// 2000-01-01 in Unix milliseconds. An earlier event time is a zero value, or counts from another epoch.
const FIRST_EVENT_TIME: i64 = 946_684_800_000;
/// 2020-01-01 in Unix milliseconds, which predates version 7 UUIDs.
pub const FIRST_UUID_TIME: i64 = 1_577_836_800_000;

/// Where a handler's event times come from.
#[derive(Clone, Copy, Debug)]
pub enum TimeSource {
    /// `event_time = header(…)` or `json(…)`.
    Field(KeySource),
    /// `event_time = key`: the `time` of a `CloudEvent`, the commit time of a change event, or the timestamp of a
    /// version 7 UUID key.
    Key,
    /// As `Key`, but the handler has not promised a time, so an unusable one counts as none.
    Inferred,
}

/// When an event happened, in milliseconds since 1970.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum EventTime {
    At(i64),
    /// The event should have a time, but it is missing, unreadable or ambiguous.
    Unreadable {
        earliest: i64,
        error: String,
    },
    /// The handler names no time, and none can be inferred.
    Absent,
}

impl EventTime {
    pub fn unreadable(error: String) -> Self {
        Self::Unreadable { earliest: i64::MIN, error }
    }
}

/// Reads an event's time. `source` is the definition of `key`.
pub fn event_time(from: TimeSource, source: &KeySource, key: &Key, message: &Message) -> EventTime {
    match from {
        TimeSource::Field(field) => {
            read(&field, message).unwrap_or_else(|| EventTime::unreadable(format!("{field}: missing")))
        }
        TimeSource::Key => implied(source, key, message).unwrap_or_else(|| {
            EventTime::unreadable(
                "`event_time = key`: not a version 7 UUID, or an event with a time".to_owned(),
            )
        }),
        TimeSource::Inferred => implied(source, key, message)
            .filter(|time| !matches!(time, EventTime::Unreadable { earliest: i64::MIN, .. }))
            .unwrap_or(EventTime::Absent),
    }
}

fn implied(source: &KeySource, key: &Key, message: &Message) -> Option<EventTime> {
    if source.has_debezium() {
        return read(&debezium::EVENT_TIME, message);
    }
    if !source.has_cloudevents() {
        // Random bits have the version and variant of such a UUID once in 64 times.
        return key_time(key).filter(|time| *time >= FIRST_UUID_TIME).map(EventTime::At);
    }
    match content_mode(message) {
        Ok(ContentMode::Structured) => read(&KeySource::Json("/time"), message),
        Ok(ContentMode::Binary(binding)) if binding != Binding::Kafka => {
            parse(source, binding.text("time", message))
        }
        _ => read(&KeySource::Header("ce_time"), message),
    }
}

/// Returns `None` if the value is missing or null.
fn read(source: &KeySource, message: &Message) -> Option<EventTime> {
    parse(source, raw(source, message))
}

fn parse(source: &KeySource, text: Result<Option<String>, KeyError>) -> Option<EventTime> {
    let text = match text {
        Ok(text) => text?,
        Err(error) => return Some(EventTime::unreadable(error.to_string())),
    };
    let text = serde_json::from_str(&text).unwrap_or(text);
    let text = text.trim();
    let milliseconds = |nanoseconds: i128| i64::try_from(nanoseconds.div_euclid(1_000_000)).ok();
    let (instant, local) = (timestamp::read(text), || timestamp::earliest_local(text));
    let error = |problem| format!("{source}: the value {problem}");
    Some(match instant.or_else(local).and_then(milliseconds) {
        None => EventTime::unreadable(error("is neither a date nor a Unix time")),
        Some(..FIRST_EVENT_TIME) => EventTime::unreadable(error("is before the year 2000")),
        Some(time) if instant.is_some() => EventTime::At(time),
        Some(earliest) => EventTime::Unreadable { earliest, error: error("has no time zone") },
    })
}

/// Returns the value as written, with any JSON quotes.
pub(crate) fn raw(source: &KeySource, message: &Message) -> Result<Option<String>, KeyError> {
    match source {
        KeySource::Json(pointer) => {
            Ok(match resolve_pointer(pointer, message).map_err(|error| error.at(source))? {
                JsonLookup::Value("null") | JsonLookup::Missing(_) => None,
                JsonLookup::Value(json) => Some(json.to_owned()),
            })
        }
        KeySource::Header(_) | KeySource::HttpHeader(_) => {
            source.with_header(message, |value| String::from_utf8_lossy(value).into_owned())
        }
        _ => Ok(Some(source.read(message)?.to_string())),
    }
}

/// Returns the timestamp of a version 7 UUID key in Unix milliseconds, or `None` for any other key.
pub fn uuid_timestamp(key: &Key) -> Option<i64> {
    match &key.0 {
        Value::Uuid(uuid) => uuid_time(*uuid),
        _ => None,
    }
}

fn key_time(key: &Key) -> Option<i64> {
    let uuid = match &key.0 {
        Value::Uuid(uuid) => *uuid,
        Value::Text(text) => Uuid::try_parse(text).ok()?,
        // A part of a composite key may identify a tenant or an order.
        Value::Composite(_) | Value::Bytes(_) | Value::ContentHash(_) => return None,
    };
    // In any other variant, the version bits are data.
    uuid_time(uuid).filter(|_| uuid.get_variant() == ::uuid::Variant::RFC4122)
}

/// Reads the 48-bit timestamp of a version 7 UUID: <https://www.rfc-editor.org/rfc/rfc9562#name-uuid-version-7>
fn uuid_time(uuid: Uuid) -> Option<i64> {
    let (first, _) = uuid.as_u64_pair();
    (uuid.get_version_num() == 7).then_some((first >> 16).cast_signed())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::message::MessageBuilder;

    const ID: KeySource = KeySource::Header("id");
    /// 2025-01-29T16:00:00.123Z
    const AT: i64 = 1_738_166_400_123;
    const V7: &str = "0194b2ca-747b-7000-8000-000000000001";

    fn time(named: Option<&KeySource>, source: &KeySource, message: MessageBuilder) -> EventTime {
        let message = message.build();
        event_time(
            named.map_or(TimeSource::Inferred, |field| TimeSource::Field(*field)),
            source,
            &source.read(&message).unwrap(),
            &message,
        )
    }

    fn event(id: &str) -> MessageBuilder {
        Message::builder().header("id", id)
    }

    fn named(value: &str) -> EventTime {
        time(Some(&KeySource::Json("/at")), &ID, event(V7).payload(format!(r#"{{"at": {value}}}"#)))
    }

    #[test]
    fn only_a_key_that_is_a_whole_version_7_uuid_implies_a_time() {
        for source in [&ID, &KeySource::Uuid(&ID)] {
            assert_eq!(time(None, source, event(V7)), EventTime::At(AT), "{source}");
        }
        let composite = KeySource::Composite(&[KeySource::Uuid(&ID), KeySource::MessageKey]);
        assert_eq!(time(None, &composite, event(V7).key("evt-1")), EventTime::Absent);
        assert_eq!(time(None, &ID, event("6ba7b810-9dad-41d1-80b4-00c04fd430c8")), EventTime::Absent);
        assert_eq!(
            time(None, &KeySource::Uuid(&ID), event(&V7.replace("-8000-", "-4000-"))),
            EventTime::Absent
        );
        assert_eq!(time(None, &ID, event("evt-1")), EventTime::Absent);
    }

    #[test]
    fn every_unambiguous_spelling_is_read() {
        let expected = EventTime::At(1_738_166_400_000);
        let numbers = [
            "1738166400",
            "1738166400.000000000",
            "638737632000000000",
            "1.7381664E9",
            "1738166400000",
            "1738166400000000",
            "1738166400000000000",
        ];
        let dates = [
            "2025-01-29T17:00:00+01:00",
            "2025-01-29T16:00:00.0000000Z",
            "2025-01-29 16:00:00Z",
            "2025-01-29T16:00:00.000+0000",
            "2025-01-29 10:30:00 -0530",
            "2025-01-29 16:00:00+00",
            "2025-01-29 16:00:00 UTC",
            "2025-01-29T16:00:00GMT",
            "2025-01-29T17:00+01:00[Europe/Paris]",
            "20250129T160000Z",
            "Wed, 29 Jan 2025 16:00:00 GMT",
            "Wed Jan 29 16:00:00 UTC 2025",
            "2025-01-29 16:00:00:000000 Z",
            "2025-01-29 16:00:00 +0000 UTC",
            "2025-01-29 17:00:00.000123456 +0100 CET m=+0.000052876",
            "2025-01-29 13:00:00 -0300 -03",
            "/Date(1738166400000+0100)/",
        ];
        for number in numbers {
            assert_eq!(named(number), expected, "{number}");
        }
        for text in numbers.into_iter().chain(dates) {
            assert_eq!(named(&format!("\"{text}\"")), expected, "{text}");
            assert_eq!(
                time(Some(&KeySource::Header("at")), &ID, event("1").header("at", text)),
                expected,
                "{text}"
            );
        }
    }

    #[test]
    fn a_fraction_is_kept() {
        for value in [
            "1738166400.123000000",
            "1738166400.1239",
            "1.738166400123E12",
            r#""2025-01-29 16:00:00:123456 Z""#,
        ] {
            assert_eq!(named(value), EventTime::At(AT), "{value}");
        }
    }

    #[test]
    fn an_implausible_time_counts_only_if_the_handler_relies_on_it() {
        let cloud_event =
            |time| Message::builder().header("ce_id", "1").header("ce_source", "/a").header("ce_time", time);
        for (source, message) in [
            (ID, event("000000ca-747b-7000-8000-000000000001")),
            (KeySource::CloudEvents, cloud_event("0001-01-01T00:00:00Z")),
            (KeySource::CloudEvents, cloud_event("1970-01-01T00:00:00")),
            (KeySource::CloudEvents, cloud_event("soon")),
        ] {
            let message = message.build();
            let time = |from| event_time(from, &source, &source.read(&message).unwrap(), &message);
            assert_eq!(time(TimeSource::Inferred), EventTime::Absent);
            std::assert_matches!(time(TimeSource::Key), EventTime::Unreadable { earliest: i64::MIN, .. });
        }
    }

    #[test]
    fn other_values_count_as_the_earliest_time_they_can_mean() {
        for value in [
            "null",
            "0",
            "20250129",
            "20250129160000",
            "1e99",
            "true",
            "{}",
            r#""yesterday""#,
            r#""01/02/2025""#,
            r#""Wed Jan 29 16:00:00 CST 2025""#,
            r#""0001-01-01T00:00:00Z""#,
            "133826400000000000",
        ] {
            std::assert_matches!(named(value), EventTime::Unreadable { earliest: i64::MIN, .. }, "{value}");
        }
        std::assert_matches!(
            named(r#""2025-01-30T06:00:00.123""#),
            EventTime::Unreadable { earliest: AT, .. }
        );
    }

    #[test]
    fn a_cloud_event_has_a_time_in_either_mode() {
        let written = "2025-01-29T16:00:00.123Z";
        let binary =
            Message::builder().header("ce_id", "1").header("ce_source", "/a").header("ce_time", written);
        assert_eq!(time(None, &KeySource::CloudEvents, binary), EventTime::At(AT));
        let structured = Message::builder()
            .header("content-type", "application/cloudevents+json")
            .payload(format!(r#"{{"id":"1","source":"/a","time":"{written}"}}"#));
        assert_eq!(time(None, &KeySource::CloudEvents, structured), EventTime::At(AT));
        let without = Message::builder().header("ce_id", "1").header("ce_source", "/a");
        assert_eq!(time(None, &KeySource::CloudEvents, without), EventTime::Absent);
    }
}
