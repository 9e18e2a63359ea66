//! Orders a message and the retries with its message key.

/// A message's place among those with its message key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Rank {
    /// Its row's id, which gives the original order.
    pub id: i64,
    /// 0 until it is overtaken, and then one more than the level of the message that overtook it.
    pub level: i32,
}

impl Rank {
    /// The rank of a message from a broker.
    pub const LIVE: Self = Self { id: i64::MAX, level: 0 };

    /// Returns whether this retry must run before `later`. Overtaken retries keep their order among themselves.
    #[must_use]
    pub fn precedes(self, later: Self) -> bool {
        self.id < later.id && self.level <= later.level
    }

    /// With `recalls`, a message that was never overtaken also follows the retries that were, in case their cause is gone.
    #[must_use]
    pub fn recalling(self, recalls: bool) -> Self {
        if recalls && self.level == 0 { Self { level: i32::MAX, ..self } } else { self }
    }

    /// Returns the level of the retries that this message overtakes.
    #[must_use]
    pub fn overtaken_level(self) -> i32 {
        self.level.saturating_add(1)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn overtaken_retries_precede_only_each_other() {
        let [first, second] = [1, 2].map(|id| Rank { id, level: Rank::LIVE.overtaken_level() });
        assert!(first.precedes(second) && !second.precedes(first) && !first.precedes(Rank::LIVE));
        assert!(!Rank { level: second.overtaken_level(), ..first }.precedes(second));
    }
}
