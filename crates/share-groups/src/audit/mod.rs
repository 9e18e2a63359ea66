//! Finds the records that the broker may have archived at its delivery limit.
//!
//! The broker does not tell an archived record from an acknowledged one. But every lost delivery raises the group's
//! epoch, so a record is safe if the epoch rose by less than the limit while it was in flight. All others are reread.
//!
//! Each worker audits every partition. Any worker's bookmark is therefore valid, and the last one stored may win.

mod partition;
mod standstill;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::ops::Range;
use std::time::{Duration, Instant, SystemTime};

use uuid::Uuid;

use self::partition::{Checkpoint, PartitionAudit};
use self::standstill::Standstill;
use crate::offsets::{PartitionOffsets, Snapshot};

#[derive(Clone, Copy)]
pub(crate) struct AuditConfig {
    pub delivery_limit: u32,
    /// How long a lost delivery can take to raise the epoch.
    pub grace: Duration,
    pub max_in_flight: i64,
    pub reach: i64,
}

impl AuditConfig {
    fn is_suspect(&self, since: Checkpoint, epoch: i32) -> bool {
        i64::from(epoch) - i64::from(since.epoch) >= i64::from(self.delivery_limit)
    }
}

pub(crate) struct Audit {
    config: AuditConfig,
    topic_id: [u8; 16],
    partitions: BTreeMap<i32, PartitionAudit>,
    /// Whether the consumer has never read the topic, so that the group's position is trusted.
    is_first: bool,
    epoch: i32,
    /// A time, and the end offsets that followed it.
    target: Option<(SystemTime, Vec<(i32, i64)>)>,
    done_until: Option<SystemTime>,
    /// How many records the topic deleted before the group completed them, since the last report.
    lost: u64,
}

impl Audit {
    /// Resumes from a bookmark. One that is unreadable or belongs to another topic vouches for no record.
    pub fn new(config: AuditConfig, topic_id: [u8; 16], bookmark: Option<&str>) -> Self {
        let limit = config.delivery_limit;
        let parsed = bookmark.and_then(|bookmark| parse(bookmark, topic_id));
        let (delivery_limit, partitions) = parsed.unwrap_or((limit, BTreeMap::new()));
        let mut audit = Self {
            config: AuditConfig { delivery_limit, ..config },
            topic_id,
            partitions,
            is_first: bookmark.is_none(),
            epoch: 0,
            target: None,
            done_until: None,
            lost: 0,
        };
        audit.set_delivery_limit(limit);
        audit
    }

    /// Adopts the group's limit. If it changed, the records in flight may have reached either one, and are all reread.
    pub fn set_delivery_limit(&mut self, limit: u32) {
        if std::mem::replace(&mut self.config.delivery_limit, limit) != limit {
            self.partitions.values_mut().for_each(PartitionAudit::suspect_all);
        }
    }

    /// Rereads what the group has completed since the bookmark, because other readers may have taken it.
    pub fn distrust_group(&mut self) {
        for audit in self.partitions.values_mut() {
            audit.forced_to = partition::UNBOUNDED;
        }
    }

    /// Returns `TOPIC_ID DELIVERY_LIMIT PARTITION:OFFSET:EPOCH:LEADER_EPOCH:FORCED_TO[:STANDSTILL] …`.
    pub fn bookmark(&self) -> String {
        let mut text = format!("{} {}", Uuid::from_bytes(self.topic_id).simple(), self.config.delivery_limit);
        for (partition, audit) in &self.partitions {
            let PartitionAudit { verified: Checkpoint { offset, epoch }, leader_epoch, forced_to, .. } =
                audit;
            let _infallible = write!(text, " {partition}:{offset}:{epoch}:{leader_epoch}:{forced_to}");
            text.extend(audit.stopped_at().map(|offset| format!(":{offset}")));
        }
        text
    }

    /// Returns the offset before which every record of the partition is processed.
    pub fn verified(&self, partition: i32) -> Option<i64> {
        self.partitions.get(&partition).map(|audit| audit.verified.offset)
    }

    /// Returns whether the bookmark has a later epoch than the group, which must then be another one.
    pub fn is_ahead_of(&self, epoch: i32) -> bool {
        self.partitions.values().any(|audit| audit.verified.epoch > epoch)
    }

    /// Returns whether the record may have been acknowledged before the group was recreated or rewound.
    pub fn may_repeat(&self, partition: i32, offset: i64) -> bool {
        self.partitions
            .get(&partition)
            .is_some_and(|audit| offset < audit.joined_at.unwrap_or(i64::MAX).max(audit.position()))
    }

    pub fn leader_epoch(&self, partition: i32) -> Option<i32> {
        self.partitions.get(&partition).map(|audit| audit.leader_epoch)
    }

    /// Returns an offset that the group had not reached at an earlier snapshot, and that ends a batch.
    pub fn reach(&self, partition: i32) -> Option<i64> {
        self.partitions.get(&partition)?.reach()
    }

    /// Returns the partitions that are read directly, because the group may deliver nothing more of them.
    pub fn blocked(&self) -> Vec<i32> {
        self.partitions.iter().filter(|(_, audit)| audit.direct_to.is_some()).map(|(id, _)| *id).collect()
    }

