//! Recognises wrappers that no `format` removes, so that an error can name them.

use std::collections::BTreeMap;

use serde_json::value::RawValue;

use crate::format::string_content;
use crate::message::Message;

/// The members in which common wrappers keep their event: SNS, `EventBridge`, `CloudEvents`, Debezium and others.
pub(crate) const CONTENTS: [&str; 8] =
    ["Message", "detail", "data", "after", "payload", "message", "body", "event"];

const SNS_ADVICE: &str = "; the payload is an SNS notification, so set `Sqs::sns_envelope` or turn on the subscription's raw message delivery";

type Members<'a> = BTreeMap<String, &'a RawValue>;

fn members(message: &Message) -> Option<Members<'_>> {
    serde_json::from_slice(message.json_bytes().ok()?).ok()
}

fn sns(message: &Message) -> Option<Members<'_>> {
    members(message)
        .filter(|members| ["Type", "TopicArn", "Message"].iter().all(|name| members.contains_key(*name)))
}

/// Returns the advice to append to an error about a message that is still in its SNS envelope, or nothing.
#[must_use]
pub fn sns_advice(message: &Message) -> &'static str {
    sns(message).map_or("", |_| SNS_ADVICE)
}

/// Returns whether the message is an SNS envelope that holds an attribute with this name.
pub(crate) fn has_sns_attribute(message: &Message, name: &str) -> bool {
    let attributes =
        sns(message).and_then(|members| serde_json::from_str(members.get("MessageAttributes")?.get()).ok());
    attributes
        .is_some_and(|attributes: Members<'_>| attributes.keys().any(|key| key.eq_ignore_ascii_case(name)))
}

/// Returns each member that may hold a wrapped event, with that event.
pub(crate) fn contents(message: &Message) -> Vec<(&'static str, Message)> {
    let members = members(message).unwrap_or_default();
    let content = |name: &'static str| {
        let json = members.get(name)?.get();
        let text = string_content(json.as_bytes()).ok()?;
        Some((name, Message::builder().payload(text.as_deref().unwrap_or(json)).build()))
    };
    CONTENTS.into_iter().filter_map(content).collect()
}
