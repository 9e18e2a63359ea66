//! Reads and initialises the group's position in the topic.

use std::collections::BTreeMap;
use std::time::{Instant, SystemTime};

use krafka::KrafkaError;
use krafka::admin::{
    AlterShareGroupOffsetsOptions, DescribeShareGroupOffsetsOptions, DescribeTopicsOptions,
    ListOffsetsOptions, OffsetSpec, TopicPartition,
};

use crate::client::{Client, REQUEST_TIMEOUT};
use crate::coordinator::Coordinator;
use crate::error::unanswered;

pub(crate) struct Snapshot {
    /// When the first request was sent, on both clocks.
    pub taken_at: Instant,
    pub time: SystemTime,
    /// The group's epoch before any offset was read, or 0 if the group does not exist.
    pub epoch: i32,
    pub has_group: bool,
    pub topic_id: [u8; 16],
    pub partitions: BTreeMap<i32, PartitionOffsets>,
    /// The partitions that are omitted because they have no leader.
    pub offline: Vec<i32>,
}

#[derive(Clone, Copy, Default)]
pub(crate) struct PartitionOffsets {
    pub log_start: i64,
    pub log_end: i64,
    /// The group's start offset, once the broker has persisted one.
    pub start: Option<i64>,
    /// How many records are neither acknowledged nor archived.
    pub lag: Option<i64>,
    /// The offset at which open transactions begin, or else the end.
    pub stable_end: i64,
    /// The end after the lag was read.
    pub later_end: i64,
    pub leader_epoch: i32,
    /// No record at or after this offset had lost a delivery. This and the next two fields come from `survey`.
    pub reach: i64,
    /// If the leader has changed, the offset from which its log may differ from that of the former one.
    pub diverged_at: Option<i64>,
    /// Whether the group has stopped at a long run of aborted records.
    pub is_aborted: bool,
}

impl PartitionOffsets {
    /// Returns an offset below which the broker will deliver no record again.
    pub fn completed(&self) -> i64 {
        // The broker persists the start offset one acknowledgement late, so on an idle partition it stays behind.
        if self.lag == Some(0) {
            self.log_end
        } else {
            self.start.unwrap_or(0).max(self.log_start).min(self.log_end)
        }
    }

    /// Returns how far the group would be if it had completed its records in order, at most.
    pub fn progress(&self) -> Option<i64> {
        Some(self.later_end - self.lag?)
    }

    /// Returns a lower bound for [`Self::progress`], which records that arrive during a snapshot inflate.
    pub fn least_progress(&self) -> Option<i64> {
        Some(self.log_end - self.lag?)
    }

    /// Counts the records that wait for the group. No member can receive those behind an open transaction.
    pub fn backlog(&self) -> u64 {
        let span = (self.stable_end - self.completed()).max(0);
        self.lag_before(self.stable_end).map_or(span, |lag| lag.min(span)).unsigned_abs()
    }

    /// Counts the records that the topic deleted before the group completed them.
    pub fn deleted(&self) -> i64 {
        self.lag_before(self.log_start).unwrap_or(0)
    }

    /// Returns a lower bound for the part of the lag that precedes `offset`.
    fn lag_before(&self, offset: i64) -> Option<i64> {
        Some((offset - self.progress()?).max(0))
    }
}

/// Reads the epoch, then the log's offsets, then the group's. The audit relies on that order.
pub(crate) async fn snapshot(client: &Client, coordinator: &Coordinator) -> Result<Snapshot, KrafkaError> {
    let (taken_at, time) = (Instant::now(), SystemTime::now());
    let (admin, name) = (client.cluster.admin(), client.topic.to_string());
    let options = DescribeTopicsOptions::default().timeout(REQUEST_TIMEOUT);
    let mut topics = admin.describe_topics(vec![name.clone()], options).await?;
    let topic = topics.remove(&name).ok_or_else(|| unanswered("the topic"))??;
    let (online, offline): (Vec<_>, Vec<_>) = topic.partitions.iter().partition(|one| one.leader.is_some());
    let offline = offline.iter().map(|one| one.partition).collect();
    let keys: Vec<_> = online.iter().map(|one| TopicPartition::new(name.clone(), one.partition)).collect();
    let epoch = coordinator.group_epoch().await?;
    let log_starts = list(client, &keys, OffsetSpec::Earliest, false).await?;
    let stable_ends = list(client, &keys, OffsetSpec::Latest, true).await?;
    let log_ends = list(client, &keys, OffsetSpec::Latest, false).await?;
    let options =
        DescribeShareGroupOffsetsOptions::default().partitions(keys.clone()).timeout(REQUEST_TIMEOUT);
    let mut positions = match epoch {
        Some(_) => Some(admin.describe_share_group_offsets(client.group.clone(), options).await?),
        None => None,
    };
    let later_ends = list(client, &keys, OffsetSpec::Latest, false).await?;
    let mut partitions = BTreeMap::new();
    for (index, key) in keys.iter().enumerate() {
        let position = positions.as_mut().and_then(|positions| positions.remove(key)).transpose()?;
        let position = position.filter(|position| position.start_offset >= 0);
        let (start, lag) =
            position.map_or((None, None), |position| (Some(position.start_offset), position.lag));
        let offsets = PartitionOffsets {
            log_start: log_starts[index],
            log_end: log_ends[index],
            start,
            lag,
            stable_end: stable_ends[index],
            later_end: later_ends[index],
            leader_epoch: online[index].leader_epoch.unwrap_or_default(),
            reach: log_ends[index],
            diverged_at: None,
            is_aborted: false,
        };
        partitions.insert(key.partition, offsets);
    }
    let (has_group, topic_id) = (epoch.is_some(), topic.topic_id);
    Ok(Snapshot { taken_at, time, epoch: epoch.unwrap_or(0), has_group, topic_id, partitions, offline })
}

/// Sets the start offsets of partitions. The broker allows that only while the group has no member.
pub(crate) async fn set_starts(client: &Client, starts: Vec<(i32, i64)>) -> Result<(), KrafkaError> {
    let starts: Vec<_> = starts
        .into_iter()
        .map(|(partition, offset)| (TopicPartition::new(&*client.topic, partition), offset))
        .collect();
    let (admin, options) = (client.cluster.admin(), AlterShareGroupOffsetsOptions::default());
    admin.alter_share_group_offsets(client.group.clone(), starts, options).await?.into_values().collect()
}

async fn list(
    client: &Client,
    keys: &[TopicPartition],
    spec: OffsetSpec,
    is_stable: bool,
) -> Result<Vec<i64>, KrafkaError> {
    let specs: Vec<_> = keys.iter().map(|key| (key.clone(), spec)).collect();
    let admin = client.cluster.admin();
    let options = ListOffsetsOptions::default().read_committed(is_stable).timeout(REQUEST_TIMEOUT);
    let mut listed = admin.list_offsets(specs, options).await?;
    let mut offsets = Vec::new();
    for key in keys {
        offsets.push(listed.remove(key).ok_or_else(|| unanswered("a partition"))??.offset);
    }
    Ok(offsets)
}
