//! Holds back a partition's records from a sign of truncation until its log has been checked.
//!
//! The client validates its position only while it keeps fetching. Any new assignment restarts every partition
//! unvalidated, even one that the client has just stopped. A record accepted then would replace the anchor, and hide the
//! truncation from every later check.

use std::collections::{BTreeMap, VecDeque};

use crate::{Epoch, TopicPartition};

/// The total size of buffered records at which their partitions stop fetching.
const MAX_BYTES: usize = 8 << 20;

/// A record that the client fetched. `R` is the driver's handle to it.
#[derive(Debug)]
pub struct Arriving<R> {
    /// Its offset.
    pub offset: i64,
    /// The epoch of the leader that appended it.
    pub leader_epoch: i32,
    /// How much memory it holds.
    pub bytes: usize,
    /// The handle.
    pub handle: R,
}

/// A request to compare a partition's log with what was accepted from it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Check {
    /// The partition.
    pub tp: TopicPartition,
    /// Its epoch.
    pub epoch: Epoch,
    /// The offset after everything that was accepted.
    pub next: i64,
}

/// What a successful check lets through, in this order.
#[derive(Debug, PartialEq, Eq)]
pub struct Cleared<R> {
    /// Whether the partition was paused because of [`TruncationGate::overflowing`].
    pub was_paused: bool,
    /// The records.
    pub records: Vec<R>,
    /// The client's position after them.
    pub position: Option<i64>,
}

/// The gate of one client's partitions.
#[derive(Debug)]
pub struct TruncationGate<R> {
    partitions: BTreeMap<TopicPartition, Gate<R>>,
    bytes: usize,
}

#[derive(Debug)]
struct Gate<R> {
    epoch: Epoch,
    next: i64,
    /// A record from a newer leader than this is a sign.
    verified_leader: i32,
    /// A probe that finds a newer leader than this is a sign.
    probed_leader: i32,
    state: State,
    /// Signs keep their place, because a check vouches only for what was accepted before it.
    buffered: VecDeque<GatedInput<R>>,
    was_paused: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum State {
    Open,
    Due,
    /// The check covers records up to this leader epoch.
    Checking(i32),
    Failed,
}

#[derive(Debug)]
enum GatedInput<R> {
    Record(Arriving<R>),
    Position(i64),
    Sign,
}

impl<R> Default for TruncationGate<R> {
    fn default() -> Self {
        Self { partitions: BTreeMap::new(), bytes: 0 }
    }
}

impl<R> TruncationGate<R> {
    /// Starts a partition at `next`, which was verified under this leader epoch.
    pub fn open(&mut self, tp: TopicPartition, epoch: Epoch, next: i64, leader_epoch: i32) {
        self.close(tp);
        let gate = Gate {
            epoch,
            next,
            verified_leader: leader_epoch,
            probed_leader: leader_epoch,
            state: State::Open,
            buffered: VecDeque::new(),
            was_paused: false,
        };
        self.partitions.insert(tp, gate);
    }

    /// Drops a partition's buffered records, and those that arrive later.
    pub fn close(&mut self, tp: TopicPartition) {
        for buffered in self.partitions.remove(&tp).into_iter().flat_map(|gate| gate.buffered) {
            if let GatedInput::Record(record) = buffered {
                self.bytes -= record.bytes;
            }
        }
    }

    /// Returns a record's handle if it is accepted now.
    pub fn record(&mut self, tp: TopicPartition, epoch: Epoch, record: Arriving<R>) -> Option<R> {
        let gate = self.partitions.get_mut(&tp).filter(|gate| gate.epoch == epoch)?;
        if gate.state == State::Open {
            if record.leader_epoch <= gate.verified_leader {
                gate.next = record.offset + 1;
                return Some(record.handle);
            }
            gate.state = State::Due;
        }
        self.bytes += record.bytes;
        gate.buffered.push_back(GatedInput::Record(record));
        None
    }

    /// Returns whether the client's position is accepted now.
    pub fn position(&mut self, tp: TopicPartition, epoch: Epoch, position: i64) -> bool {
        let Some(gate) = self.gate(tp, epoch) else { return false };
        if gate.state == State::Open {
            gate.next = position;
            return true;
        }
        gate.buffered.pop_back_if(|last| matches!(last, GatedInput::Position(_)));
        gate.buffered.push_back(GatedInput::Position(position));
        false
    }

