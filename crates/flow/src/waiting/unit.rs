//! Keeps a waiting message from running beside another message of its ordering unit, in any process.

/// How many locks a consumer's units share. It is PostgreSQL's default `max_locks_per_transaction`, so a batch of many
/// units cannot exhaust the server's lock table.
const SLOTS: u32 = u64::BITS;

/// How a message reaches its handler.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Route {
    /// From a broker, whose scheduler orders it.
    Live,
    /// From the database, for a handler that orders only by message key, while it holds that key.
    WaitingWithItsKey,
    /// From the database, while other messages of its unit continue.
    Waiting,
}

/// How a transaction locks a message's partition, or its unit at a queue broker.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum UnitAccess {
    /// Something else orders the message, so the lock only keeps exclusive users out.
    Shared,
    Exclusive,
}

impl Route {
    #[must_use]
    pub fn access(self) -> UnitAccess {
        match self {
            Self::Live | Self::WaitingWithItsKey => UnitAccess::Shared,
            Self::Waiting => UnitAccess::Exclusive,
        }
    }
}

/// The locks that a transaction takes before it calls the handler.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct UnitLocks {
    /// One bit for each of the consumer's locks.
    pub slots: u64,
    pub is_exclusive: bool,
}

impl UnitLocks {
    /// Adds a unit of the source with this hash. An unknown unit takes every lock.
    #[must_use]
    pub fn with(self, source: u32, unit: Option<u32>, access: UnitAccess) -> Self {
        Self {
            slots: self.slots | unit.map_or(u64::MAX, |unit| 1 << (source.wrapping_add(unit) % SLOTS)),
            is_exclusive: self.is_exclusive || access == UnitAccess::Exclusive,
        }
    }

    /// Returns the locks' numbers, in the order in which every transaction takes them.
    pub fn numbers(self) -> impl Iterator<Item = u32> {
        (0..SLOTS).filter(move |slot| self.slots >> slot & 1 == 1)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn neighbouring_partitions_have_different_locks() {
        let add =
            |locks: UnitLocks, partition| locks.with(u32::MAX - 7, Some(partition), Route::Live.access());
        let locks = (0..60).fold(UnitLocks::default(), add);
        assert_eq!((locks.numbers().count(), locks.is_exclusive), (60, false));
    }

    #[test]
    fn a_retry_of_an_unknown_unit_excludes_all() {
        let locks = UnitLocks::default().with(3, None, Route::Waiting.access());
        assert_eq!((locks.numbers().count(), locks.is_exclusive), (64, true));
    }
}
