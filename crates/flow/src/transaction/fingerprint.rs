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
