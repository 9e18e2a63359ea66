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
    /// The hash of the message key, if there is one and the event key does not contain it, combined with that of the tenant.
    pub message_key: Option<i32>,
    /// With a tenant, the two hashes by themselves. A handler without `tenant` stores the first, and a job the second.
    pub key_and_tenant: [Option<i32>; 2],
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
        Self { raw, canonical, stable: None, declared: None, message_key, key_and_tenant: [None; 2] }
    }

    /// Adds the hash of a tenant, so that another tenant's equal message is no duplicate.
    #[must_use]
    pub fn of_tenant(self, tenant: i32) -> Self {
        // These keep a message key that equals a tenant from matching or cancelling it.
        let tenant = !tenant;
        let combined = self.message_key.map_or(tenant, |key| key.rotate_left(1) ^ tenant);
        Self { message_key: Some(combined), key_and_tenant: [self.message_key, Some(tenant)], ..self }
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
        let is_same_key = self.message_key.zip(other.message_key).is_none_or(|(own, its)| {
            own == its
                || self.key_and_tenant.contains(&Some(its))
                || other.key_and_tenant.contains(&Some(own))
        });
        !(is_same_payload && is_same_key)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tenants_tell_equal_messages_apart() {
        let stored = |own: Fingerprint| Fingerprint::stored(own.primary(), None, own.message_key);
        for key in [None, Some(1), Some(7)] {
            let bare = Fingerprint::stored(5, None, key);
            let (first, second) = (bare.of_tenant(1), bare.of_tenant(2));
            assert!(first.collides_with(second) && stored(first).collides_with(second), "{key:?}");
            assert!(!stored(first).collides_with(first), "{key:?}");
            // The event key may have been stored before the handler had tenants.
            assert!(!bare.collides_with(first) && !first.collides_with(bare), "{key:?}");
        }
        let (keyless, keyed) = (Fingerprint::new(5, None), Fingerprint::stored(5, None, Some(7)));
        assert!(!stored(keyless.of_tenant(1)).collides_with(keyed.of_tenant(1)));
        assert!(stored(keyless.of_tenant(2)).collides_with(keyed.of_tenant(1)));
        let of_key = |key| Fingerprint::stored(5, None, Some(key));
        assert!(of_key(7).collides_with(of_key(8).of_tenant(1)));
        assert!(of_key(7).of_tenant(1).collides_with(of_key(8).of_tenant(1)));
    }
}
