/// The hashes of a message, each the start of a SHA-256.
///
/// The inbox has two columns for the payload. The stable hash takes the place of the raw one, so that a worker with other volatile
/// members, or with none, still finds the canonical hash of the whole payload.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Fingerprint {
    /// The hash of the bytes as received, or the column `fingerprint` of a stored key.
    pub raw: i64,
    /// The hash of the canonical form. Equals `raw` if that form is unknown.
    pub canonical: i64,
    /// The hash of the canonical form without volatile members and what a delivery adds, if there can be any.
    pub stable: Option<i64>,
    /// The hash without only the volatile members, which 0.1.7 stored as the stable hash of a `CloudEvent`.
    pub declared: Option<i64>,
    /// The hash of the message key, if there is one and the event key does not contain it. Otherwise that of the tenant.
    pub message_key: Option<i32>,
}

impl Fingerprint {
    /// Creates the fingerprint of a payload alone.
    #[must_use]
    pub const fn new(raw: i64, canonical: Option<i64>) -> Self {
        Self::stored(raw, canonical, None)
    }

    /// Creates a fingerprint from its stored columns.
    #[must_use]
    pub const fn stored(raw: i64, canonical: Option<i64>, message_key: Option<i32>) -> Self {
        let canonical = if let Some(canonical) = canonical { canonical } else { raw };
        Self { raw, canonical, stable: None, declared: None, message_key }
    }

    /// Returns the value of the column `fingerprint`.
    #[must_use]
    pub fn primary(self) -> i64 {
        self.stable.unwrap_or(self.raw)
    }

    /// Returns the canonical hash if it has to be stored.
    #[must_use]
    pub fn distinct_canonical(self) -> Option<i64> {
        (self.canonical != self.primary()).then_some(self.canonical)
    }

    /// Returns whether two messages differ in more than their encoding, their volatile members and their delivery.
    #[must_use]
    pub fn collides_with(self, other: Self) -> bool {
        // The column `fingerprint` does not say which hash it holds.
        let has_column = |own: Self, row: Self| {
            row.stable.is_none() && [Some(own.raw), own.declared].contains(&Some(row.raw))
        };
        let is_same_payload = self.canonical == other.canonical
            || self.primary() == other.primary()
            || has_column(self, other)
            || has_column(other, self);
        !is_same_payload || self.message_key.zip(other.message_key).is_some_and(|(own, other)| own != other)
    }
}
