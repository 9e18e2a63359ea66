//! JSON that wraps other JSON.

use serde::Deserialize;
use serde::de::IgnoredAny;
use serde_json::value::RawValue;

use super::frame::is_structured;

/// What Kafka's `JsonConverter` writes with `schemas.enable=true`. It also accepts no other members.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Connect<'a> {
    #[serde(borrow)]
    schema: &'a RawValue,
    #[serde(borrow)]
    payload: &'a RawValue,
}

/// Returns the payload of a Kafka Connect envelope, or `None` if `json` is something else.
pub(crate) fn connect_payload(json: &[u8]) -> Result<Option<&[u8]>, String> {
    // serde would also read the struct from an array.
    if !json.trim_ascii_start().starts_with(b"{") {
        return Ok(None);
    }
    match serde_json::from_slice(json) {
        Ok(Connect { schema, payload }) => {
            Ok(schema.get().starts_with(['{', 'n']).then(|| payload.get().as_bytes()))
        }
        Err(error) if error.to_string().starts_with("duplicate field") => {
            Err(format!("invalid Kafka Connect envelope: {error}"))
        }
        Err(_) => Ok(None),
    }
}

/// Returns the content of a JSON string, or `None` if `json` is not a string.
pub(crate) fn string_content(json: &[u8]) -> Result<Option<String>, String> {
    if !json.trim_ascii_start().starts_with(b"\"") {
        return Ok(None);
    }
    serde_json::from_slice(json).map_err(|error| format!("invalid JSON string: {error}"))
}

/// Returns whether `json` is a string that holds an encoded object or array.
pub(crate) fn holds_json(json: &[u8]) -> bool {
    let Ok(Some(text)) = string_content(json) else { return false };
    is_structured(text.as_bytes()) && serde_json::from_str::<IgnoredAny>(&text).is_ok()
}
