//! The handler that runs for every message, and the checks of its results.
//!
//! It loads its unit's balance, adds one and saves it, so overlapping calls lose an update.

use std::collections::{BTreeMap, BTreeSet};

use super::scenario::{MessageId, Scenario};
use crate::check::{Checked, ensure};
use crate::report::Invariant;

/// The balance of each unit.
pub(super) type Balances = BTreeMap<u32, u64>;

#[derive(Debug, Default)]
pub(super) struct Handlers {
    balances: Balances,
    expected: Balances,
    pub(super) unapplied: BTreeSet<MessageId>,
}

impl Handlers {
    pub(super) fn load(&self) -> Balances {
        self.balances.clone()
    }

    /// Commits a call's writes.
    pub(super) fn save(&mut self, scenario: &Scenario, id: MessageId, loaded: &mut Balances) -> Checked {
        let earlier = self.unapplied.range(..id).find(|earlier| scenario.key(**earlier) == scenario.key(id));
        ensure(earlier.is_none(), Invariant::NoneStale, || format!("message {id} overtook {earlier:?}"))?;
        let unit = scenario.unit(id);
        let balance = loaded.entry(unit).or_default();
        let expected = self.expected.entry(unit).or_default();
        *balance += 1;
        *expected += 1;
        self.balances.insert(unit, *balance);
        ensure(balance == expected, Invariant::NoneOverlapped, || {
            format!("message {id} saved a balance of {balance} instead of {expected}")
        })?;
        ensure(self.unapplied.remove(&id), Invariant::NoneTwice, || format!("message {id}"))
    }
}
