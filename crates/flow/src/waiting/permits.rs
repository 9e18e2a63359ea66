//! Alternates the permits of a rate limit between untried messages and retries, so that neither starves the other.

/// Which side gets the next permits. Retries go first.
#[derive(Debug)]
pub(super) struct PermitRotation {
    retries_are_next: bool,
}

impl Default for PermitRotation {
    fn default() -> Self {
        Self { retries_are_next: true }
    }
}

impl PermitRotation {
    /// Gives the next permits under a rate limit to either untried messages or retries. Returns how many of each to lease.
    pub(super) fn assign(&mut self, untried: usize, retries: usize) -> (usize, usize) {
        self.retries_are_next &= retries > 0;
        if self.retries_are_next { (0, retries) } else { (untried, 0) }
    }

    /// Switches to the other side, once this one has leased a message or has no keys left to look at.
    pub(super) fn searched(&mut self, has_leased: bool, has_untried: bool, has_retries: bool) {
        let has_keys = if self.retries_are_next { has_retries } else { has_untried };
        self.retries_are_next ^= has_leased || !has_keys;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn untried_messages_and_retries_alternate_under_a_rate_limit() {
        let mut permits = PermitRotation::default();
        let mut search = |(retries, has_leased, has_keys)| {
            let assigned = permits.assign(1, retries);
            permits.searched(has_leased, has_keys, has_keys);
            assigned
        };
        assert_eq!(
            [1, 1, 1, 0, 0].map(|retries| search((retries, true, true))),
            [(0, 1), (1, 0), (0, 1), (1, 0), (1, 0)]
        );
        // A key whose messages are gone costs its side no permit.
        let searches =
            [(1, true, true), (1, false, true), (1, false, false), (1, false, true), (1, true, true)];
        assert_eq!(searches.map(search), [(0, 1), (1, 0), (1, 0), (0, 1), (0, 1)]);
    }
}