    /// Reacts to an invalid offset. The client does not name the partition, so all need a check.
    pub fn suspect_all(&mut self) {
        self.partitions.values_mut().for_each(Gate::suspect);
    }

    /// Reacts to the leader epoch that a probe found. A log that regrew to exactly its old end gives no other sign.
    pub fn probed(&mut self, tp: TopicPartition, epoch: Epoch, leader_epoch: i32) {
        if let Some(gate) = self.gate(tp, epoch).filter(|gate| leader_epoch > gate.probed_leader) {
            gate.probed_leader = leader_epoch;
            gate.suspect();
        }
    }

    /// Returns the checks to start. Each ends with [`Self::intact`], [`Self::failed`] or [`Self::close`].
    pub fn due(&mut self) -> Vec<Check> {
        let due = self.partitions.iter_mut().filter(|(_, gate)| gate.state == State::Due);
        due.map(|(tp, gate)| {
            let leader = match gate.buffered.front() {
                Some(GatedInput::Record(first)) => first.leader_epoch,
                _ => gate.verified_leader,
            };
            gate.state = State::Checking(leader);
            Check { tp: *tp, epoch: gate.epoch, next: gate.next }
        })
        .collect()
    }

    /// Records that a check could not be made. The partition stays closed.
    pub fn failed(&mut self, check: Check) {
        if let Some(gate) = self.gate(check.tp, check.epoch) {
            gate.state = State::Failed;
        }
    }

    /// Makes the failed checks due again.
    pub fn retry_failed(&mut self) {
        for gate in self.partitions.values_mut().filter(|gate| gate.state == State::Failed) {
            gate.state = State::Due;
        }
    }

    /// Records that the log still has what was accepted. Returns what was buffered, up to the next sign.
    pub fn intact(&mut self, check: Check) -> Option<Cleared<R>> {
        let gate = self.partitions.get_mut(&check.tp).filter(|gate| gate.epoch == check.epoch)?;
        let State::Checking(leader) = gate.state else { return None };
        gate.verified_leader = gate.verified_leader.max(leader);
        gate.state = State::Open;
        let was_paused = std::mem::take(&mut gate.was_paused);
        let mut cleared = Cleared { was_paused, records: Vec::new(), position: None };
        while gate.state == State::Open
            && let Some(buffered) = gate.buffered.pop_front()
        {
            match buffered {
                GatedInput::Record(record) if record.leader_epoch > gate.verified_leader => {
                    gate.buffered.push_front(GatedInput::Record(record));
                    gate.state = State::Due;
                }
                GatedInput::Record(record) => {
                    self.bytes -= record.bytes;
                    gate.next = record.offset + 1;
                    cleared.position = None;
                    cleared.records.push(record.handle);
                }
                GatedInput::Position(position) => {
                    gate.next = position;
                    cleared.position = Some(position);
                }
                GatedInput::Sign => gate.state = State::Due,
            }
        }
        Some(cleared)
    }

    /// Returns the partitions that must stop fetching, because too many records are buffered.
    pub fn overflowing(&mut self) -> Vec<(TopicPartition, Epoch)> {
        if self.bytes < MAX_BYTES {
            return Vec::new();
        }
        let holds_records =
            |gate: &Gate<R>| gate.buffered.iter().any(|buffered| matches!(buffered, GatedInput::Record(_)));
        let full = self.partitions.iter_mut().filter(|(_, gate)| holds_records(gate));
        full.map(|(tp, gate)| {
            gate.was_paused = true;
            (*tp, gate.epoch)
        })
        .collect()
    }

