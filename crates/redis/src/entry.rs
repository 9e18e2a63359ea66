//! Converts stream entries to deliveries.

use handstamp_core::message::MessageBuilder;
use handstamp_core::source::Delivery;

/// An entry's id, and its field names alternating with their values.
pub(crate) type Entry = (String, Vec<Vec<u8>>);

/// The names of the fields that have a special meaning.
pub(crate) struct Fields {
    pub payload: String,
    pub key: String,
}

impl Fields {
    /// Returns a delivery whose receipt is the entry's id.
    pub fn delivery(&self, (id, fields): Entry) -> Delivery<String> {
        let bytes = fields.iter().map(|text| text.len() + 8).sum::<usize>() + 64;
        let mut message = MessageBuilder::with_capacity(bytes).id(&id);
        if let Some(milliseconds) = parse_id(&id).and_then(|(time, _)| i64::try_from(time).ok()) {
            message = message.timestamp(milliseconds);
        }
        let (mut has_key, mut has_payload) = (false, false);
        for [name, value] in fields.as_chunks().0 {
            if !has_key && name == self.key.as_bytes() {
                has_key = true;
                message = message.key(value);
            }
            if !has_payload && name == self.payload.as_bytes() {
                has_payload = true;
                message = message.payload(value);
            } else {
                message = message.header(name, value);
            }
        }
        let mut delivery = Delivery::new(message.build(), id.clone());
        delivery.order = Some("stream".into());
        delivery.identity = Some(id);
        delivery.malformed = (!has_payload).then(|| {
            format!(
                "the entry has no field `{}`; name the payload's field with `RedisStream::payload_field`",
                self.payload
            )
        });
        delivery
    }
}

pub(crate) fn parse_id(id: &str) -> Option<(u64, u64)> {
    let (time, sequence) = id.split_once('-')?;
    Some((time.parse().ok()?, sequence.parse().ok()?))
}
