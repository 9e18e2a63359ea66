//! Starts a consumer at its predecessor's offsets, by the rules of [`handstamp_flow::switch`].

use std::collections::BTreeMap;
use std::ops::ControlFlow::{self, Break, Continue};
use std::ops::Range;
use std::sync::Arc;

use super::log_check::LogCheck;
use super::start::{StartResolver, StartState};
use super::start_error::StartError;
use handstamp_flow::start::Refusal;
use handstamp_flow::switch::{
    Entry, Gap, NewTopic, Proof, Sampled, Stage, SwitchRefusal, gap, has_returned, proof, unexplained,
};
use handstamp_flow::truncation::LogRange;
use handstamp_flow::{NextOffset, TopicPartition};
use handstamp_inbox::api::Store;
use handstamp_inbox::apply::{Consumer, predecessor};
use handstamp_inbox::compact::CollectTree as _;
use handstamp_inbox::consumers;
use handstamp_inbox::consumers::progress::{self, Progress, moves};
use handstamp_inbox::consumers::switches::{self, Switch};
use handstamp_inbox::db;
use handstamp_inbox::failure::FailureKind;
use handstamp_kafka::{Admin, spawn_detached};

/// How many of a partition's last processed records are looked up in the predecessor's table.
const SAMPLE: i64 = 100;
/// How many records are fetched at once, in search of one for the handler.
const CHUNK: i64 = 1_000;

/// How the error of a lookup ends if the worker may not describe the group.
const DENIED: &str = "group: grant DESCRIBE";

/// A group's committed offsets on one topic, by partition.
pub(super) type GroupOffsets = BTreeMap<i32, i64>;

impl<DB: Store> StartResolver<DB> {
    /// Creates the rows that consumers in a switch lack, at their predecessors' offsets, or halts their topics.
    pub(super) async fn take_over(&self, read: &mut StartState) -> Result<(), StartError> {
        if read
            .rows
            .iter()
            .all(|(topic, rows)| !rows.is_empty() && self.handlers.consumer(*topic).predecessor().is_none())
        {
            return Ok(());
        }
        let switches = switches::list(&self.pool).await?;
        let topics: Vec<_> = read.rows.keys().copied().filter(|_| !switches.is_empty()).collect();
        for topic in topics {
            if let Some(reason) = self.take_over_topic(topic, &switches, read).await? {
                read.halted.insert(topic, reason);
            }
        }
        Ok(())
    }

    /// Returns why the topic halts, if it does. It then writes no row.
    async fn take_over_topic(
        &self,
        topic: u16,
        switches: &[Switch],
        read: &mut StartState,
    ) -> Result<Option<String>, StartError> {
        let (handler, id) = (self.handlers.consumer(topic), self.handlers.id(topic));
        let partitions = self.broker.partitions(topic).await?;
        let open_group = switches.iter().find(|switch| switch.consumer == id).and_then(Switch::open_group);
        let offsets = match open_group {
            _ if read.rows_of(topic).is_empty() => match self.enter(topic, switches, &partitions).await? {
                Continue(offsets) => offsets,
                Break(halt) => return Ok(halt),
            },
            Some(group) => self.offsets_of(group, &partitions).await?,
            None => {
                let Some(claim) = handler.predecessor() else { return Ok(None) };
                let offsets = self.offsets_of_former(&claim.group, &partitions).await?;
                let theirs = |row: &Progress| offsets.get(&row.partition.partition).copied().map(NextOffset);
                if !read.rows_of(topic).iter().any(|row| has_returned(NextOffset(row.next), theirs(row))) {
                    return Ok(None);
                }
                claim.reopen(&self.pool, id).await?;
                offsets
            }
        };
        if let Some(halt) = self.prove_claim(topic, switches).await? {
            return Ok(Some(halt));
        }
        let (topic_id, mut rows) = (read.identity(topic)?.topic_id, Vec::new());
        for (&partition, &offset) in &offsets {
            let tp = TopicPartition { topic, partition };
            if read.row(tp).is_none() {
                rows.push((handler.name(), self.tracked(tp, read, topic_id), offset));
            }
        }
        read.followed.insert(topic, offsets);
        if !rows.is_empty() {
            moves::take_over(&self.pool, &rows).await?;
            self.read_rows(topic, read).await?;
        }
        Ok(None)
    }

