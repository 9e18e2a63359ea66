//! Per-entity version checks: the `newer(…)` and `sequence(…)` options.

use std::fmt;

use sha2::{Digest, Sha256};

use crate::key::{KeyError, KeySource, timestamp, unquote_text, written_value};
use crate::message::Message;
use handstamp_flow::{VersionForm, Versions, WrittenVersion};

/// A handler's version check. `#[idempotent]` generates it from `newer(…)` or `sequence(…)`.
///
/// The key is checked first, so a redelivery is a duplicate regardless of its version. The database stores each
/// entity's latest version, and the transaction that applies an event advances it.
#[derive(Clone, Copy, Debug)]
pub struct VersionGuard {
    /// Where the version is read from: a whole number, or a time.
    pub version: KeySource,
    /// Where the entity's id is read from.
    pub per: KeySource,
    /// The rule that decides which versions are applied.
    pub versions: Versions,
}

/// The entity and version read from a message.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct EntityVersion {
    /// The entity's id in its stored encoding.
    pub entity: Vec<u8>,
    pub number: i64,
    /// Whether it is written as a Unix time with a fraction.
    pub is_fraction: bool,
}

/// An entity has a version of each kind.
const NUMBER: u8 = 0;
const TIME: u8 = 1;

impl EntityVersion {
    pub fn is_time(&self) -> bool {
        self.entity.first() == Some(&TIME)
    }

    /// Returns the entity's id without the kind of its version. In a `sequence`, that is its stored key.
    pub fn id(&self) -> &[u8] {
        self.entity.get(1..).unwrap_or_default()
    }

    /// Creates a place in the sequence of the entity with this stored key.
    pub fn in_sequence(key: &[u8], number: i64) -> Self {
        Self { entity: [&[NUMBER], key].concat(), number, is_fraction: false }
    }
}

/// Returns where an entity's version of the other kind is stored.
pub fn other_kind(entity: &[u8]) -> Vec<u8> {
    match entity {
        [NUMBER, id @ ..] => [&[TIME], id].concat(),
        _ => [&[NUMBER], entity.get(1..).unwrap_or_default()].concat(),
    }
}

impl VersionGuard {
    /// Reads a message's version and entity.
    ///
    /// # Errors
    /// Fails if either is missing or unreadable, which parks the message.
    pub fn read(&self, message: &Message) -> Result<EntityVersion, KeyError> {
        let written = written_value(&self.version, message)?;
        let written = written
            .ok_or_else(|| KeyError::new(format!("missing{}", message.format_advice())).at(&self.version))?;
        let text = unquote_text(&written).unwrap_or(written.as_str().into());
        // An integer may be a counter, so only a fraction or a date makes a version a time.
        let is_time = matches!(self.versions, Versions::Newer { .. }) && text.parse::<i64>().is_err();
        let time = is_time.then(|| time(&text)).flatten().map(|time| (TIME, time));
        let read = time.or_else(|| Some((NUMBER, number(&text)?)));
        let (kind, number) = read.ok_or_else(|| {
            let expected = match self.versions {
                Versions::Newer { .. } => "expected a non-negative integer or a timestamp with a time zone",
                Versions::Sequence { .. } => "expected a non-negative integer",
            };
            KeyError::new(expected).at(&self.version)
        })?;
        let mut entity = vec![kind];
        if let Versions::Newer { .. } = self.versions {
            entity.extend(self.tag());
        }
        entity.extend(self.per.read(message)?.stored());
        Ok(EntityVersion { entity, number, is_fraction: kind == TIME && text.parse::<f64>().is_ok() })
    }

    /// Returns a version with its form.
    #[must_use]
    pub fn written(&self, version: &EntityVersion) -> WrittenVersion {
        let form = match self.versions {
            Versions::Newer { .. } if version.is_fraction => VersionForm::Fraction,
            Versions::Newer { .. } if version.is_time() => VersionForm::Date,
            Versions::Newer { .. } if !self.reads_lsn() => VersionForm::Number,
            _ => VersionForm::Counter,
        };
        WrittenVersion { form, number: version.number }
    }

    /// An LSN can grow a thousandfold between two changes of a row, which would look like a change of unit.
    fn reads_lsn(&self) -> bool {
        let (KeySource::Json(name) | KeySource::Header(name) | KeySource::HttpHeader(name)) = self.version
        else {
            return false;
        };
        name.as_bytes().last_chunk::<3>().is_some_and(|end| end.eq_ignore_ascii_case(b"lsn"))
    }

