//! Reports partitions that make no progress. Probes idle ones, and rebuilds the client when one has stalled.

use std::collections::BTreeMap;
use std::sync::Arc;

use super::Driver;
use crate::log::completion::Completion;
use crate::log::jobs::UNRECORDED;
use handstamp_flow::truncation::LogRange;
use handstamp_flow::{Idle, IdleCause, LaneId, Snapshot};
use handstamp_inbox::store::Store;
use handstamp_kafka::{Command, LookupError};
use handstamp_ops::health::{Problem, Warning};
use handstamp_ops::metrics::ReopenReason;

impl<DB: Store> Driver<DB> {
    pub(super) fn probe_idle(&mut self, snapshot: &Snapshot) {
        self.stalls.observe(self.now(), snapshot);
        let due = self.stalls.due(self.now());
        if due.is_empty() {
            return;
        }
        let (broker, completion_sender) = (self.broker.clone(), self.completion_sender.clone());
        tokio::spawn(async move {
            let logs = broker.log_ranges(due.iter().map(|idle| idle.tp).collect()).await;
            let probes = due.into_iter().map(|idle| (idle, logs.of(idle.tp))).collect();
            let _closed = completion_sender.send(Completion::Probed(probes));
        });
    }

    pub(super) fn probed(&mut self, probes: Vec<(Idle, Result<LogRange, LookupError>)>) {
        self.stalls.observe(self.now(), &self.scheduler.snapshot());
        let mut rebuild = None;
        for (idle @ Idle { tp, epoch, next }, log) in probes {
            let position = self.position(tp, next);
            if let Ok(log) = &log {
                self.gate.probed(tp, epoch, log.leader_epoch);
            }
            match self.stalls.probed(self.now(), idle, log.clone().ok(), self.broker.known_end(tp)) {
                Some(IdleCause::Stalled) => {
                    self.log.stalled(&position);
                    self.metrics.reopened(ReopenReason::Stalled, 1);
                    rebuild = Some(Command::Rebuild(tp));
                }
                Some(IdleCause::OffsetOutOfRange) => self.reopen_out_of_range(tp, epoch),
                Some(IdleCause::OpenTransaction) => self.log.open_transaction(&position),
                Some(IdleCause::Unreachable) => {
                    log.err().iter().for_each(|error| self.log.unreachable(&position, error));
                }
                None => {}
            }
        }
        self.start_checks();
        self.report_state();
        if let Some(rebuild) = rebuild {
            self.broker.command(rebuild);
        }
    }

    pub(super) fn stall_problems(&self) -> impl Iterator<Item = Problem> {
        self.stalls.stalled().filter(|(tp, _)| self.owned.contains(*tp)).map(|(tp, offset)| {
            Problem::Stalled {
                group: Arc::clone(&self.group),
                topic: Arc::clone(self.topics.name(tp)),
                partition: tp.partition,
                offset,
            }
        })
    }

    pub(super) fn unreachable_problems(&self) -> Vec<Problem> {
        let unreachable = self.stalls.unreachable().filter(|tp| self.owned.contains(*tp));
        let problem = |tp| Problem::Unreachable {
            group: Arc::clone(&self.group),
            topic: Arc::clone(self.topics.name(tp)),
            partition: tp.partition,
        };
        unreachable.map(problem).collect()
    }

    pub(super) fn report_retrying(&self, snapshot: &Snapshot) {
        let (now, mut overdue) = (self.now(), BTreeMap::new());
        for partition in &snapshot.partitions {
            for (handler, lane) in (0..).zip(&partition.lanes) {
                if let Some((since, offset)) =
                    lane.sub_lanes.iter().filter_map(|sub_lane| sub_lane.retrying).min()
                    && since + self.intervals.retrying.into() <= now
                {
                    let error = self.failures.of(LaneId { tp: partition.tp, handler }, offset);
                    let found = (
                        self.position(partition.tp, offset.0).to_string(),
                        error.unwrap_or(UNRECORDED).to_owned(),
                    );
                    overdue.entry((partition.tp.topic, handler)).or_insert(found);
                }
            }
        }
        for (topic, reporters) in (0..).zip(&self.retries) {
            for (handler, reporter) in (0..).zip(reporters) {
                reporter.set(overdue.remove(&(topic, handler)));
            }
        }
    }

    pub(super) fn transaction_warnings(&self) -> impl Iterator<Item = Warning> {
        self.stalls.behind_transactions().map(|Idle { tp, next, .. }| Warning::OpenTransaction {
            topic: Arc::clone(self.topics.name(tp)),
            partition: tp.partition,
            offset: next,
        })
    }
}
