use std::sync::Arc;
use std::time::{Duration, Instant};

use uuid::Uuid;

use super::{Driver, Running};
use crate::log::completion::{Completion, ResolvedStarts, StartOutcome};
use crate::log::jobs::UNRECORDED;
use crate::log::start;
use crate::notice::Notice;
use handstamp_core::message::Position;
use handstamp_flow::{Epoch, Event, LaneId, NextOffset, Snapshot, TopicPartition};
use handstamp_inbox::store::{Store, progress};
use handstamp_kafka::{Command, Denial, Start};
use handstamp_ops::health::Warning;
use handstamp_ops::metrics::ReopenReason;

/// Opens, monitors, halts and releases assigned partitions.
impl<DB: Store> Driver<DB> {
    /// Resolves the start offsets of partitions in the background.
    pub(super) fn open(&mut self, tps: &[TopicPartition]) {
        self.open_after(Duration::ZERO, tps);
    }

    pub(super) fn open_after(&mut self, delay: Duration, tps: &[TopicPartition]) {
        let ticket = self.owned.opening(tps);
        for tp in tps {
            self.gate.close(*tp);
        }
        self.health.update(|health| {
            for tp in tps {
                health.opening(&self.group, self.topics.name(*tp), tp.partition, Instant::now());
            }
        });
        let (resolver, completion_sender, tps) =
            (Arc::clone(&self.resolver), self.completion_sender.clone(), tps.to_vec());
        tokio::spawn(async move {
            tokio::time::sleep(delay).await;
            resolver.run(tps, ticket, completion_sender).await;
        });
    }

    pub(super) fn opened(&mut self, opened: ResolvedStarts) {
        let mut starts = Vec::new();
        let error = opened.error.as_ref().map(ToString::to_string);
        self.health.update(|health| health.record_start_lookup(&self.group, error.as_deref()));
        if let Some(error) = &opened.error {
            self.log.opening_failed(error);
            self.metrics.lookup_failed();
        }
        for (tp, message) in &opened.rewound {
            self.log.truncated(self.topics.name(*tp), tp.partition, message);
            self.metrics.reopened(ReopenReason::Truncated, 1);
        }
        for (tp, found) in opened.outcomes {
            if !self.owned.is_opening(tp, &opened.ticket) {
                continue;
            }
            match found {
                StartOutcome::Start { offset: at, leader_epoch, deleted: gone, lanes, notes } => {
                    self.epochs += 1;
                    let epoch = Epoch(self.epochs);
                    self.owned.opened(tp, epoch);
                    self.gate.open(tp, epoch, at, leader_epoch);
                    let position = self.position(tp, at);
                    self.log.started(&position, &notes);
                    self.metrics.started(gone);
                    self.health
                        .update(|health| health.reading(&self.group, self.topics.name(tp), tp.partition));
                    self.observers
                        .notify(&Notice::PartitionStarted { group: Arc::clone(&self.group), position });
                    let topic_id = lanes.first().map_or(Uuid::nil(), |lane| lane.row.partition.topic_id);
                    starts.push(Start { tp, epoch, next: at, leader_epoch, topic_id });
                    self.rows.retain(|(held, _), _| *held != tp);
                    let rows = lanes.iter().map(|lane| lane.row.clone()).collect();
                    self.rows.insert((tp, epoch), rows);
                    let lanes = lanes.iter().map(|lane| lane.start).collect();
                    self.step(Event::Assigned { tp, epoch, start: Some(NextOffset(at)), lanes });
                }
                StartOutcome::Halted(reason) => self.halt(tp, &reason),
            }
        }
        if !starts.is_empty() {
            self.broker.command(Command::Assign(starts));
        }
    }

    /// Halts a partition until an operator intervenes.
    pub(super) fn halt(&mut self, tp: TopicPartition, reason: &str) {
        let topic = Arc::clone(self.topics.name(tp));
        self.metrics.closed(tp);
        self.gate.close(tp);
        if self.owned.halted(tp, reason) {
            self.metrics.refused();
            self.health.update(|health| health.refused(&self.group, &topic, tp.partition, reason));
            self.log.refused(&topic, tp.partition, reason);
            self.observers.notify(&Notice::PartitionRefused {
                group: Arc::clone(&self.group),
                topic,
                partition: tp.partition,
                reason: reason.to_owned(),
            });
        }
        self.broker.command(Command::Unassign(tp));
    }

    /// Runs the periodic inspection: updates metrics, retries halted partitions and checks for recreated topics.
    pub(super) fn inspect(&mut self) {
        self.report_state();
        if self.stopping {
            return;
        }
        self.connections.release_idle();
        self.gate.retry_failed();
        self.start_checks();
        let refused = self.owned.all_halted();
        if !refused.is_empty() {
            self.open(&refused);
        }
        let (broker, completion_sender) = (self.broker.clone(), self.completion_sender.clone());
        tokio::spawn(async move {
            let ids = broker.topic_ids().await;
            let hidden = ids
                .as_ref()
                .map(|ids| ids.iter().map(|id| id.err().and_then(Denial::of).is_some()).collect());
            let _closed = completion_sender.send(Completion::AccessProbed(hidden.ok()));
            match ids {
                Ok(ids) => {
                    let ids = ids.into_iter().map(Result::ok).collect();
                    let _closed = completion_sender.send(Completion::TopicIds(ids));
                }
                // No broker responded, so re-add the bootstrap brokers. The next inspection checks the topics again.
                Err(error) if error.is_unanswered() => broker.readd_brokers(),
                Err(_) => {}
            }
        });
    }

