//! Detects a filter that looks for a `CloudEvent`'s attribute in another binding or content mode than the sender chose.

use super::{Filter, JsonScalar};
use crate::key::{Binding, ContentMode, Field, JsonLookup, KeySource, content_mode, resolve_pointer};
use crate::message::Message;

impl Filter {
    /// Returns an error if the filter's `result` would be the opposite had it found the event's attributes.
    pub fn misread_attribute(&self, message: &Message, result: bool) -> Option<String> {
        let mut comparisons = Vec::new();
        self.comparisons(&mut comparisons);
        let (source, (place, _)) =
            comparisons.into_iter().find_map(|source| Some((source, elsewhere(&source, message)?)))?;
        (self.matches_attributes(message)? != result).then(|| {
            format!("{source}: missing, but the CloudEvent has this attribute in `{place}`; compare that too")
        })
    }

    fn matches_attributes(&self, message: &Message) -> Option<bool> {
        let compare = |source: KeySource, expected: &str| match elsewhere(&source, message) {
            Some((_, value)) => Some(value == expected),
            None => self.matches(message).ok(),
        };
        // Returns `decisive` as soon as a filter gives it.
        let combine = |filters: &[Self], decisive: bool| {
            let mut results = filters.iter().map(|filter| filter.matches_attributes(message));
            results.find(|result| *result != Some(!decisive)).unwrap_or(Some(!decisive))
        };
        match self {
            Self::Header(name, text) => compare(KeySource::Header(name), text),
            Self::HttpHeader(name, text) => compare(KeySource::HttpHeader(name), text),
            Self::Json(pointer, JsonScalar::Text(text)) => compare(KeySource::Json(pointer), text),
            Self::Not(inner) => inner.matches_attributes(message).map(|matches| !matches),
            Self::All(filters) => combine(filters, false),
            Self::Any(filters) => combine(filters, true),
            _ => self.matches(message).ok(),
        }
    }
}

/// Returns the place and value of the attribute that `source` names, if `source` itself finds nothing.
fn elsewhere(source: &KeySource, message: &Message) -> Option<(String, String)> {
    let attribute = match source {
        KeySource::Header(name) | KeySource::HttpHeader(name) => {
            Binding::attribute_in(name).filter(|_| source.with_header(message, |_| ()) == Ok(None))?
        }
        KeySource::Json(pointer @ ("/type" | "/source" | "/subject")) if Binding::of(message).is_some() => {
            let is_missing = message.payload().is_none()
                || matches!(resolve_pointer(pointer, message), Ok(JsonLookup::Missing(_)));
            is_missing.then_some(&pointer[1..])?
        }
        _ => return None,
    };
    let attribute = attribute.to_ascii_lowercase();
    Some(match content_mode(message).ok()? {
        ContentMode::Binary(binding) => {
            (Field::Header(&binding.header(&attribute)).to_string(), binding.text(&attribute, message).ok()??)
        }
        ContentMode::Structured => {
            let pointer = format!("/{attribute}");
            let JsonLookup::Value(json) = resolve_pointer(&pointer, message).ok()? else { return None };
            (Field::Json(&pointer).to_string(), serde_json::from_str(json).ok()?)
        }
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    const IN_KAFKA: Filter = Filter::Header("ce_type", "deposit");
    const IN_AMQP: Filter = Filter::Header("cloudEvents:type", "deposit");
    const IN_JSON: Filter = Filter::Json("/type", JsonScalar::Text("deposit"));

    fn binary(ty: &str) -> Message {
        Message::builder().header("cloudEvents:id", "1").header("cloudEvents:type", ty).payload("{}").build()
    }

    fn structured(ty: &str) -> Message {
        let event = Message::builder().header("content-type", "application/cloudevents+json");
        event.payload(format!(r#"{{"type":"{ty}"}}"#)).build()
    }

    fn misread(filter: Filter, message: &Message) -> Option<String> {
        filter.misread_attribute(message, filter.matches(message).unwrap())
    }

    #[test]
    fn a_result_that_the_attribute_would_reverse_is_an_error() {
        for (filter, message, place) in [
            (IN_KAFKA, binary("deposit"), r#"`header("cloudEvents:type")`"#),
            (Filter::Not(&IN_KAFKA), binary("deposit"), r#"`header("cloudEvents:type")`"#),
            (Filter::All(&[IN_AMQP, IN_JSON]), binary("deposit"), r#"`header("cloudEvents:type")`"#),
            (IN_AMQP, structured("deposit"), r#"`json("/type")`"#),
        ] {
            let error = misread(filter, &message).unwrap();
            assert!(error.contains(place), "{error}");
        }
    }

    #[test]
    fn any_other_result_stands() {
        let either = Filter::Any(&[IN_AMQP, IN_JSON]);
        for (filter, message) in [
            (IN_KAFKA, binary("refund")),
            (Filter::Not(&IN_KAFKA), structured("refund")),
            (either, binary("deposit")),
            (either, structured("deposit")),
            (either, binary("refund")),
            (Filter::Header("type", "deposit"), binary("deposit")),
        ] {
            assert_eq!(misread(filter, &message), None, "{filter:?}");
        }
    }
}
