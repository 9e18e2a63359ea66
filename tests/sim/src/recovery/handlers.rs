//! Two handlers that run for every message, and the checks of their results.
//!
//! One loads its unit's balance, adds one and saves it, so overlapping calls lose an update. The other overwrites its
//! key's value, so a late message leaves a stale one.

use std::collections::{BTreeMap, BTreeSet};

use handstamp_flow::Order;

use super::scenario::{MessageId, Scenario};
use crate::check::{Checked, ensure};
use crate::report::Invariant;

/// The balance of each unit.
pub(super) type Balances = BTreeMap<u32, u64>;

#[derive(Debug, Default)]
pub(super) struct Handlers {
    balances: Balances,
    expected: Balances,
    /// The last value of each key.
    values: BTreeMap<u32, MessageId>,
    /// The same, among the messages that were overtaken.
    late_values: BTreeMap<u32, MessageId>,
    pub(super) unapplied: BTreeSet<MessageId>,
    /// The messages that would have failed when a later one of their key succeeded. Only these may be overtaken.
    excused: BTreeSet<MessageId>,
}

impl Handlers {
    pub(super) fn load(&self) -> Balances {
        self.balances.clone()
    }

    /// Returns whether a call succeeds. Its transaction may still roll back.
    pub(super) fn call(&mut self, scenario: &Scenario, now: u64, id: MessageId) -> bool {
        let succeeds = !scenario.fails(now, id);
        if succeeds && scenario.order == Order::Partition {
            let earlier =
                self.unapplied.range(..id).filter(|earlier| scenario.key(**earlier) == scenario.key(id));
            self.excused.extend(earlier.filter(|earlier| scenario.fails(now, **earlier)));
        }
        succeeds
    }

    /// Commits a call's writes. `is_reported` says that the worker reports the message as overtaken.
    pub(super) fn save(
        &mut self,
        scenario: &Scenario,
        id: MessageId,
        loaded: &mut Balances,
        is_reported: bool,
    ) -> Checked {
        let unit = scenario.unit(id);
        let balance = loaded.entry(unit).or_default();
        let expected = self.expected.entry(unit).or_default();
        *balance += 1;
        *expected += 1;
        self.balances.insert(unit, *balance);
        ensure(balance == expected, Invariant::NoneOverlapped, || {
            format!("message {id} saved a balance of {balance} instead of {expected}")
        })?;
        ensure(self.unapplied.remove(&id), Invariant::NoneTwice, || format!("message {id}"))?;

        // Overtaken messages keep their order among themselves.
        let values =
            if is_reported && self.excused.contains(&id) { &mut self.late_values } else { &mut self.values };
        let replaced = values.insert(scenario.key(id), id);
        ensure(replaced < Some(id), Invariant::NoneStale, || format!("message {id} overwrote {replaced:?}"))
    }
}
