//! Recognises the SNS envelope, which no `format` removes, so that an error can name it.

use std::collections::BTreeMap;

use serde_json::value::RawValue;

use crate::message::Message;

const SNS_ADVICE: &str = "; the payload is an SNS notification, so set `Sqs::sns_envelope` or turn on the subscription's raw message delivery";

type Members<'a> = BTreeMap<String, &'a RawValue>;

fn members(message: &Message) -> Option<Members<'_>> {
    serde_json::from_slice(message.json_bytes().ok()?).ok()
}

fn sns(message: &Message) -> Option<Members<'_>> {
    members(message)
        .filter(|members| ["Type", "TopicArn", "Message"].iter().all(|name| members.contains_key(*name)))
}

pub(crate) fn is_sns(message: &Message) -> bool {
    sns(message).is_some()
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
