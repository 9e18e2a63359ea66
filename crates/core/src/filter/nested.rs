//! Searches the documents inside a payload, whatever their members are called.

use std::collections::BTreeMap;

use base64::prelude::{BASE64_STANDARD, BASE64_STANDARD_NO_PAD, Engine as _};
use serde_json::value::RawValue;

use crate::format::frame;

/// Each level is parsed again, so this bounds both the stack and the time.
const MAX_DEPTH: u8 = 32;

/// Prefixes that are too long for an id or a signature to have by chance.
const UNREADABLE: [(&[u8], &str); 4] = [
    (b"<?xml", "XML"),
    (b"\x1f\x8b\x08", "gzip"),
    (b"\x28\xb5\x2f\xfd", "Zstandard"),
    (b"\x04\x22\x4d\x18", "LZ4"),
];

/// A member that marks an envelope, and the member with its body. Their metadata often outweighs a small event.
const ENVELOPES: [(&str, &str); 3] =
    [("TopicArn", "Message"), ("Headers", "Body"), ("specversion", "data_base64")];

/// Up to this size, Base64 without padding may be a word or an alphanumeric id.
const MAX_WORD_BYTES: usize = 64;
/// Random bytes rarely have this many printable ones in a row, but a serialized event's strings do.
const MIN_TEXT_RUN: usize = 16;

/// A document inside a payload.
#[derive(Clone, Copy)]
pub(super) enum Nested<'a> {
    /// An object or an array.
    Json(&'a str),
    /// A document that cannot be searched and is most of the message, with the name of its kind.
    Unreadable(&'static str),
}

type Check<'a> = &'a dyn Fn(Nested<'_>) -> Option<&'static str>;

/// Returns the path of the first document for which `check` has a result, with that result.
///
/// Strings are opened if they hold a document, as text or in Base64.
pub(super) fn find(bytes: &[u8], check: Check<'_>) -> Option<(String, &'static str)> {
    in_document(bytes, check, MAX_DEPTH, Some(bytes.len()))
}

/// `whole` is the size of the message, or `None` inside a member that is a minor part of it.
fn in_document(
    bytes: &[u8],
    check: Check<'_>,
    depth: u8,
    whole: Option<usize>,
) -> Option<(String, &'static str)> {
    let whole = whole.filter(|whole| bytes.len() > whole / 2);
    let bytes = frame::json(bytes).trim_ascii_start();
    let here = |nested| check(nested).map(|result| (String::new(), result));
    // A smaller one is a checksum, a signature or an attachment.
    let unreadable = |kind| whole.and_then(|_| here(Nested::Unreadable(kind)));
    if let Some((_, kind)) = UNREADABLE.into_iter().find(|(prefix, _)| bytes.starts_with(prefix)) {
        return unreadable(kind);
    }
    let json = str::from_utf8(bytes).ok().filter(|json| json.starts_with(['{', '[', '"']))?;
    let Some(depth) = depth.checked_sub(1) else { return unreadable("deeply nested JSON") };
    let unwrapped = |body: &[u8]| in_document(body, check, depth, whole.map(|_| body.len()));
    if json.starts_with('"') {
        let text: String = serde_json::from_str(json).ok()?;
        return unwrapped(text.as_bytes())
            .or_else(|| unwrapped(&decode_base64(&text)?))
            .or_else(|| unreadable(opaque_body(&text)?));
    }
    here(Nested::Json(json)).or_else(|| {
        let members: Vec<_> = children(json).collect();
        let has = |marker: &str| members.iter().any(|(name, _)| name.eq_ignore_ascii_case(marker));
        members.iter().find_map(|(name, child)| {
            let is_body =
                ENVELOPES.iter().any(|(marker, body)| name.eq_ignore_ascii_case(body) && has(marker));
            let child = child.as_bytes();
            let (path, result) =
                if is_body { unwrapped(child) } else { in_document(child, check, depth, whole) }?;
            Some((format!("/{name}{path}"), result))
        })
    })
}

/// Returns an object's members or an array's elements, with their names or indexes.
pub(super) fn children(json: &str) -> impl Iterator<Item = (String, &str)> {
    let (members, elements): (BTreeMap<String, &RawValue>, Vec<&RawValue>) = match json.as_bytes() {
        [b'{', ..] => (serde_json::from_str(json).unwrap_or_default(), Vec::new()),
        [b'[', ..] => (BTreeMap::new(), serde_json::from_str(json).unwrap_or_default()),
        _ => (BTreeMap::new(), Vec::new()),
    };
    let elements = elements.into_iter().enumerate().map(|(index, value)| (index.to_string(), value));
    members.into_iter().chain(elements).map(|(name, value)| (name, value.get()))
}

/// Returns whether an object stands for a body in S3. Only its members' names tell it from an event.
pub(super) fn is_reference(json: &str) -> bool {
    let members: Vec<_> = children(json).collect();
    let has_text = |wanted: &str| {
        members.iter().any(|(name, value)| {
            name.eq_ignore_ascii_case(wanted) && value.starts_with('"') && *value != "\"\""
        })
    };
    // NServiceBus's envelope, or the pointer of AWS's extended clients.
    has_text("S3BodyKey") || (members.len() == 2 && has_text("s3BucketName") && has_text("s3Key"))
}

/// Returns the kind of content, if `text` is Base64 of a body that has no known prefix.
fn opaque_body(text: &str) -> Option<&'static str> {
    let bytes = BASE64_STANDARD.decode(text).ok()?;
    let is_binary = |letter: char| letter.is_control() && !letter.is_whitespace();
    if let Ok(content) = str::from_utf8(frame::json(&bytes))
        && !content.contains(is_binary)
    {
        return (content.starts_with('<') && content.trim_end().ends_with('>')).then_some("XML");
    }
    // Hexadecimal text is valid Base64 too.
    let has_both_cases = text.contains(char::is_uppercase) && text.contains(char::is_lowercase);
    let is_encoded = text.ends_with('=') || (has_both_cases && bytes.len() > MAX_WORD_BYTES);
    let has_text = bytes.split(|byte| !matches!(byte, b' '..=b'~')).any(|run| run.len() >= MIN_TEXT_RUN);
    (has_text || is_encoded).then_some("binary data")
}

/// Accepts both alphabets, with or without padding and line breaks.
fn decode_base64(text: &str) -> Option<Vec<u8>> {
    let digits = text.bytes().filter_map(|byte| match byte {
        b'=' | b'\r' | b'\n' => None,
        b'-' => Some(b'+'),
        b'_' => Some(b'/'),
        _ => Some(byte),
    });
    BASE64_STANDARD_NO_PAD.decode(digits.collect::<Vec<u8>>()).ok()
}
