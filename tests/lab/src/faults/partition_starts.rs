use std::collections::{BTreeMap, BTreeSet};

/// The outcomes of partition assignments.
#[derive(Debug, Default)]
pub struct PartitionStarts {
    /// The outcomes since each partition was last reset.
    heard: BTreeMap<i32, Vec<PartitionStart>>,
    /// Partitions that are expected to halt.
    meant: BTreeSet<i32>,
    refusals: Vec<String>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
enum PartitionStart {
    Read(i64),
    Refused(String),
}

impl PartitionStarts {
    /// Records that a partition started at this offset.
    pub fn read(&mut self, partition: i32, from: i64) {
        self.heard.entry(partition).or_default().push(PartitionStart::Read(from));
    }

    /// Records that a partition was halted.
    pub fn refused(&mut self, partition: i32, reason: &str) {
        self.heard.entry(partition).or_default().push(PartitionStart::Refused(reason.to_owned()));
        if !self.meant.contains(&partition) {
            self.refusals.push(format!("{partition}: {reason}"));
        }
    }

    /// Discards the partition's earlier outcomes.
    pub fn forget(&mut self, partition: i32) {
        self.heard.remove(&partition);
    }

    /// Sets whether the partition is expected to halt from now on.
    pub fn mean(&mut self, partition: i32, refused: bool) {
        if refused {
            self.meant.insert(partition);
        } else {
            self.meant.remove(&partition);
        }
    }

    /// Returns the partition's first start offset.
    pub fn first_read(&self, partition: i32) -> Option<i64> {
        self.heard.get(&partition)?.iter().find_map(|opening| match opening {
            PartitionStart::Read(from) => Some(*from),
            PartitionStart::Refused(_) => None,
        })
    }

    /// Returns the reason for the partition's first halt.
    pub fn first_refusal(&self, partition: i32) -> Option<String> {
        self.heard.get(&partition)?.iter().find_map(|opening| match opening {
            PartitionStart::Read(_) => None,
            PartitionStart::Refused(reason) => Some(reason.clone()),
        })
    }

    /// Returns the unexpected halts.
    pub fn refusals(&self) -> Vec<String> {
        self.refusals.clone()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_unexpected_halt_is_reported() {
        let mut partition_starts = PartitionStarts::default();
        partition_starts.mean(1, true);
        partition_starts.refused(0, "gone");
        partition_starts.refused(1, "gone");
        partition_starts.mean(1, false);
        partition_starts.refused(1, "still gone");
        assert_eq!(partition_starts.refusals(), ["0: gone", "1: still gone"]);
    }

    #[test]
    fn the_first_start_offset_since_the_reset_is_recorded() {
        let mut partition_starts = PartitionStarts::default();
        partition_starts.read(0, 7);
        partition_starts.forget(0);
        partition_starts.refused(0, "gone");
        partition_starts.read(0, 9);
        partition_starts.read(0, 12);
        assert_eq!(partition_starts.first_read(0), Some(9));
        assert_eq!(partition_starts.first_refusal(0).as_deref(), Some("gone"));
    }
}
