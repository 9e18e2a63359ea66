//! The `volatile` option: members that a producer changes when it resends an event.

use handstamp_flow::Fingerprint;

use super::fingerprint::{fingerprint, hash};
use super::{KeySource, canonical, debezium};
use crate::format::frame;
use crate::message::Message;

/// As [`fingerprint`], with a hash that ignores the members at these JSON pointers and those that the key implies.
pub fn fingerprint_without(volatile: &[&str], key: &KeySource, message: &Message) -> Fingerprint {
    let implied: &[&str] = if key.has_debezium() { &debezium::VOLATILE } else { &[] };
    Fingerprint { stable: stable_hash(&[volatile, implied].concat(), message), ..fingerprint(key, message) }
}

pub(super) fn stable_hash(volatile: &[&str], message: &Message) -> Option<i64> {
    if volatile.is_empty() {
        return None;
    }
    let json = message.json_bytes().ok().filter(|json| frame::is_structured(json))?;
    Some(hash(canonical::write(str::from_utf8(json).ok()?, volatile).ok()?.as_bytes()))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn collide(a: &str, b: &str) -> bool {
        let [a, b] = [a, b].map(|text| {
            let message = Message::builder().payload(text).build();
            fingerprint_without(&["/sent_at", "/meta/try"], &KeySource::MessageKey, &message)
        });
        a.collides_with(b)
    }

    #[test]
    fn a_volatile_member_may_change_or_be_missing() {
        let first = r#"{"cents":5,"sent_at":1,"meta":{"try":1}}"#;
        assert!(!collide(first, r#"{"meta": {"try": [2]}, "sent_at": "now", "cents": 5.0}"#));
        assert!(!collide(first, r#"{"cents":5,"meta":{}}"#));
    }

    #[test]
    fn everything_else_is_still_compared() {
        for [a, b] in [
            [r#"{"cents":5,"sent_at":1}"#, r#"{"cents":6,"sent_at":1}"#],
            [r#"{"meta":{"sent_at":1}}"#, r#"{"meta":{"sent_at":2}}"#],
            [r#"{"a":1,"a":2,"sent_at":1}"#, r#"{"a":2,"a":1,"sent_at":1}"#],
            ["{x", "{y"],
            ["1.1", "1.10"],
        ] {
            assert!(collide(a, b) && !collide(a, a), "{a} {b}");
        }
    }
}