    /// Returns the offsets at which a handler takes over a topic that is new to it. Otherwise it halts for a reason, or starts as
    /// any handler does.
    async fn enter(
        &self,
        index: u16,
        switches: &[Switch],
        partitions: &[TopicPartition],
    ) -> Result<ControlFlow<Option<String>, GroupOffsets>, StartError> {
        let first = TopicPartition { topic: index, partition: 0 };
        let (handler, id) = (self.handlers.consumer(index), self.handlers.id(index));
        let (consumer, topic) = (handler.name(), &**self.topics.name(first));
        let (own, consumers) =
            (switches.iter().find(|switch| switch.consumer == id), consumers::list(&self.pool).await?);
        let (stage, group) = match own.map(|own| (own.open_group(), own.former_group(&consumers), &own.group))
        {
            Some((Some(group), ..)) => (Stage::Open, group),
            Some((_, Some(group), _)) => (Stage::Ended, group),
            Some((.., None))
                if progress::list(&self.pool).await?.iter().all(|row| row.consumer != consumer) =>
            {
                (Stage::Imported, "")
            }
            _ => (Stage::None, ""),
        };
        let offsets = match stage {
            Stage::None | Stage::Imported => GroupOffsets::new(),
            Stage::Open => self.offsets_of(group, partitions).await?,
            Stage::Ended => self.offsets_of_former(group, partitions).await?,
        };
        let (mut committed, mut other_group) = (None, None);
        for (_, offset) in self.broker.committed(partitions.to_vec()).await? {
            committed = committed.or(offset?.map(NextOffset));
        }
        let is_newcomer = stage != Stage::Open && committed.is_none();
        for other in switches.iter().filter_map(Switch::open_group).filter(|_| is_newcomer).collect_set() {
            other_group =
                other_group.or((!self.offsets_of(other, partitions).await?.is_empty()).then_some(other));
        }
        let rival = rival(handler, topic, switches, &consumers);
        let facts = NewTopic {
            stage,
            claims: handler.predecessor().is_some(),
            has_own_offsets: committed.is_some(),
            predecessor_has_read: !offsets.is_empty(),
            other_has_read: other_group.is_some(),
            shares_claim: rival.is_some(),
        };
        let refusal = match facts.decide() {
            Entry::Ordinary => return Ok(Break(None)),
            Entry::Follow => {
                // The halt's remedy adopts offsets, after which the switch must be open.
                if let Some(claim) = handler.predecessor().filter(|_| stage == Stage::Ended) {
                    claim.reopen(&self.pool, id).await?;
                }
                let sample = match self.sample(first, &offsets).await? {
                    Continue(sample) => sample,
                    Break(halt) => return Ok(Break(Some(halt))),
                };
                if let Some(example) = unexplained(&sample) {
                    return Ok(Break(Some(
                        SwitchRefusal::UnknownIds { consumer, topic, group, example }.to_string(),
                    )));
                }
                if let Some(claim) = handler.predecessor()
                    && !switches::has_read(&self.pool, id).await?
                {
                    claim.mark_proved(&self.pool, id).await?;
                }
                return Ok(Continue(offsets));
            }
            Entry::UnknownProgress => {
                let (topic, consumer, committed) =
                    (topic.to_owned(), consumer.to_owned(), committed.unwrap_or(NextOffset(0)));
                return Ok(Break(Some(Refusal::UnknownProgress { topic, consumer, committed }.to_string())));
            }
            Entry::NoOffsets => SwitchRefusal::NoOffsets { consumer, topic, group },
            Entry::SharedClaim => SwitchRefusal::SharedClaim { consumer, other: rival.unwrap_or_default() },
            Entry::NoClaim => SwitchRefusal::NoClaim { consumer, topic, group: other_group.unwrap_or(group) },
            Entry::OnlyImported => SwitchRefusal::OnlyImported { consumer, topic },
        };
        Ok(Break(Some(refusal.to_string())))
    }

    /// Samples every topic of a handler that has read under another claim, or without one. Returns why this one halts, if it does.
    async fn prove_claim(&self, topic: u16, switches: &[Switch]) -> Result<Option<String>, StartError> {
        let (handler, id) = (self.handlers.consumer(topic), self.handlers.id(topic));
        let Some(claim) = handler.predecessor().filter(|claim| !claim.is_proved()) else { return Ok(None) };
        // Another worker may have proved it since, or an operator may have chosen the offsets.
        claim.register(&self.pool, id).await?;
        if claim.is_proved() {
            return Ok(None);
        }
        let (consumer, group, consumers) =
            (handler.name(), &*claim.group, consumers::list(&self.pool).await?);
        let mut samples = Vec::new();
        for (topic, _) in (0..).zip(self.handlers.ids()).filter(|(_, other)| *other == id) {
            let first = TopicPartition { topic, partition: 0 };
            if let Some(other) = rival(handler, self.topics.name(first), switches, &consumers) {
                return Ok(Some(SwitchRefusal::SharedClaim { consumer, other }.to_string()));
            }
            let offsets = self.offsets_of(group, &self.broker.partitions(topic).await?).await?;
            match self.sample(first, &offsets).await? {
                Continue(sample) => samples.push(sample),
                Break(halt) => return Ok(Some(halt)),
            }
        }
        let has_former = switches.iter().any(|switch| switch.consumer == id && switch.claim.is_some());
        let refusal = match proof(&samples, has_former) {
            Proof::Passed => return Ok(claim.mark_proved(&self.pool, id).await.map(|()| None)?),
            Proof::Missing(example) => SwitchRefusal::ChangedClaim { consumer, group, example },
            Proof::NoSample => SwitchRefusal::UntestedClaim { consumer, group },
        };
        Ok(Some(refusal.to_string()))
    }