    /// Hashes the definition to namespace the versions of `newer`. Versions from a different field are not comparable
    /// with the stored ones, and lower values would be stale permanently. `sequence` has no tag and keeps its position.
    fn tag(&self) -> [u8; 8] {
        let digest: [u8; 32] = Sha256::digest(self.to_string()).into();
        digest.first_chunk().copied().unwrap_or_default()
    }
}

fn number(text: &str) -> Option<i64> {
    timestamp::decimal(text)?.parse().ok()
}

/// Parses a timestamp into Unix nanoseconds.
fn time(text: &str) -> Option<i64> {
    i64::try_from(timestamp::read(text)?).ok().filter(|nanoseconds| *nanoseconds >= 0)
}

/// Formats the option in attribute syntax.
impl fmt::Display for VersionGuard {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let name = match self.versions {
            Versions::Newer { .. } => "newer",
            Versions::Sequence { .. } => "sequence",
        };
        write!(f, "{name}({}, per = {})", self.version, self.per)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use handstamp_flow::{OnEqual, OnGap};

    const NEWER: Versions = Versions::Newer { equal: OnEqual::Skip };

    fn read(versions: Versions, version: &str) -> Result<EntityVersion, String> {
        let guard =
            VersionGuard { version: KeySource::Json("/version"), per: KeySource::Json("/id"), versions };
        let message =
            Message::builder().payload(format!(r#"{{"id": "sub_1", "version": {version}}}"#)).build();
        guard.read(&message).map_err(|error| error.to_string())
    }

    #[test]
    fn c30_versions_are_compared_as_numbers() {
        let of = |version| read(NEWER, version).unwrap().number;
        assert!(of("10") > of("9") && of(r#""10""#) > of(r#""9""#));
        assert!(of(r#""2026-01-01T00:00:00.1Z""#) > of(r#""2026-01-01T00:00:00+00:00""#));
        assert_eq!(of(r#""2026-01-01T01:00:00+01:00""#), of(r#""2026-01-01T00:00:00Z""#));
    }

    #[test]
    fn a_time_is_the_same_version_in_every_spelling() {
        let expected = read(NEWER, r#""2027-01-04T12:00:00.123456789Z""#).unwrap();
        for version in [
            "1799064000.123456789",
            r#""1799064000.123456789""#,
            r#""2027-01-04 12:00:00.123456789 +0000 UTC""#,
        ] {
            assert_eq!(
                EntityVersion { is_fraction: false, ..read(NEWER, version).unwrap() },
                expected,
                "{version}"
            );
        }
        assert!(read(NEWER, "1799064000.000000000").unwrap().is_time());
        assert_eq!(read(NEWER, "2.0"), read(NEWER, "2"));
    }

    #[test]
    fn c30_an_invalid_version_is_rejected() {
        for version in ["-1", "null", "1.5", r#""soon""#, r#""1969-12-31T00:00:00Z""#, "9223372036854775808"]
        {
            let error = read(NEWER, version).unwrap_err();
            assert!(error.starts_with(r#"json("/version"): "#), "{error}");
        }
        let sequence = Versions::Sequence { first: 1, gaps: OnGap::Buffer };
        assert!(
            read(sequence, r#""2026-01-01T00:00:00Z""#)
                .unwrap_err()
                .contains("expected a non-negative integer")
        );
    }

    #[test]
    fn changing_the_field_resets_newer_but_not_sequence() {
        let message =
            Message::builder().payload(r#"{"id": "sub_1", "updated_at": 1700000000, "revision": 8}"#).build();
        let entity = |versions, version| {
            let guard =
                VersionGuard { version: KeySource::Json(version), per: KeySource::Json("/id"), versions };
            guard.read(&message).unwrap().entity
        };
        assert_ne!(entity(NEWER, "/updated_at"), entity(NEWER, "/revision"));
        let sequence = Versions::Sequence { first: 1, gaps: OnGap::Buffer };
        assert_eq!(entity(sequence, "/updated_at"), entity(sequence, "/revision"));
    }

    #[test]
    fn numbers_and_times_are_separate_versions() {
        assert_ne!(
            read(NEWER, "5").unwrap().entity,
            read(NEWER, r#""2026-01-01T00:00:00Z""#).unwrap().entity
        );
    }
}
