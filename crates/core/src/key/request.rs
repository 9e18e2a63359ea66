//! Canonical forms of an HTTP request's parts, in which a client's retry equals its first request.
//!
//! Stored replies have hashes of these forms, so they must never change.

use percent_encoding::percent_decode;

use super::fingerprint::{Comparison, fingerprint, hash, json_form, without_members};
use super::{KeySource, is_json};
use crate::message::Message;

const FORM: &[u8] = b"application/x-www-form-urlencoded";

/// Hashes the content of a request's body, and again without the `volatile` members if there are any.
pub fn body_hashes(message: &Message, volatile: &[&str]) -> Vec<i64> {
    let whole = body_form(message).map_or_else(
        || fingerprint(Comparison::of(&KeySource::MessageKey), message).canonical,
        |form| hash(&form),
    );
    [whole].into_iter().chain(without_members(volatile, message).as_deref().map(hash)).collect()
}

/// Hashes a request's method and target, with other values that a retry must repeat.
pub fn head_hash<'a>(method: &str, path_and_query: &str, values: impl IntoIterator<Item = &'a [u8]>) -> i64 {
    let (path, query) = path_and_query.split_once('?').unwrap_or((path_and_query, ""));
    let path = join(path.split('/').map(|segment| decode(segment.as_bytes())));
    hash(&join([method.into(), path, fields(query.as_bytes()), join(values)]))
}

/// Returns whether a path spells out a parameter's decoded value.
pub fn is_in_path(path_and_query: &str, value: &[u8]) -> bool {
    let has = |text: &[u8]| value.is_empty() || text.windows(value.len()).any(|part| part == value);
    has(path_and_query.as_bytes()) || has(&decode(path_and_query.as_bytes()))
}

fn body_form(message: &Message) -> Option<Vec<u8>> {
    let content_type =
        message.iter_headers().find(|(name, _)| *name == b"content-type").and_then(|(_, value)| value);
    let content_type = content_type.unwrap_or_default();
    let media_type = content_type.split(|byte| *byte == b';').next()?.trim_ascii().to_ascii_lowercase();
    if media_type == b"multipart/form-data" {
        return parts(parameter(content_type, b"boundary")?, message.payload()?);
    }
    // curl calls every body a form, unless it is told otherwise.
    let may_be_json = media_type.is_empty() || media_type == FORM || is_json(&media_type);
    let json = may_be_json.then(|| json_form(message.json_bytes().ok()?)).flatten();
    json.or_else(|| message.payload().filter(|_| media_type == FORM).map(fields))
}

/// Decodes a form or a query, and sorts it by name. The values of one name keep their order.
fn fields(text: &[u8]) -> Vec<u8> {
    let text: Vec<u8> = text.iter().map(|&byte| if byte == b'+' { b' ' } else { byte }).collect();
    let pairs = text.split(|byte| *byte == b'&').filter(|pair| !pair.is_empty()).map(|pair| {
        let mut halves = pair.splitn(2, |byte| *byte == b'=').map(decode);
        [halves.next().unwrap_or_default(), halves.next().unwrap_or_default()]
    });
    let mut pairs: Vec<_> = pairs.collect();
    pairs.sort_by(|one, other| one[0].cmp(&other[0]));
    join(pairs.into_iter().flatten())
}

/// Removes a multipart form's delimiter lines (RFC 2046, section 5.1.1), and sorts its parts as [`fields`] does.
fn parts(boundary: &[u8], body: &[u8]) -> Option<Vec<u8>> {
    let mut parts: Vec<Vec<u8>> = Vec::new();
    for line in body.split_inclusive(|byte| *byte == b'\n') {
        match line.strip_prefix(b"--").and_then(|rest| rest.strip_prefix(boundary)).map(<[u8]>::trim_ascii) {
            Some(b"") => parts.push(Vec::new()),
            Some(b"--") => {
                parts.sort_by_cached_key(|part| part_name(part).map(<[u8]>::to_vec));
                return Some(join(parts));
            }
            _ => parts.last_mut().into_iter().for_each(|part| part.extend(line)),
        }
    }
    None
}

fn part_name(part: &[u8]) -> Option<&[u8]> {
    let mut headers = part.split(|byte| *byte == b'\n').take_while(|line| !line.trim_ascii().is_empty());
    headers.find_map(|header| parameter(header, b"name"))
}

fn parameter<'a>(header: &'a [u8], name: &[u8]) -> Option<&'a [u8]> {
    header.split(|byte| *byte == b';').skip(1).find_map(|parameter| {
        let (found, value) = parameter.trim_ascii().split_at_checked(name.len())?;
        let value = value.strip_prefix(b"=").filter(|_| found.eq_ignore_ascii_case(name))?;
        Some(value.strip_circumfix(b"\"", b"\"").unwrap_or(value))
    })
}

fn decode(text: &[u8]) -> Vec<u8> {
    percent_decode(text).collect()
}

/// Concatenates parts so that no other list gives the same bytes.
fn join(parts: impl IntoIterator<Item = impl AsRef<[u8]>>) -> Vec<u8> {
    let mut joined = Vec::new();
    for part in parts {
        joined.extend((part.as_ref().len() as u64).to_be_bytes());
        joined.extend(part.as_ref());
    }
    joined
}
