//! Probes idle partitions, and rebuilds the client when one has stalled.

use std::sync::Arc;

use super::Driver;
use crate::log::completion::Completion;
use handstamp_flow::truncation::LogRange;
use handstamp_flow::{Idle, IdleCause, Snapshot};
use handstamp_inbox::store::Store;
use handstamp_kafka::Command;
use handstamp_ops::health::{Problem, Warning};
use handstamp_ops::metrics::Reopened;

impl<DB: Store> Driver<DB> {
    pub(super) fn probe_idle(&mut self, snapshot: &Snapshot) {
        self.stalls.observe(self.now(), snapshot);
        let due = self.stalls.due(self.now());
        if due.is_empty() {
            return;
        }
        let (broker, answer) = (self.broker.clone(), self.answer.clone());
        tokio::spawn(async move {
            let logs = broker.log_ranges(due.iter().map(|idle| idle.tp).collect()).await;
            let probes = due.into_iter().map(|idle| (idle, logs.of(idle.tp).ok())).collect();
            let _gone = answer.send(Completion::Probed(probes));
        });
    }

    pub(super) fn probed(&mut self, probes: Vec<(Idle, Option<LogRange>)>) {
        self.stalls.observe(self.now(), &self.core.snapshot());
        let mut rebuild = None;
        for (idle @ Idle { tp, epoch, next }, log) in probes {
            let position = self.position(tp, next);
            if let Some(log) = log {
                self.gate.probed(tp, epoch, log.leader_epoch);
            }
            match self.stalls.probed(self.now(), idle, log, self.broker.known_end(tp)) {
                Some(IdleCause::Stalled) => {
                    self.log.stalled(&position);
                    self.metrics.reopened(Reopened::Stalled, 1);
                    rebuild = Some(Command::Rebuild(tp));
                }
                Some(IdleCause::OffsetOutOfRange) => self.reopen_out_of_range(tp, epoch),
                Some(IdleCause::OpenTransaction) => self.log.open_transaction(&position),
                None => {}
            }
        }
        self.start_checks();
        if let Some(rebuild) = rebuild {
            self.measure();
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

    pub(super) fn transaction_warnings(&self) -> impl Iterator<Item = Warning> {
        self.stalls.behind_transactions().map(|Idle { tp, next, .. }| Warning::OpenTransaction {
            topic: Arc::clone(self.topics.name(tp)),
            partition: tp.partition,
            offset: next,
        })
    }
}
