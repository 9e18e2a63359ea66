//! Starts a consumer at its predecessor's offsets, by the rules of [`handstamp_flow::switch`].

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::Arc;

use super::log_check::LogCheck;
use super::start::{StartResolver, StartState};
use super::start_error::StartError;
use handstamp_flow::start::Refusal;
use handstamp_flow::switch::{Gap, SwitchRefusal, gap};
use handstamp_flow::truncation::LogRange;
use handstamp_flow::{NextOffset, TopicPartition};
use handstamp_inbox::api::Store;
use handstamp_inbox::apply::{Consumer, predecessor};
use handstamp_inbox::compact::CollectTree as _;
use handstamp_inbox::consumers;
use handstamp_inbox::consumers::progress::{self, moves};
use handstamp_inbox::consumers::switches::{self, Switch};
use handstamp_inbox::db::ConsumerId;
use handstamp_kafka::{Admin, spawn_detached};

/// How many of a partition's last processed records are looked up in the predecessor's table.
const SAMPLE: i64 = 100;
/// How many records are fetched at once, in search of one for the handler.
const CHUNK: i64 = 1_000;

/// A group's committed offsets on one topic, by partition.
pub(super) type GroupOffsets = BTreeMap<i32, i64>;

impl<DB: Store> StartResolver<DB> {
    /// Creates the rows that consumers in a switch lack, at their predecessors' offsets, or halts their topics.
    pub(super) async fn take_over(
        &self,
        tps: &[TopicPartition],
        read: &mut StartState,
    ) -> Result<(), StartError> {
        let has_claim =
            |&(topic, index): &(u16, usize)| self.handlers.of_topic(topic)[index].0.predecessor().is_some();
        if !read.rows.iter().any(|(handler, rows)| rows.is_empty() || has_claim(handler)) {
            return Ok(());
        }
        let switches = switches::list(&self.pool).await?;
        let topics: BTreeSet<_> =
            tps.iter().map(|tp| tp.topic).filter(|_| !switches.is_empty()).collect_set();
        for topic in topics {
            if let Some(reason) = self.take_over_topic(topic, &switches, read).await? {
                read.halted.insert(topic, reason);
            }
        }
        Ok(())
    }

    /// Returns why the topic halts, if it does. It then writes no row, because one would explain the group's offsets for
    /// every handler.
    async fn take_over_topic(
        &self,
        topic: u16,
        switches: &[Switch],
        read: &mut StartState,
    ) -> Result<Option<String>, StartError> {
        let first = TopicPartition { topic, partition: 0 };
        let (handlers, name) = (self.handlers.of_topic(topic), &**self.topics.name(first));
        let partitions = self.broker.partitions(topic).await?;
        let is_new = |read: &StartState, index| read.rows_of(first, index).is_empty();
        let mut unexplained = None;
        if (0..handlers.len()).all(|index| is_new(read, index)) {
            for (_, committed) in self.broker.committed(partitions.clone()).await? {
                unexplained = unexplained.or(committed?.map(NextOffset));
            }
        }
        let mut rows = Vec::new();
        for (index, (handler, id)) in handlers.iter().enumerate() {
            let switch = switches.iter().find(|switch| switch.consumer == *id);
            let Some(group) = switch.and_then(Switch::open_group) else {
                if is_new(read, index)
                    && unexplained.is_none()
                    && let Some(refusal) = self.check_newcomer(handler, *id, &partitions, switches).await?
                {
                    return Ok(Some(refusal));
                }
                continue;
            };
            if let Some(committed) = unexplained {
                let (topic, consumer) = (name.to_owned(), handler.name().to_owned());
                return Ok(Some(Refusal::UnknownProgress { topic, consumer, committed }.to_string()));
            }
            let offsets = self.offsets_of(group, &partitions).await?;
            if is_new(read, index) {
                if let Some(other) = &self.rival(*id, name, switches).await? {
                    return Ok(Some(
                        SwitchRefusal::SharedClaim { consumer: handler.name(), other }.to_string(),
                    ));
                }
                if let Some(refusal) = self.check_predecessor(handler, group, first, &offsets).await? {
                    return Ok(Some(refusal));
                }
            }
            let topic_id = read.identity(first)?.topic_id;
            for (&partition, &offset) in &offsets {
                let tp = TopicPartition { topic, partition };
                if read.row(tp, index).is_none() {
                    rows.push((handler.name(), self.tracked(tp, read, topic_id), offset));
                }
            }
            read.followed.insert((topic, index), offsets);
        }
        if !rows.is_empty() {
            moves::take_over(&self.pool, &rows).await?;
            for (index, (_, id)) in handlers.iter().enumerate() {
                read.rows.insert((topic, index), progress::read(&self.pool, *id, name).await?);
            }
        }
        Ok(None)
    }

    /// Returns why a handler that has no open switch of its own must not start at its `start_at`, if it must not.
    async fn check_newcomer(
        &self,
        handler: &Consumer<DB>,
        id: ConsumerId,
        partitions: &[TopicPartition],
        switches: &[Switch],
    ) -> Result<Option<String>, StartError> {
        let Some(&first) = partitions.first() else { return Ok(None) };
        let (consumer, topic) = (handler.name(), &**self.topics.name(first));
        for group in switches.iter().filter_map(Switch::open_group).collect_set() {
            if !self.offsets_of(group, partitions).await?.is_empty() {
                return Ok(Some(SwitchRefusal::NoClaim { consumer, topic, group }.to_string()));
            }
        }
        let has_only_imported = switches.iter().any(|switch| switch.consumer == id && switch.group.is_none())
            && progress::list(&self.pool).await?.iter().all(|row| row.consumer != consumer);
        Ok(has_only_imported.then(|| SwitchRefusal::OnlyImported { consumer, topic }.to_string()))
    }

