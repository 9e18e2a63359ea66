use super::{Place, Task, Version};

/// The properties of one decoded message in a batch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct BatchEntry {
    /// What to do with the message if it is new.
    pub intent: Intent,
    /// The message's position, if its progress is tracked.
    pub place: Option<Place>,
    /// The index of the batch's first message with the same key, possibly this one. `None` without a key.
    pub key: Option<usize>,
    /// The index of the batch's first message with the same ordering key, possibly this one. `None` without one.
    pub order: Option<usize>,
    /// The payload hash, or `None` if collisions are not checked.
    pub fingerprint: Option<Fingerprint>,
    /// The entity and its version, or `None` if versions are not checked.
    pub version: Option<Version>,
}

/// Two hashes of a payload, each the first 64 bits of a SHA-256.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Fingerprint {
    /// The hash of the bytes as received. Earlier releases store and compare only this one.
    pub raw: i64,
    /// The hash of the canonical form. Equals `raw` if that form is unknown.
    pub canonical: i64,
}

impl Fingerprint {
    /// Creates a fingerprint from its stored columns.
    #[must_use]
    pub const fn new(raw: i64, canonical: Option<i64>) -> Self {
        Self { raw, canonical: if let Some(canonical) = canonical { canonical } else { raw } }
    }

    /// Returns the canonical hash if it has to be stored.
    #[must_use]
    pub fn distinct_canonical(self) -> Option<i64> {
        (self.canonical != self.raw).then_some(self.canonical)
    }

    /// Returns whether two payloads differ in more than their encoding.
    #[must_use]
    pub fn collides_with(self, other: Self) -> bool {
        self.raw != other.raw && self.canonical != other.canonical
    }
}

/// What to do with a message, as determined by decoding it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Intent {
    /// Call the handler.
    Apply,
    /// Write a dead letter, because the message is unreadable or has run out of attempts.
    Park,
    /// Persist the message, so that a worker calls the handler later.
    Store,
    /// Skip a tombstone, because the handler or the key needs a payload.
    Skip,
    /// Skip a message that does not match the handler's `when` filter.
    FilterOut,
}

impl Intent {
    pub(crate) fn task(self) -> Option<Task> {
        match self {
            Self::Apply => Some(Task::Apply),
            Self::Park | Self::Store => Some(Task::Park),
            Self::Skip | Self::FilterOut => None,
        }
    }
}
