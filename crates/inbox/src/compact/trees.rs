//! Collects into B-trees without sorting.

use std::collections::{BTreeMap, BTreeSet};

/// Collects by inserting each item. `collect` instantiates a stable sort and a bulk builder instead: about 20 kB for each
/// type of set, and nearly as much for each call that builds a map.
pub trait CollectTree: Iterator + Sized {
    fn collect_set(self) -> BTreeSet<Self::Item>
    where
        Self::Item: Ord,
    {
        let mut set = BTreeSet::new();
        for item in self {
            set.insert(item);
        }
        set
    }

    /// Keeps the last value of a repeated key, as `collect` does.
    fn collect_map<K: Ord, V>(self) -> BTreeMap<K, V>
    where
        Self: Iterator<Item = (K, V)>,
    {
        let mut map = BTreeMap::new();
        for (key, value) in self {
            map.insert(key, value);
        }
        map
    }
}

impl<I: Iterator> CollectTree for I {}
