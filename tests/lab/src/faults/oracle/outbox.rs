//! Checks that every applied event was relayed, and that each message key stayed in one partition.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::Result;
use handstamp_tests::Record;

/// The findings in an outbox's topic. Delivery is at least once, so duplicates are allowed.
pub struct Relayed {
    /// The number of distinct events.
    pub events: usize,
    pub missing: usize,
    /// Describes each key that is in several partitions.
    pub split_keys: Vec<String>,
}

impl Relayed {
    /// Takes each record with its partition. A payload is the number of its event.
    pub fn evaluate(applied: &[i64], records: Vec<(i32, Record)>) -> Result<Self> {
        let mut sent = BTreeSet::<i64>::new();
        let mut by_key = BTreeMap::<String, BTreeSet<i32>>::new();
        for (partition, record) in records {
            sent.insert(serde_json::from_slice(&record.payload.unwrap_or_default())?);
            let key = String::from_utf8(record.key.unwrap_or_default())?;
            by_key.entry(key).or_default().insert(partition);
        }
        let split_keys = by_key
            .iter()
            .filter(|(_, partitions)| partitions.len() > 1)
            .map(|(key, partitions)| format!("the outbox sent key {key} to partitions {partitions:?}"))
            .collect();
        let missing = applied.iter().filter(|event| !sent.contains(*event)).count();
        Ok(Self { events: sent.len(), missing, split_keys })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn split_keys_and_missing_events_count_but_duplicates_do_not() {
        let records = [("1", "a", 0), ("1", "a", 0), ("2", "b", 0), ("3", "b", 1)]
            .map(|(event, key, partition)| (partition, Record::new(event).key(key)));
        let relayed = Relayed::evaluate(&[1, 2, 3, 4], records.into()).unwrap();
        assert_eq!((relayed.events, relayed.missing), (3, 1));
        assert_eq!(relayed.split_keys, ["the outbox sent key b to partitions {0, 1}"]);
    }
}
