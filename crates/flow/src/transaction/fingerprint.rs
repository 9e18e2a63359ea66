/// The hashes of a payload, each the first 64 bits of a SHA-256.
///
/// The inbox has two columns. The stable hash takes the place of the raw one, so that a worker with other volatile
/// members, or with none, still finds the canonical hash of the whole payload.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Fingerprint {
    /// The hash of the bytes as received, or the column `fingerprint` of a stored key.
    pub raw: i64,
    /// The hash of the canonical form. Equals `raw` if that form is unknown.
    pub canonical: i64,
    /// The hash of the canonical form without its volatile members, if the handler names any.
    pub stable: Option<i64>,
}

impl Fingerprint {
    /// Creates a fingerprint from its stored columns.
    #[must_use]
    pub const fn new(raw: i64, canonical: Option<i64>) -> Self {
        Self { raw, canonical: if let Some(canonical) = canonical { canonical } else { raw }, stable: None }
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

    /// Returns whether two payloads differ in more than their encoding and their volatile members.
    #[must_use]
    pub fn collides_with(self, other: Self) -> bool {
        self.raw != other.raw && self.canonical != other.canonical && self.primary() != other.primary()
    }
}
