use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use tokio::time::Instant;

use handstamp_flow::{Epoch, TopicPartition};
use handstamp_kafka::Released;
use handstamp_ops::metrics::PartitionCounts;

/// The partitions assigned to this client, and the state of each.
#[derive(Debug, Default)]
pub(super) struct OwnedPartitions {
    partitions: BTreeMap<TopicPartition, Partition>,
    revoking: Vec<Revoking>,
    last: u64,
}

#[derive(Debug)]
struct Partition {
    ticket: Ticket,
    stage: Stage,
}

#[derive(Debug)]
enum Stage {
    /// The start offset is being resolved. Holds the reason if the partition was halted before.
    Opening(Option<String>),
    /// The partition is being read.
    Open(Epoch),
    /// The partition is halted for this reason.
    Halted(String),
}

/// Identifies a start offset lookup, so that the driver can cancel it and ignore stale results.
#[derive(Clone, Debug)]
pub(super) struct Ticket {
    number: u64,
    wanted: Arc<AtomicBool>,
}

impl Ticket {
    pub(super) fn is_wanted(&self) -> bool {
        self.wanted.load(Ordering::Acquire)
    }
}

#[derive(Debug)]
struct Revoking {
    waiting: BTreeSet<TopicPartition>,
    released: Option<Released>,
    deadline: Instant,
    cancelled: bool,
}

impl OwnedPartitions {
    /// Marks partitions as opening, and returns the ticket for their start offset lookup.
    pub(super) fn opening(&mut self, tps: &[TopicPartition]) -> Ticket {
        self.last += 1;
        let ticket = Ticket { number: self.last, wanted: Arc::new(AtomicBool::new(true)) };
        for tp in tps {
            let halted = match self.partitions.get(tp).map(|partition| &partition.stage) {
                Some(Stage::Halted(reason) | Stage::Opening(Some(reason))) => Some(reason.clone()),
                _ => None,
            };
            self.remove(*tp);
            let stage = Stage::Opening(halted);
            self.partitions.insert(*tp, Partition { ticket: ticket.clone(), stage });
        }
        ticket
    }

    /// Returns whether the partition is still waiting for this ticket's lookup.
    pub(super) fn is_opening(&self, tp: TopicPartition, ticket: &Ticket) -> bool {
        self.partitions
            .get(&tp)
            .is_some_and(|p| p.ticket.number == ticket.number && matches!(p.stage, Stage::Opening(_)))
    }

    pub(super) fn contains(&self, tp: TopicPartition) -> bool {
        self.partitions.contains_key(&tp)
    }

    pub(super) fn has_other_than(&self, tps: &[TopicPartition]) -> bool {
        self.partitions.keys().any(|tp| !tps.contains(tp))
    }

    pub(super) fn opened(&mut self, tp: TopicPartition, epoch: Epoch) {
        if let Some(partition) = self.partitions.get_mut(&tp) {
            partition.stage = Stage::Open(epoch);
        }
    }

    /// Marks a partition as halted. Returns whether the reason is new.
    pub(super) fn halted(&mut self, tp: TopicPartition, reason: &str) -> bool {
        let Some(partition) = self.partitions.get_mut(&tp) else { return false };
        let is_repeated = match &partition.stage {
            Stage::Halted(before) | Stage::Opening(Some(before)) => before == reason,
            Stage::Opening(None) | Stage::Open(_) => false,
        };
        partition.stage = Stage::Halted(reason.to_owned());
        !is_repeated
    }

    pub(super) fn epoch(&self, tp: TopicPartition) -> Option<Epoch> {
        match self.partitions.get(&tp)?.stage {
            Stage::Open(epoch) => Some(epoch),
            Stage::Opening(_) | Stage::Halted(_) => None,
        }
    }

    pub(super) fn open(&self) -> impl Iterator<Item = (TopicPartition, Epoch)> {
        self.partitions.iter().filter_map(|(tp, partition)| match partition.stage {
            Stage::Open(epoch) => Some((*tp, epoch)),
            Stage::Opening(_) | Stage::Halted(_) => None,
        })
    }

    /// Counts the partitions that are opening or halted.
    pub(super) fn stages(&self) -> PartitionCounts {
        let mut stages = PartitionCounts::default();
        for partition in self.partitions.values() {
            match partition.stage {
                // A halted partition still counts as halted during its periodic retry.
                Stage::Halted(_) | Stage::Opening(Some(_)) => stages.refused += 1,
                Stage::Opening(None) => stages.opening += 1,
                Stage::Open(_) => {}
            }
        }
        stages
    }

    /// Returns the halted partitions, to retry in case an operator has fixed them.
    pub(super) fn all_halted(&self) -> Vec<TopicPartition> {
        let halted = |partition: &Partition| matches!(partition.stage, Stage::Halted(_));
        self.partitions.iter().filter(|(_, partition)| halted(partition)).map(|(tp, _)| *tp).collect()
    }

    /// Removes a partition that this worker no longer owns. Returns whether it was open.
    pub(super) fn remove(&mut self, tp: TopicPartition) -> bool {
        let Some(partition) = self.partitions.remove(&tp) else { return false };
        // Other partitions may be opening under the same ticket.
        let shared = self.partitions.values().any(|p| p.ticket.number == partition.ticket.number);
        if !shared {
            partition.ticket.wanted.store(false, Ordering::Release);
        }
        matches!(partition.stage, Stage::Open(_))
    }

    /// Starts a revocation. The rebalance callback is released once the partitions in `waiting` have drained.
    pub(super) fn revoking(
        &mut self,
        waiting: BTreeSet<TopicPartition>,
        released: Released,
        deadline: Instant,
    ) {
        self.revoking.push(Revoking { waiting, released: Some(released), deadline, cancelled: false });
        self.release_drained();
    }

    /// Marks partitions as drained.
    pub(super) fn released(&mut self, tps: &[TopicPartition]) {
        for revoking in &mut self.revoking {
            for tp in tps {
                revoking.waiting.remove(tp);
            }
        }
        self.release_drained();
    }

    fn release_drained(&mut self) {
        self.revoking.retain_mut(|revoking| {
            if !revoking.waiting.is_empty() {
                return true;
            }
            if let Some(released) = revoking.released.take() {
                released.notify();
            }
            false
        });
    }

    /// Returns the earliest pending drain deadline.
    pub(super) fn deadline(&self) -> Option<Instant> {
        self.revoking.iter().filter(|r| !r.cancelled).map(|r| r.deadline).min()
    }

    /// Returns the partitions that have missed their drain deadline. Each is returned only once.
    pub(super) fn overdue(&mut self, now: Instant) -> Vec<TopicPartition> {
        let mut tps = Vec::new();
        for revoking in &mut self.revoking {
            if !revoking.cancelled && revoking.deadline <= now {
                revoking.cancelled = true;
                tps.extend(revoking.waiting.iter().copied());
            }
        }
        tps
    }
}