    /// Looks up the ids that the predecessor committed last in each partition, unless the table and the key disagree on one.
    async fn sample(
        &self,
        first: TopicPartition,
        offsets: &GroupOffsets,
    ) -> Result<ControlFlow<String, Vec<Vec<Sampled<String>>>>, StartError> {
        let handler = self.handlers.consumer(first.topic);
        let tps: Vec<_> = offsets.keys().map(|&partition| TopicPartition { partition, ..first }).collect();
        let (check, logs) = (self.log_check(), self.broker.log_ranges(tps.clone()).await);
        let mut sample = Vec::new();
        for (tp, &offset) in tps.into_iter().zip(offsets.values()) {
            let (LogRange { low, high, .. }, mut ids) = (logs.of(tp)?, Vec::new());
            for message in check.messages(tp, (offset - SAMPLE).max(low)..offset.min(high)).await? {
                match predecessor::look_up(&self.pool, handler, &message).await {
                    Err(failure) if failure.kind() == FailureKind::Handler => {
                        return Ok(Break(failure.to_string()));
                    }
                    id => ids.extend(id?.map(|(id, is_found)| Sampled {
                        id,
                        is_found,
                        timestamp: message.timestamp(),
                    })),
                }
            }
            sample.push(ids);
        }
        Ok(Continue(sample))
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
        let (handler, id) = (self.handlers.consumer(tp.topic), self.handlers.id(tp.topic));
        let (Some(offsets), Some(claim)) = (read.followed.get(&tp.topic), handler.predecessor()) else {
            return Ok(None);
        };
        let (consumer, group) = (handler.name(), &*claim.group);
        let Some(row) = read.row(tp) else {
            if log.low < log.high {
                return Ok(Some(SwitchRefusal::NoOffset { consumer, topic, group, partition }.to_string()));
            }
            return Ok(None);
        };
        let Some(theirs) = offsets.get(&partition).map(|&offset| NextOffset(offset.min(log.high))) else {
            return Ok(None);
        };
        let (next, accepted) = (row.next, switches::accepted_to(&self.pool, id, &row.partition).await?);
        match gap(NextOffset(row.passed), committed, theirs, NextOffset(accepted)) {
            Gap::None => {}
            Gap::Accept(to) => switches::accept_gap(&self.pool, id, &row.partition, to.0).await?,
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
                match predecessor::look_up(&self.pool, handler, &message).await {
                    Ok(None) => {}
                    // The worker parks that message.
                    Err(failure) if failure.kind() == FailureKind::Handler => {}
                    found => return Ok(found?),
                }
            }
            start += CHUNK;
        }
        Ok(None)
    }

    /// Returns no offsets for a group whose ACLs have gone with its consumer.
    async fn offsets_of_former(
        &self,
        group: &str,
        partitions: &[TopicPartition],
    ) -> Result<GroupOffsets, StartError> {
        match self.offsets_of(group, partitions).await {
            Err(StartError::Predecessor(error)) if error.contains(DENIED) => Ok(GroupOffsets::new()),
            offsets => offsets,
        }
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
        let offsets =
            spawn_detached(move || Admin::uncommitted(&kafka, &group)?.committed_on(&topic, numbers)).await;
        // READ would let the worker change that group.
        let refused = |error: String| StartError::Predecessor(error.replace("group: grant READ", DENIED));
        offsets.unwrap_or_else(|panic| Err(panic.to_string())).map_err(refused)
    }
}

/// Returns another consumer of the topic whose open switch has this handler's claim.
fn rival<'a, DB: Store>(
    handler: &Consumer<DB>,
    topic: &str,
    switches: &[Switch],
    consumers: &'a [db::Consumer],
) -> Option<&'a str> {
    let claim = handler.predecessor()?.statement();
    let has_claim = |id| {
        switches
            .iter()
            .any(|switch| switch.consumer == id && switch.is_open && switch.claim.as_deref() == Some(claim))
    };
    let reads = |other: &db::Consumer| {
        other.name != handler.name() && other.topics.iter().any(|known| known == topic)
    };
    consumers.iter().find(|other| reads(other) && has_claim(other.id)).map(|other| &*other.name)
}
