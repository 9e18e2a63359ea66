//! Decides whether a dead letter holds back the later messages with its key.

use crate::Order;

/// What can still become of a dead letter.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Prospect {
    /// It has a retry scheduled.
    Retry,
    /// The program cannot read it, or crashes on it. Another build may apply it.
    Deploy,
    /// An operator can fix its cause, and replay it.
    Replay,
    /// It can never apply: it was rejected, is a collision, or has no event key.
    Hopeless,
}

/// Which of a handler's dead letters hold back later messages.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum HoldRule {
    UnlessHopeless,
    /// For a message without a key. It holds back every other such message, so that must end without an operator.
    WhileRetried,
    Never,
}

/// What a message's source says about its order.
#[derive(Clone, Copy, Debug)]
pub struct SourceOrder {
    pub has_key: bool,
    /// Whether the broker keeps the producer's order of such messages. A topic with several partitions scatters those
    /// without a key.
    pub is_kept: bool,
}

impl HoldRule {
    #[must_use]
    pub fn of(order: Order, is_stored: bool, source: SourceOrder) -> Self {
        match order {
            Order::None => Self::Never,
            _ if source.has_key && (source.is_kept || order.is_by_key(is_stored)) => Self::UnlessHopeless,
            _ if source.is_kept => Self::WhileRetried,
            _ => Self::Never,
        }
    }

    #[must_use]
    pub fn holds(self, prospect: Prospect) -> bool {
        match self {
            Self::UnlessHopeless => prospect != Prospect::Hopeless,
            Self::WhileRetried => prospect == Prospect::Retry,
            Self::Never => false,
        }
    }

    /// Returns whether another build retries a dead letter. That must not put it behind a message that it should precede.
    #[must_use]
    pub fn awaits_deploy(self, prospect: Prospect) -> bool {
        prospect == Prospect::Deploy && self != Self::WhileRetried
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_order_holds_what_the_manual_says() {
        for (order, is_stored, has_key, is_kept, expected) in [
            (Order::Partition, false, true, true, [true, true, false]),
            (Order::Partition, false, true, false, [false; 3]),
            (Order::Partition, true, true, false, [true, true, false]),
            (Order::Key, false, true, true, [true, true, false]),
            (Order::Key, false, false, true, [true, false, false]),
            (Order::Partition, false, false, true, [true, false, false]),
            (Order::Partition, true, false, false, [false; 3]),
            (Order::None, true, true, true, [false; 3]),
        ] {
            let rule = HoldRule::of(order, is_stored, SourceOrder { has_key, is_kept });
            let holds = [Prospect::Retry, Prospect::Replay, Prospect::Hopeless].map(|it| rule.holds(it));
            assert_eq!(holds, expected, "{order:?}, {is_stored}, {has_key}, {is_kept}");
            assert_eq!(rule.holds(Prospect::Deploy), expected[1]);
            assert_eq!(rule.awaits_deploy(Prospect::Deploy), expected[0] == expected[1]);
        }
    }
}
