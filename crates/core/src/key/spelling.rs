//! The keys that one `CloudEvent` can have. Some producers put JSON quotes around a header, and the quotes are part of the
//! key, which a provider may have seen.

use super::{Key, KeySource, Value, unquote_text};

/// One way to write an event's source and id.
#[derive(Clone, Debug)]
pub struct Spelling {
    /// The event's key in this spelling.
    pub key: Key,
    pub(super) source: String,
    pub(super) id: String,
}

impl KeySource {
    /// Returns the spellings of the event with this key, beginning with the one without quotes. Returns none unless the key
    /// has a `CloudEvent`'s source and id.
    pub fn spellings(&self, key: &Key) -> Vec<Spelling> {
        match (self, &key.0) {
            (Self::CloudEvents, Value::Composite(parts)) => {
                let [Key(Value::Text(source)), Key(Value::Text(id))] = &parts[..] else { return Vec::new() };
                let pairs =
                    forms(source).into_iter().flat_map(|source| forms(id).map(|id| (source.clone(), id)));
                let spelling = |(source, id): (String, String)| {
                    let key = Key::composite([Key::text(&source).ok()?, Key::text(&id).ok()?]).ok()?;
                    Some(Spelling { key, source, id })
                };
                pairs.filter_map(spelling).collect()
            }
            (Self::Composite(sources), Value::Composite(parts)) => {
                let Some(at) = sources.iter().position(Self::has_cloudevents) else { return Vec::new() };
                let whole = |spelling: Spelling| {
                    let mut parts = parts.to_vec();
                    parts[at] = spelling.key;
                    Some(Spelling { key: Key::composite(parts).ok()?, ..spelling })
                };
                sources[at].spellings(&parts[at]).into_iter().filter_map(whole).collect()
            }
            _ => Vec::new(),
        }
    }
}

/// Returns a text without and with JSON quotes.
fn forms(text: &str) -> [String; 2] {
    match unquote_text(text) {
        Some(plain) => [plain.into_owned(), text.to_owned()],
        None => [text.to_owned(), serde_json::Value::from(text).to_string()],
    }
}