    fn gate(&mut self, tp: TopicPartition, epoch: Epoch) -> Option<&mut Gate<R>> {
        self.partitions.get_mut(&tp).filter(|gate| gate.epoch == epoch)
    }
}

impl<R> Gate<R> {
    fn suspect(&mut self) {
        // One check covers all signs with no record between them.
        let newest = self.buffered.iter().rev().find(|buffered| !matches!(buffered, GatedInput::Position(_)));
        match (self.state, newest) {
            (State::Open, _) => self.state = State::Due,
            (State::Due | State::Failed, None) | (_, Some(GatedInput::Sign)) => {}
            _ => self.buffered.push_back(GatedInput::Sign),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const EPOCH: Epoch = Epoch(1);
    const FIRST: TopicPartition = TopicPartition { topic: 0, partition: 0 };
    const SECOND: TopicPartition = TopicPartition { topic: 0, partition: 1 };

    fn gate() -> TruncationGate<i64> {
        let mut gate = TruncationGate::default();
        gate.open(FIRST, EPOCH, 10, 3);
        gate.open(SECOND, EPOCH, 10, 3);
        gate
    }

    fn arrives(gate: &mut TruncationGate<i64>, tp: TopicPartition, offset: i64, leader_epoch: i32) -> bool {
        gate.record(tp, EPOCH, Arriving { offset, leader_epoch, bytes: 1 << 20, handle: offset }).is_some()
    }

    /// Passes the only due check. Returns the offset that it was made at, and the records that it cleared.
    fn pass(gate: &mut TruncationGate<i64>) -> (i64, Vec<i64>) {
        let [check] = gate.due()[..] else { panic!("{gate:?}") };
        (check.next, gate.intact(check).unwrap().records)
    }

    #[test]
    fn older_leaders_of_a_backlog_need_no_check() {
        let mut gate = gate();
        assert!(arrives(&mut gate, FIRST, 10, 1) && arrives(&mut gate, FIRST, 11, 3));
        assert_eq!(gate.due(), []);
    }

    #[test]
    fn each_newer_leader_is_checked_against_the_records_before_it() {
        let mut gate = gate();
        for (offset, leader) in [(10, 4), (11, 4), (12, 5)] {
            assert!(!arrives(&mut gate, FIRST, offset, leader));
        }
        assert!(!gate.position(FIRST, EPOCH, 14) && arrives(&mut gate, SECOND, 10, 3));
        assert_eq!(pass(&mut gate), (10, vec![10, 11]));
        let [check] = gate.due()[..] else { panic!("{gate:?}") };
        assert_eq!(check.next, 12);
        assert_eq!(
            gate.intact(check),
            Some(Cleared { was_paused: false, records: vec![12], position: Some(14) })
        );
        assert!(arrives(&mut gate, FIRST, 14, 5));
    }

    #[test]
    fn an_invalid_offset_closes_every_partition_until_its_own_check_passes() {
        let mut gate = gate();
        gate.suspect_all();
        let [first, second] = gate.due()[..] else { panic!("{gate:?}") };
        assert!(!arrives(&mut gate, FIRST, 10, 3) && !arrives(&mut gate, SECOND, 10, 3));
        gate.failed(second);
        assert_eq!(gate.intact(first).unwrap().records, [10]);
        assert!(arrives(&mut gate, FIRST, 11, 3) && !arrives(&mut gate, SECOND, 11, 3));
        assert_eq!(gate.due(), []);
        gate.retry_failed();
        assert_eq!(pass(&mut gate), (10, vec![10, 11]));
    }

    #[test]
    fn a_sign_during_a_check_needs_another_that_covers_the_records_before_it() {
        let mut gate = gate();
        gate.close(SECOND);
        gate.suspect_all();
        let [check] = gate.due()[..] else { panic!("{gate:?}") };
        arrives(&mut gate, FIRST, 10, 3);
        gate.suspect_all();
        gate.suspect_all();
        arrives(&mut gate, FIRST, 11, 3);
        assert_eq!(gate.intact(check).unwrap().records, [10]);
        assert_eq!(pass(&mut gate), (11, vec![11]));
        assert_eq!(gate.due(), []);
    }

    #[test]
    fn a_probed_leader_is_checked_once_and_does_not_vouch_for_its_records() {
        let mut gate = gate();
        gate.probed(FIRST, EPOCH, 4);
        assert_eq!(pass(&mut gate), (10, vec![]));
        gate.probed(FIRST, EPOCH, 4);
        assert_eq!(gate.due(), []);
        assert!(!arrives(&mut gate, FIRST, 10, 4));
    }

    #[test]
    fn only_partitions_with_buffered_records_stop_fetching() {
        let mut gate = gate();
        gate.suspect_all();
        for offset in 10..18 {
            assert_eq!(gate.overflowing(), []);
            arrives(&mut gate, FIRST, offset, 3);
        }
        assert_eq!(gate.overflowing(), [(FIRST, EPOCH)]);
        let checks = gate.due();
        assert!(gate.intact(checks[0]).unwrap().was_paused);
        assert_eq!(gate.overflowing(), []);
    }
}