    /// Returns another consumer of the topic that has the same claim, as in another deployment.
    async fn rival(
        &self,
        id: ConsumerId,
        topic: &str,
        switches: &[Switch],
    ) -> Result<Option<String>, StartError> {
        let claim_of =
            |id| switches.iter().find(|switch| switch.consumer == id && switch.is_open)?.claim.as_ref();
        let mut others = consumers::list(&self.pool).await?.into_iter().filter(|other| other.id != id);
        let rival = others.find(|other| {
            claim_of(other.id) == claim_of(id) && other.topics.iter().any(|known| known == topic)
        });
        Ok(rival.map(|rival| rival.name))
    }

    /// Returns why the handler cannot take over from `group`, if the group or its table is not the one that it expects.
    async fn check_predecessor(
        &self,
        handler: &Consumer<DB>,
        group: &str,
        first: TopicPartition,
        offsets: &GroupOffsets,
    ) -> Result<Option<String>, StartError> {
        let (consumer, topic) = (handler.name(), &**self.topics.name(first));
        let tps: Vec<_> = offsets.keys().map(|&partition| TopicPartition { partition, ..first }).collect();
        let (check, logs) = (self.log_check(), self.broker.log_ranges(tps.clone()).await);
        let mut refusal =
            offsets.is_empty().then(|| SwitchRefusal::NoOffsets { consumer, topic, group }.to_string());
        for (tp, &offset) in tps.into_iter().zip(offsets.values()) {
            let LogRange { low, high, .. } = logs.of(tp)?;
            let messages = check.messages(tp, (offset - SAMPLE).max(low)..offset.min(high)).await?;
            for message in messages.iter().rev() {
                match predecessor::look_up(&self.pool, handler, message).await? {
                    Some((_, true)) => return Ok(None),
                    Some((ref example, false)) if refusal.is_none() => {
                        refusal =
                            Some(SwitchRefusal::UnknownIds { consumer, topic, group, example }.to_string());
                    }
                    _ => {}
                }
            }
        }
        Ok(refusal)
    }

    /// Returns why a partition halts, if a handler would read records that its predecessor may have applied without a
    /// trace in its table.
    pub(super) async fn check_gaps(
        &self,
        tp: TopicPartition,
        committed: Option<NextOffset>,
        log: LogRange,
        check: &LogCheck,
        read: &StartState,
    ) -> Result<Option<String>, StartError> {
        let (topic, partition) = (&**self.topics.name(tp), tp.partition);
        for (index, (handler, id)) in self.handlers.of_topic(tp.topic).iter().enumerate() {
            let (Some(offsets), Some(claim)) = (read.followed.get(&(tp.topic, index)), handler.predecessor())
            else {
                continue;
            };
            let (consumer, group) = (handler.name(), &*claim.group);
            let Some(row) = read.row(tp, index) else {
                if log.low < log.high {
                    return Ok(Some(
                        SwitchRefusal::NoOffset { consumer, topic, group, partition }.to_string(),
                    ));
                }
                continue;
            };
            let Some(theirs) = offsets.get(&partition).map(|&offset| NextOffset(offset.min(log.high))) else {
                continue;
            };
            let (next, accepted) = (row.next, switches::accepted_to(&self.pool, *id, &row.partition).await?);
            match gap(NextOffset(row.passed.max(next)), committed, theirs, NextOffset(accepted)) {
                Gap::None => {}
                Gap::Accept(to) => switches::accept_gap(&self.pool, *id, &row.partition, to.0).await?,
                Gap::Check(Range { start, end }) => {
                    if let Some((ref example, false)) =
                        self.first_id(handler, tp, start.max(log.low)..end, check).await?
                    {
                        let refusal =
                            SwitchRefusal::MissingId { consumer, topic, group, example, partition, next };
                        return Ok(Some(refusal.to_string()));
                    }
                }
            }
        }
        Ok(None)
    }

    /// Returns the handler's first id at these offsets, and whether the predecessor's table has it.
    async fn first_id(
        &self,
        handler: &Consumer<DB>,
        tp: TopicPartition,
        Range { mut start, end }: Range<i64>,
        check: &LogCheck,
    ) -> Result<Option<(String, bool)>, StartError> {
        while start < end {
            for message in check.messages(tp, start..end.min(start + CHUNK)).await? {
                if let Some(found) = predecessor::look_up(&self.pool, handler, &message).await? {
                    return Ok(Some(found));
                }
            }
            start += CHUNK;
        }
        Ok(None)
    }

    async fn offsets_of(
        &self,
        group: &str,
        partitions: &[TopicPartition],
    ) -> Result<GroupOffsets, StartError> {
        let Some(&first) = partitions.first() else { return Err(StartError::NoCommittedOffset) };
        let (kafka, group, topic) =
            (self.kafka.clone(), group.to_owned(), Arc::clone(self.topics.name(first)));
        let numbers: Vec<_> = partitions.iter().map(|tp| tp.partition).collect();
        let offsets = spawn_detached(move || Admin::new(&kafka, &group)?.committed_on(&topic, numbers)).await;
        offsets.unwrap_or_else(|panic| Err(panic.to_string())).map_err(StartError::Predecessor)
    }
}
