use super::OrderKey;

/// The number of sub-lanes with `order = key` or `order = none`: enough to keep a connection pool busy, and few enough
/// that a backlog still forms large batches.
const SUB_LANES: u16 = 16;

/// Stands for the key of the records that have none.
const NO_KEY: OrderKey = OrderKey(0);

/// Which messages of a partition are applied sequentially.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum Order {
    /// All messages are applied in offset order, except those that wait behind a dead letter with their key.
    Partition,
    /// Messages with the same message key are applied in order, and so are those without one.
    Key,
    /// Messages are applied in any order, as soon as there is capacity.
    None,
}

impl Order {
    /// Returns whether messages with one Kafka key wait for each other, rather than for the partition or for nothing.
    #[doc(hidden)]
    #[must_use]
    pub fn is_by_key(self, is_stored: bool) -> bool {
        match self {
            Self::Key => true,
            // Stored messages run concurrently.
            Self::Partition => is_stored,
            Self::None => false,
        }
    }

    /// Returns the effective order for a database that allows this many concurrent writers. With one writer, partition
    /// order is just as fast and keeps progress rows simpler.
    #[doc(hidden)]
    #[must_use]
    pub fn with_writers(self, writers: usize) -> Self {
        if writers == 1 { Self::Partition } else { self }
    }

    /// Chooses what orders a queue's message: the broker's ordering unit, its message key, or nothing. A message
    /// without a key keeps the broker's order.
    #[doc(hidden)]
    #[must_use]
    pub fn unit<T>(self, broker: Option<T>, key: Option<T>) -> Option<T> {
        match self {
            Self::Partition => broker,
            Self::Key => key.or(broker),
            Self::None => None,
        }
    }

    /// Returns what a Kafka record must run in order with, apart from its partition.
    pub(crate) fn key(self, key: Option<OrderKey>) -> Option<OrderKey> {
        (self == Self::Key).then(|| key.unwrap_or(NO_KEY))
    }

    /// Returns the number of sub-lanes per lane.
    pub(crate) fn sub_lanes(self) -> u16 {
        match self {
            Self::Partition => 1,
            Self::Key | Self::None => SUB_LANES,
        }
    }

    /// Returns the sub-lane that a record must run in, or `None` if it may run in any.
    pub(crate) fn sub_lane(self, key: Option<OrderKey>) -> Option<u16> {
        match self {
            Self::Partition => Some(0),
            Self::Key => {
                self.key(key).and_then(|OrderKey(hash)| u16::try_from(hash % u64::from(SUB_LANES)).ok())
            }
            Self::None => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_single_writer_uses_partition_order() {
        for order in [Order::Partition, Order::Key, Order::None] {
            assert_eq!(order.with_writers(1), Order::Partition);
            assert_eq!(order.with_writers(2), order);
        }
    }
}