    pub(super) fn report_state(&mut self) {
        let snapshot = self.scheduler.snapshot();
        let Self { metrics, owned, topics, broker, .. } = self;
        let end = |tp| broker.known_end(tp);
        metrics.update_gauges(&snapshot, owned.stages(), |tp| Arc::clone(topics.name(tp)), end);
        let paused: Vec<_> = snapshot.circuit_open.iter().map(|lane| self.consumer(*lane).name()).collect();
        for circuit in &mut self.circuits {
            circuit.set(paused.contains(&circuit.consumer));
        }
        self.probe_idle(&snapshot);
        let mut warnings = self.report_stuck(&snapshot);
        warnings.extend(self.transaction_warnings());
        let unreachable = self.unreachable_problems();
        self.metrics.unreachable(unreachable.len());
        let problems = self.access_problems().chain(self.stall_problems()).chain(unreachable).collect();
        self.health.update(|health| health.inspected(&self.group, problems, warnings));
        self.report_retrying(&snapshot);
        self.report_overdue();
    }

    fn report_overdue(&mut self) {
        for Running { lane, records, first, started, .. } in self.running.values() {
            let (consumer, position) = (self.consumer(*lane), self.position(lane.tp, records[0].1.0));
            self.job_log.check_running(&consumer, &position, first, records.len(), started.elapsed());
        }
    }

    /// Reports messages that keep hitting database errors while others succeed. Nothing else would explain why their
    /// partitions are blocked.
    fn report_stuck(&mut self, snapshot: &Snapshot) -> Vec<Warning> {
        let mut warnings = Vec::new();
        for partition in &snapshot.partitions {
            for (handler, lane) in (0..).zip(&partition.lanes) {
                let lane_id = LaneId { tp: partition.tp, handler };
                for offset in lane.sub_lanes.iter().filter_map(|sub_lane| sub_lane.stuck) {
                    let (consumer, position) =
                        (self.consumer(lane_id).name(), self.position(partition.tp, offset.0));
                    let error = self.failures.of(lane_id, offset).unwrap_or(UNRECORDED).to_owned();
                    self.job_log.stuck(consumer, &position, self.failures.key(lane_id, offset), &error);
                    let Position { topic, partition, offset, .. } = position;
                    warnings.push(Warning::Stuck { consumer, topic, partition, offset, error });
                }
            }
        }
        warnings
    }

    pub(super) fn compare_topic_ids(&mut self, ids: &[Option<Uuid>]) {
        let open: Vec<_> = self.owned.open().collect();
        for (tp, epoch) in open {
            let Some(Some(actual)) = ids.get(usize::from(tp.topic)) else { continue };
            let Some(row) = self.rows.get(&(tp, epoch)).and_then(|rows| rows.first()) else { continue };
            let stored = &row.partition;
            if actual.is_nil() || stored.topic_id == *actual {
                continue;
            }
            if stored.topic_id.is_nil() {
                // Reopening the partition stores the topic id.
                self.reopen(vec![(tp, epoch)]);
            } else {
                let name = self.handlers[usize::from(tp.topic)].first().map_or("", |(c, _)| c.name());
                let reason = start::recreated(name, stored, *actual);
                self.step(Event::Lost { tps: vec![tp] });
                self.halt(tp, &reason);
            }
        }
    }

    /// Hands drained partitions back to the group, and keeps their next owner from counting that as a crash.
    pub(super) async fn release(&mut self) {
        let tps = &std::mem::take(&mut self.drained);
        let rows = self.rows.iter().filter(|((tp, _), _)| tps.contains(tp)).flat_map(|(_, rows)| rows);
        let rows: Vec<_> = rows.map(|row| (row.consumer, Arc::clone(&row.partition))).collect();
        let pool = self.connections.pool().clone();
        let recorded = tokio::spawn(async move {
            if let Err(error) = progress::clear_starts(&pool, &rows).await {
                tracing::debug!(%error, "failed to record a clean handover");
            }
        });
        // The next owner reads and rewrites the count, so this must come first.
        let _unrecorded = tokio::time::timeout(super::HANDOVER_TIMEOUT, recorded).await;
        self.owned.released(tps);
    }

    pub(super) fn reopen(&mut self, tps: Vec<(TopicPartition, Epoch)>) {
        let current = tps.into_iter().filter(|(tp, epoch)| self.owned.epoch(*tp) == Some(*epoch));
        let tps: Vec<TopicPartition> = current.map(|(tp, _)| tp).collect();
        if !tps.is_empty() {
            self.step(Event::Lost { tps: tps.clone() });
            self.open(&tps);
        }
    }
}
