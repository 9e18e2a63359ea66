//! Remembers the keys that have failed lately, so that each counts once.

use std::collections::VecDeque;

use crate::OrderKey;

/// If more keys than this fail in turn, the fault is not one tenant's.
const CAPACITY: usize = 100;

#[derive(Debug, Default)]
pub(crate) struct RecentKeys(VecDeque<OrderKey>);

impl RecentKeys {
    /// Returns whether the key is new.
    pub(crate) fn insert(&mut self, key: OrderKey) -> bool {
        let is_new = !self.0.contains(&key);
        if is_new {
            self.0.truncate(CAPACITY - 1);
            self.0.push_front(key);
        }
        is_new
    }

    /// Forgets all but the latest keys.
    pub(crate) fn truncate(&mut self, count: usize) {
        self.0.truncate(count);
    }
}
