//! Assigns a lane's records to its sub-lanes.
//!
//! Keys share a few sub-lanes, so that they form batches. A sub-lane whose record waits for long is set aside: it keeps
//! only that record's key, and another takes its place.

use std::collections::{BTreeMap, HashMap};

use crate::{Order, OrderKey};

/// The most sub-lanes that are set aside at once. Each leaves a gap in the offsets that every batch writes.
const MAX_ASIDE: usize = 2_048;

#[derive(Debug)]
pub(crate) struct Routing {
    order: Order,
    /// The sub-lane that serves each of [`Order::sub_lane`]'s numbers.
    shared: Vec<u16>,
    /// The sub-lanes that are set aside, each with the key that it orders.
    aside: BTreeMap<u16, Option<OrderKey>>,
    by_key: HashMap<OrderKey, u16>,
    unused: Vec<u16>,
}

impl Routing {
    pub(crate) fn new(order: Order) -> Self {
        Self {
            order,
            shared: (0..order.sub_lanes()).collect(),
            aside: BTreeMap::new(),
            by_key: HashMap::new(),
            unused: Vec::new(),
        }
    }

    /// Returns the sub-lane that a record must run in, or `None` if it may run in any shared one.
    pub(crate) fn sub_lane(&self, key: Option<OrderKey>) -> Option<u16> {
        let shared = self.shared[usize::from(self.order.sub_lane(key)?)];
        Some(self.order.key(key).and_then(|key| self.by_key.get(&key).copied()).unwrap_or(shared))
    }

    pub(crate) fn shared(&self) -> impl Iterator<Item = u16> {
        self.shared.iter().copied()
    }

    pub(crate) fn is_shared(&self, sub_lane: u16) -> bool {
        self.shared.contains(&sub_lane)
    }

    /// Returns whether a key may have another sub-lane than at the start of an epoch.
    pub(crate) fn has_changed(&self) -> bool {
        !self.aside.is_empty() || !self.unused.is_empty()
    }

    /// Reserves a shared sub-lane for a record with this key, and returns its replacement: an unused number, or the next
    /// new one.
    pub(crate) fn set_aside(&mut self, sub_lane: u16, key: Option<OrderKey>) -> Option<u16> {
        if self.order == Order::Partition || self.aside.len() >= MAX_ASIDE {
            return None;
        }
        let place = self.shared.iter().position(|shared| *shared == sub_lane)?;
        let replacement =
            self.unused.pop().or_else(|| (self.shared.len() + self.aside.len()).try_into().ok())?;
        let key = self.order.key(key);
        self.shared[place] = replacement;
        self.aside.insert(sub_lane, key);
        self.by_key.extend(key.map(|key| (key, sub_lane)));
        Some(replacement)
    }

    /// Records that a sub-lane has no records left. If it was set aside, its key shares a sub-lane again.
    pub(crate) fn emptied(&mut self, sub_lane: u16) {
        let Some(key) = self.aside.remove(&sub_lane) else { return };
        self.unused.push(sub_lane);
        if let Some(key) = key {
            self.by_key.remove(&key);
        }
    }
}