    /// Returns whether records of the partition have waited for a while, and the group has completed none.
    pub fn has_stopped(&self, partition: i32) -> bool {
        self.partitions.get(&partition).is_some_and(|audit| audit.stopped_at().is_some())
    }

    /// Records that the group delivered records to this worker.
    pub fn delivered(&mut self) {
        self.partitions
            .values_mut()
            .filter_map(|audit| audit.standstill.as_mut())
            .for_each(Standstill::delivered);
    }

    /// Counts the records that wait for a delivery or a reread.
    pub fn backlog(&self, snapshot: &Snapshot) -> u64 {
        let count = |(id, offsets): (&i32, &PartitionOffsets)| {
            let audit = self.partitions.get(id)?;
            let suspect =
                audit.suspect(&self.config, self.epoch).unwrap_or(audit.position()..audit.position());
            let rest = (offsets.stable_end - suspect.end).max(0).unsigned_abs();
            Some(suspect.end.abs_diff(suspect.start) + offsets.backlog().min(rest))
        };
        snapshot.partitions.iter().filter_map(count).sum()
    }

    /// Returns a time before which every record is processed, and will not be reread.
    pub fn done_until(&self) -> Option<SystemTime> {
        self.done_until
    }

    /// Records a snapshot. Returns the offsets that needed a reread, but that the topic no longer has.
    pub fn observe(&mut self, snapshot: &Snapshot, now: Instant) -> Vec<(i32, Range<i64>)> {
        let (epoch, is_first) = (snapshot.epoch, std::mem::take(&mut self.is_first));
        self.epoch = epoch;
        let mut deleted = Vec::new();
        for (&partition, &offsets) in &snapshot.partitions {
            let audit = self.partitions.entry(partition).or_insert_with(|| {
                let verified = if is_first {
                    Checkpoint { offset: offsets.completed(), epoch }
                } else {
                    Checkpoint { offset: offsets.log_start, epoch: 0 }
                };
                PartitionAudit::new(verified, offsets.leader_epoch, 0)
            });
            // The group's lag includes deleted records until its next acknowledgement.
            self.lost += offsets.deleted().min(offsets.log_start - audit.position()).max(0).unsigned_abs();
            let range = audit.observe(&self.config, (offsets, epoch), (snapshot.taken_at, now));
            deleted.extend(range.map(|range| (partition, range)));
        }
        if !snapshot.offline.is_empty() {
            return deleted;
        }
        let ends = || snapshot.partitions.iter().map(|(id, offsets)| (*id, offsets.log_end)).collect();
        let (time, ends) = self.target.take().unwrap_or_else(|| (snapshot.time, ends()));
        // A truncated log may never reach its former end.
        let end =
            |id: i32, end: i64| snapshot.partitions.get(&id).map_or(end, |offsets| offsets.log_end.min(end));
        if ends.iter().all(|&(id, offset)| self.verified(id) >= Some(end(id, offset))) {
            self.done_until = Some(time);
        } else {
            self.target = Some((time, ends));
        }
        deleted
    }

    /// Returns how many unprocessed records the topic has deleted since the last call.
    pub fn take_lost(&mut self) -> u64 {
        std::mem::take(&mut self.lost)
    }

    /// Returns the offsets that wait for a reread, by partition.
    pub fn suspects(&self) -> Vec<(i32, Range<i64>)> {
        let partitions = self.partitions.iter();
        partitions.filter_map(|(id, audit)| Some((*id, audit.suspect(&self.config, self.epoch)?))).collect()
    }

    /// Records that the worker received these offsets, and that `read` has no other record.
    pub fn reread(&mut self, partition: i32, offsets: impl IntoIterator<Item = i64>, read: Range<i64>) {
        if let Some(audit) = self.partitions.get_mut(&partition) {
            audit.reread(offsets, read);
        }
    }

    pub fn acknowledged(&mut self, partition: i32, offset: i64) {
        if let Some(audit) = self.partitions.get_mut(&partition) {
            audit.acknowledged(offset);
        }
    }
}

fn parse(bookmark: &str, topic_id: [u8; 16]) -> Option<(u32, BTreeMap<i32, PartitionAudit>)> {
    let mut words = bookmark.split(' ');
    if Uuid::try_parse(words.next()?).ok()? != Uuid::from_bytes(topic_id) {
        return None;
    }
    let (limit, mut partitions) = (words.next()?.parse().ok()?, BTreeMap::new());
    for word in words {
        let [partition, offset, epoch, leader_epoch, forced_to, ref rest @ ..] =
            word.split(':').collect::<Vec<_>>()[..]
        else {
            return None;
        };
        let verified = Checkpoint { offset: offset.parse().ok()?, epoch: epoch.parse().ok()? };
        let mut audit = PartitionAudit::new(verified, leader_epoch.parse().ok()?, forced_to.parse().ok()?);
        if let Some(offset) = rest.first() {
            audit.standstill = Some(Standstill::inherited(offset.parse().ok()?));
        }
        partitions.insert(partition.parse().ok()?, audit);
    }
    Some((limit, partitions))
}
