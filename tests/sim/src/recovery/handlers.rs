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
    /// The messages that would have failed when a later one of their key succeeded. A rehearsal overtakes no others.
    pub(super) excused: BTreeSet<MessageId>,
}

impl Handlers {
    pub(super) fn load(&self) -> Balances {
        self.balances.clone()
    }

    /// Returns the unapplied messages that were sent before one, with its key.
    pub(super) fn earlier(&self, scenario: &Scenario, id: MessageId) -> impl Iterator<Item = MessageId> {
        self.unapplied.range(..id).copied().filter(move |earlier| scenario.key(*earlier) == scenario.key(id))
    }

    /// Returns whether a call succeeds. Its transaction may still roll back.
    pub(super) fn call(&mut self, scenario: &Scenario, now: u64, id: MessageId) -> bool {
        let succeeds = !scenario.fails(now, id);
        if succeeds {
            let failing: Vec<_> = self.earlier(scenario, id).filter(|id| scenario.fails(now, *id)).collect();
            self.excused.extend(failing);
        }
        succeeds
    }

    /// Commits a call's writes.
    pub(super) fn save(&mut self, scenario: &Scenario, id: MessageId, loaded: &mut Balances) -> Checked {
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
