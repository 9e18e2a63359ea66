use handstamp_tests::Record;

/// Why a record is unreadable.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Defect {
    KeyMissing,
    KeyNull,
    KeyRepeated,
    /// The key is not valid text, nor is the name of another header.
    KeyNotText,
    KeyTooLong,
    /// The payload is truncated.
    PayloadTorn,
    /// The record is a tombstone, and its handler does not skip those.
    PayloadMissing,
}

const NOT_TEXT: &[u8] = b"\xff\xfe\xc3\x28";
/// The longest value that fits the default record size limits of producers and brokers.
const LONG: usize = 990_000;

impl Defect {
    /// The defects for which every handler parks a record.
    pub const ALL: [Self; 6] = [
        Self::KeyMissing,
        Self::KeyNull,
        Self::KeyRepeated,
        Self::KeyNotText,
        Self::KeyTooLong,
        Self::PayloadTorn,
    ];

    /// Applies this defect to an event's record.
    pub fn corrupt(self, record: Record, id: &str) -> Record {
        match self {
            Self::KeyMissing => record,
            Self::KeyNull => record.null_header("event_id"),
            Self::KeyRepeated => record.header("event_id", id).header("event_id", "another"),
            Self::KeyNotText => record.header("event_id", NOT_TEXT).header(NOT_TEXT, NOT_TEXT),
            Self::KeyTooLong => record.header("event_id", "x".repeat(LONG)),
            Self::PayloadTorn => Record::new(r#"{"event":"#).header("event_id", id),
            Self::PayloadMissing => record.header("event_id", id),
        }
    }

    /// Returns the expected reason of its dead letter.
    pub fn reason(self) -> &'static str {
        match self {
            Self::PayloadTorn => "decode",
            Self::PayloadMissing => "tombstone",
            _ => "key",
        }
    }
}
