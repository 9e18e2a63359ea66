//! Payloads, and messages given on the command line.

use std::collections::BTreeMap;
use std::time::SystemTime;

use handstamp::{BoxError, Key, KeyError, Message, Position};
use serde::Deserialize;

#[derive(Deserialize)]
pub struct Event {
    #[serde(default)]
    fragile: bool,
    fails_until: Option<SystemTime>,
    pub invoice: Option<String>,
}

impl Event {
    /// Whether the handler must fail, which leaves pending work in the database.
    pub fn fails(&self) -> bool {
        (self.fragile && is_outage()) || self.fails_until.is_some_and(|end| SystemTime::now() < end)
    }
}

pub fn is_outage() -> bool {
    std::env::var_os("COMPAT_OUTAGE").is_some()
}

#[derive(Deserialize)]
struct MessageArgument {
    #[serde(default)]
    headers: BTreeMap<String, String>,
    id: Option<String>,
    key: Option<Vec<u8>>,
    offset: Option<i64>,
    topic_id: Option<String>,
    payload: Payload,
}

#[derive(Deserialize)]
#[serde(untagged)]
enum Payload {
    Text(String),
    Binary(Vec<u8>),
}

pub fn parse_message(json: &str) -> Result<Message, BoxError> {
    let argument: MessageArgument = serde_json::from_str(json)?;
    let mut message = Message::builder().payload(match argument.payload {
        Payload::Text(text) => text.into_bytes(),
        Payload::Binary(bytes) => bytes,
    });
    for (name, value) in argument.headers {
        message = message.header(name, value);
    }
    if let Some(id) = argument.id {
        message = message.id(&id);
    }
    if let Some(key) = argument.key {
        message = message.key(key);
    }
    if let Some(offset) = argument.offset {
        let mut position = Position::new("events", 3, offset);
        position.topic_id = argument.topic_id.map(|id| id.parse()).transpose()?;
        message = message.position(position);
    }
    Ok(message.build())
}

pub fn custom_key(message: &Message) -> Result<Key, KeyError> {
    Key::composite([Key::text("custom")?, Key::bytes(message.key().unwrap_or_default())?])
}
