//! Parses the containers in which senders wrap events. Both parsers take linear time and do not recurse.

use percent_encoding::percent_decode;
use serde_json::value::RawValue;

const BOM: &[u8] = b"\xEF\xBB\xBF";

/// Returns the decoded `payload` field of a URL-encoded form, or `None` unless the form has exactly one.
#[must_use]
pub fn form_payload(body: &[u8]) -> Option<Vec<u8>> {
    // `form_urlencoded` would replace invalid UTF-8, and so alter the event.
    let mut values = body.split(|&byte| byte == b'&').filter_map(|field| field.strip_prefix(b"payload="));
    let (Some(value), None) = (values.next(), values.next()) else { return None };
    let value: Vec<u8> = value.iter().map(|&byte| if byte == b'+' { b' ' } else { byte }).collect();
    Some(percent_decode(&value).collect())
}

/// Returns the unchanged bytes of each element, or `None` unless the whole body is a valid JSON array.
#[must_use]
pub fn array_elements(body: &[u8]) -> Option<Vec<&[u8]>> {
    let elements: Vec<&RawValue> = serde_json::from_slice(body.trim_prefix(BOM)).ok()?;
    Some(elements.into_iter().map(|element| element.get().as_bytes()).collect())
}
