//! Message filters: the `when = …` option.

mod ambiguity;
mod cloudevents;
mod nested;
#[cfg(test)]
mod shapes;

use std::fmt;

use crate::excerpt::Excerpt;
use crate::format::Format;
use crate::key::{JsonLookup, KeyError, KeySource, resolve_pointer};
use crate::message::Message;

/// Selects the messages that a handler receives. `#[idempotent]` generates it from `when = …`.
///
/// A missing or null header or JSON member never compares equal, and a tombstone has no members. The message is parked
/// if the result is ambiguous: the header or a member on the path is repeated, or the payload is not JSON or is wrapped
/// in a string or an envelope that `format` does not declare. On a queue, a message is also parked instead of skipped if
/// the expected value is inside a wrapper, or if its payload has a shape that the pointer cannot apply to.
#[derive(Clone, Copy, Debug)]
#[non_exhaustive]
pub enum Filter {
    /// Matches every message. The default without `when`.
    Everything,
    /// `header("type") == "deposit"`: compares a header's value byte for byte.
    Header(&'static str, &'static str),
    /// `http_header("X-Type") == "deposit"`: like `Header`, but the name is case-insensitive.
    HttpHeader(&'static str, &'static str),
    /// `json("/type") == "deposit"`: a scalar in the payload, by RFC 6901 pointer.
    Json(&'static str, JsonScalar),
    /// `with(path)`: a user-defined predicate.
    With(FilterFunction),
    /// `!…`, and `!=`.
    Not(&'static Self),
    /// `… && …`: evaluates left to right and short-circuits.
    All(&'static [Self]),
    /// `… || …`: evaluates left to right and short-circuits.
    Any(&'static [Self]),
}

/// A literal to compare with a JSON value. Types must match: `1` does not equal `"1"`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum JsonScalar {
    /// A string, compared after unescaping.
    Text(&'static str),
    /// An integer, compared digit for digit. `1.0` does not equal `1`.
    Integer(&'static str),
    /// `true` or `false`.
    Bool(bool),
}

/// A user-defined predicate and its path.
#[derive(Clone, Copy)]
pub struct FilterFunction {
    /// The function's path, as written in the attribute.
    pub path: &'static str,
    /// Returns whether the handler should receive the message. A panic parks the message.
    pub matches: fn(&Message) -> bool,
}

/// Why a filter's comparisons were false.
#[derive(Debug, Default)]
pub struct FilterNotes {
    /// A comparison that was false only because of a value's type or quoting.
    pub near_miss: Option<String>,
    /// The value that the message lacks, if the filter rejected it for that reason.
    pub missing: Option<KeySource>,
}

impl Filter {
    /// Returns whether the handler should receive the message.
    ///
    /// # Errors
    /// Fails if the header is repeated, the payload is not JSON, or a member on the path is repeated.
    pub fn matches(&self, message: &Message) -> Result<bool, KeyError> {
        self.evaluate(message, &mut FilterNotes::default())
    }

    /// As [`Self::matches`]. Also notes why comparisons were false.
    pub fn evaluate(&self, message: &Message, notes: &mut FilterNotes) -> Result<bool, KeyError> {
        self.evaluate_within(self, message, notes)
    }

    fn evaluate_within(
        &self,
        root: &Self,
        message: &Message,
        notes: &mut FilterNotes,
    ) -> Result<bool, KeyError> {
        notes.missing = None;
        let mut note_near_miss = |source: KeySource, is_equal: bool, found: &[u8], expected: &str| {
            if !is_equal && resembles(found, expected) {
                let found = Excerpt::text(found);
                notes.near_miss = Some(format!(
                    "{source} is {found}, which differs from the expected value only in type or spelling; check the \
                     `when` filter"
                ));
            }
            is_equal
        };
        let mut missing = |source| {
            notes.missing = Some(source);
            false
        };
        let mut header = |source: KeySource, text: &str| {
            let is_equal = source
                .with_header(message, |value| note_near_miss(source, value == text.as_bytes(), value, text));
            Ok(is_equal?.unwrap_or_else(|| missing(source)))
        };
        match self {
            Self::Everything => Ok(true),
            Self::Header(name, text) => header(KeySource::Header(name), text),
            Self::HttpHeader(name, text) => header(KeySource::HttpHeader(name), text),
            Self::Json(..) if message.payload().is_none() => Ok(false),
            Self::Json(pointer, scalar) => match resolve_pointer(pointer, message) {
                Ok(JsonLookup::Value(json)) => Ok(note_near_miss(
                    KeySource::Json(pointer),
                    scalar.is(json),
                    json.as_bytes(),
                    scalar.text(),
                )),
                Ok(JsonLookup::Missing(error)) if !root.reads_envelope() && is_wrapped(pointer, message) => {
                    Err(KeyError::new(format!("{error}{}", message.format_advice()))
                        .at(&KeySource::Json(pointer)))
                }
                Ok(JsonLookup::Missing(_)) => Ok(missing(KeySource::Json(pointer))),
                Err(error) => Err(error.at(&KeySource::Json(pointer))),
            },
            Self::With(function) => Ok((function.matches)(message)),
            Self::Not(inner) => inner.evaluate_within(root, message, notes).map(|matches| !matches),
            Self::All(filters) => {
                for filter in *filters {
                    if !filter.evaluate_within(root, message, notes)? {
                        return Ok(false);
                    }
                }
                Ok(true)
            }
            Self::Any(filters) => {
                // Alternatives often name several places for one value, of which a message has one.
                let mut missing = Vec::new();
                for filter in *filters {
                    if filter.evaluate_within(root, message, notes)? {
                        return Ok(true);
                    }
                    missing.extend(notes.missing);
                }
                notes.missing = missing.first().copied().filter(|_| missing.len() == filters.len());
                Ok(false)
            }
        }
    }

    /// Returns the result for every tombstone, or `None` if that depends on its headers or on a function.
    #[must_use]
    pub fn on_tombstone(&self) -> Option<bool> {
        let combine = |filters: &[Self], decisive: bool| {
            let mut results = filters.iter().map(Self::on_tombstone);
            if results.clone().any(|result| result == Some(decisive)) {
                return Some(decisive);
            }
            results.all(|result| result.is_some()).then_some(!decisive)
        };
        match self {
            Self::Everything => Some(true),
            Self::Json(..) => Some(false),
            Self::Header(..) | Self::HttpHeader(..) | Self::With(_) => None,
            Self::Not(inner) => inner.on_tombstone().map(|matches| !matches),
            Self::All(filters) => combine(filters, false),
            Self::Any(filters) => combine(filters, true),
        }
    }

    fn comparisons(&self, into: &mut Vec<KeySource>) {
        match self {
            Self::Header(name, _) => into.push(KeySource::Header(name)),
            Self::HttpHeader(name, _) => into.push(KeySource::HttpHeader(name)),
            Self::Json(pointer, _) => into.push(KeySource::Json(pointer)),
            Self::Not(inner) => inner.comparisons(into),
            Self::All(filters) | Self::Any(filters) => {
                filters.iter().for_each(|filter| filter.comparisons(into));
            }
            Self::Everything | Self::With(_) => {}
        }
    }

    /// Returns whether the filter handles Kafka Connect's envelope itself.
    fn reads_envelope(&self) -> bool {
        match self {
            Self::Json(pointer, _) => matches!(pointer.split('/').nth(1), Some("payload" | "schema")),
            Self::Not(inner) => inner.reads_envelope(),
            Self::All(filters) | Self::Any(filters) => filters.iter().any(Self::reads_envelope),
            _ => false,
        }
    }

    /// Appends the names used in `header(…)` to `into`.
    pub fn headers(&self, into: &mut Vec<&'static str>) {
        match self {
            Self::Header(name, _) => into.push(name),
            Self::Not(inner) => inner.headers(into),
            Self::All(filters) | Self::Any(filters) => {
                filters.iter().for_each(|filter| filter.headers(into));
            }
            _ => {}
        }
    }
}

/// Returns whether the value at `pointer` is inside an undeclared envelope. Filtering on its absence would silently skip
/// a whole topic.
fn is_wrapped(pointer: &str, message: &Message) -> bool {
    let format = message.json_bytes().ok().and_then(Format::detect);
    let unwrapped = format.and_then(|format| format.decode_offline(message));
    unwrapped.is_some_and(|message| !matches!(resolve_pointer(pointer, &message), Ok(JsonLookup::Missing(_))))
}

/// Compares two values, ignoring quotes, surrounding white space, letter case and a fraction of `.0`.
fn resembles(found: &[u8], expected: &str) -> bool {
    str::from_utf8(found).is_ok_and(|found| {
        let bare = found.trim().trim_matches('"').trim();
        bare.eq_ignore_ascii_case(expected) || bare.strip_suffix(".0") == Some(expected)
    })
}

impl JsonScalar {
    fn text(self) -> &'static str {
        match self {
            Self::Text(text) | Self::Integer(text) => text,
            Self::Bool(true) => "true",
            Self::Bool(false) => "false",
        }
    }

    /// Returns whether `json`, a single value without leading white space, equals this scalar.
    fn is(self, json: &str) -> bool {
        match self {
            Self::Text(text) => {
                json.starts_with('"')
                    && serde_json::from_str::<String>(json).is_ok_and(|string| string == text)
            }
            Self::Integer(_) | Self::Bool(_) => json == self.text(),
        }
    }
}

impl fmt::Debug for FilterFunction {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("FilterFunction").field(&self.path).finish()
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::message::MessageBuilder;

    const DEPOSIT: Filter = Filter::Header("type", "deposit");

    fn json(payload: &str) -> Message {
        Message::builder().payload(payload).build()
    }

    #[track_caller]
    fn matches(filter: &Filter, message: MessageBuilder) -> bool {
        filter.matches(&message.build()).unwrap()
    }

    #[test]
    fn a_header_is_compared_byte_for_byte() {
        assert!(matches(&DEPOSIT, Message::builder().header("type", "deposit")));
        for (name, value) in [("type", "Deposit"), ("type", "deposit "), ("type", ""), ("Type", "deposit")] {
            assert!(!matches(&DEPOSIT, Message::builder().header(name, value)), "{name}: {value:?}");
        }
        assert!(!matches(&DEPOSIT, Message::builder().header("type", [0xff])));
    }

    #[test]
    fn http_header_names_ignore_case() {
        let filter = Filter::HttpHeader("X-Type", "deposit");
        assert!(matches(&filter, Message::builder().header("x-type", "deposit")));
    }

    #[test]
    fn missing_or_null_values_never_match() {
        let not = Filter::Not(&DEPOSIT);
        for message in [Message::builder(), Message::builder().null_header("type")] {
            let message = message.build();
            assert_eq!((DEPOSIT.matches(&message), not.matches(&message)), (Ok(false), Ok(true)));
        }
        let filter = Filter::Json("/type", JsonScalar::Text("deposit"));
        for payload in [r"{}", r#"{"type":null}"#, "[]", "7", r#"{"type":{}}"#, r#"{"type":["deposit"]}"#] {
            assert_eq!(filter.matches(&json(payload)), Ok(false), "{payload}");
        }
    }

    #[test]
    fn a_repeated_header_is_an_error() {
        let twice = Message::builder().header("type", "deposit").header("type", "refund").build();
        let reason = DEPOSIT.matches(&twice).unwrap_err().to_string();
        assert_eq!(reason, r#"header("type"): repeated (2 headers have this name; expected one)"#);
    }

    #[test]
    fn invalid_or_ambiguous_json_is_an_error() {
        let filter = Filter::Json("/type", JsonScalar::Text("deposit"));
        for payload in ["", "{", r#"{"type":"deposit""#, r#"{"type":"deposit","type":"refund"}"#] {
            let reason = filter.matches(&json(payload)).unwrap_err().to_string();
            assert!(reason.starts_with(r#"json("/type"): "#), "{reason}");
        }
        let not_utf_8 = Message::builder().payload([b'"', 0xff, b'"']).build();
        assert!(filter.matches(&not_utf_8).is_err());
    }

    #[test]
    fn json_inside_a_string_cannot_be_evaluated() {
        let filter =
            |pointer, payload| Filter::Json(pointer, JsonScalar::Text("paid")).matches(&json(payload));
        assert!(filter("/note", r#""{\"note\":\"paid\"}""#).is_err());
        assert!(filter("/payload/note", r#"{"payload":"{\"note\":\"paid\"}"}"#).is_err());
        assert_eq!(filter("/invoice/note", r#"{"invoice":"in_1"}"#), Ok(false));
    }

    #[test]
    fn a_value_in_another_type_or_spelling_is_reported() {
        let is_reported = |filter: Filter, message: Message| {
            let mut notes = FilterNotes::default();
            assert_eq!(filter.evaluate(&message, &mut notes), Ok(false));
            notes.near_miss.is_some()
        };
        let five = Filter::Json("/0", JsonScalar::Integer("5"));
        assert!(is_reported(five, json(r#"["5"]"#)) && is_reported(five, json("[5.0]")));
        assert!(is_reported(DEPOSIT, Message::builder().header("type", "\"deposit\"").build()));
        assert!(!is_reported(five, json("[6]")));
    }

    #[test]
    fn a_missing_value_is_noted_only_if_it_decides() {
        const LIVE: Filter = Filter::Json("/live", JsonScalar::Bool(true));
        let missing = |filter: Filter, payload| {
            let mut notes = FilterNotes::default();
            assert_eq!(filter.evaluate(&json(payload), &mut notes), Ok(false));
            notes.missing.map(|source| source.to_string()).unwrap_or_default()
        };
        assert_eq!(missing(Filter::All(&[LIVE, DEPOSIT]), r#"{"live":true}"#), r#"header("type")"#);
        assert_eq!(missing(Filter::All(&[LIVE, DEPOSIT]), r#"{"live":false}"#), "");
        assert_eq!(missing(Filter::Any(&[LIVE, DEPOSIT]), "{}"), r#"json("/live")"#);
        assert_eq!(missing(Filter::Any(&[LIVE, DEPOSIT]), r#"{"live":false}"#), "");
        assert_eq!(missing(Filter::All(&[Filter::Not(&DEPOSIT), LIVE]), r#"{"live":false}"#), "");
    }

    #[test]
    fn scalars_match_only_their_own_type() {
        let payload = json(r#"{"text":"1","escaped":"d\u0065p","number":1,"float":1.0,"live":true}"#);
        let is = |pointer, scalar| Filter::Json(pointer, scalar).matches(&payload).unwrap();
        assert!(is("/text", JsonScalar::Text("1")) && is("/escaped", JsonScalar::Text("dep")));
        assert!(is("/number", JsonScalar::Integer("1")) && is("/live", JsonScalar::Bool(true)));
        assert!(!is("/text", JsonScalar::Integer("1")) && !is("/number", JsonScalar::Text("1")));
        assert!(!is("/float", JsonScalar::Integer("1")) && !is("/live", JsonScalar::Text("true")));
        assert!(!is("/live", JsonScalar::Bool(false)));
    }

    #[test]
    fn conditions_short_circuit_from_left_to_right() {
        let broken = Filter::Json("/type", JsonScalar::Text("deposit"));
        let no_json = Message::builder().header("type", "deposit").payload("no").build();
        let any = Filter::Any(&[DEPOSIT, Filter::Json("/type", JsonScalar::Text("deposit"))]);
        let all = Filter::All(&[
            Filter::Header("type", "refund"),
            Filter::Json("/type", JsonScalar::Text("deposit")),
        ]);
        assert!(broken.matches(&no_json).is_err());
        assert_eq!((any.matches(&no_json), all.matches(&no_json)), (Ok(true), Ok(false)));
    }

    #[test]
    fn a_tombstone_has_no_members() {
        let tombstone = Message::builder().header("type", "refund").build();
        let live = Filter::Json("/live", JsonScalar::Bool(true));
        let not_live = Filter::Not(&Filter::Json("/live", JsonScalar::Bool(true)));
        assert_eq!((live.matches(&tombstone), not_live.matches(&tombstone)), (Ok(false), Ok(true)));
    }

    proptest! {
        #![proptest_config(crate::seeded())]

        #[test]
        fn evaluation_never_panics(
            payload in prop::collection::vec(any::<u8>(), 0..64), header in prop::collection::vec(any::<u8>(), 0..8),
        ) {
            let message = Message::builder().header("type", header).payload(payload).build();
            let _ = (DEPOSIT.matches(&message), DEPOSIT.ambiguity(&message));
            let _ = Filter::Json("/a/b", JsonScalar::Text("x")).matches(&message);
        }
    }
}
