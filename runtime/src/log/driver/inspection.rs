//! The periodic inspection: reports the driver's state, and probes its topics and idle partitions.

use std::sync::Arc;

use uuid::Uuid;

use super::{Driver, Membership};
use crate::log::completion::Completion;
use crate::log::start;
use handstamp_flow::truncation::LogRange;
use handstamp_flow::{Event, Idle, IdleCause, Snapshot};
use handstamp_inbox::api::Store;
use handstamp_inbox::compact::spawn_boxed;
use handstamp_kafka::{Command, Denial, LookupError};

impl<DB: Store> Driver<DB> {
    /// Updates metrics, retries halted partitions and checks for recreated topics.
    pub(super) fn inspect(&mut self) {
        self.report_state();
        if self.shutdown.has_begun() {
            return;
        }
        self.context.resources.connections.release_idle();
        self.gate.retry_failed();
        self.start_checks();
        let halted = self.owned.all_halted();
        if self.membership != Membership::Outside && !halted.is_empty() {
            self.review_admission();
            self.open(&halted);
        }
        self.probe_topics();
    }

    pub(super) fn report_state(&mut self) {
        let snapshot = self.scheduler.snapshot();
        self.reporter.update_gauges(&snapshot, &self.owned, |tp| self.broker.known_end(tp));
        self.probe_idle(&snapshot);
        self.reporter.update_health(&snapshot, &self.owned, &self.stalls, &self.failures);
        self.reporter.update_retries(&snapshot, self.now(), &self.failures);
        for batch in self.running.values() {
            self.reporter.batch_running(self.handlers.consumer(batch.tp.topic), batch);
        }
    }

    /// Skips a turn while the last probe runs. A connection answers in order, so more probes would delay every request.
    fn probe_topics(&self) {
        let Ok(probing) = Arc::clone(&self.probing).try_acquire_owned() else { return };
        let (broker, completion_sender) = (self.broker.clone(), self.completion_sender.clone());
        let resolver = Arc::clone(&self.resolver);
        spawn_boxed(async move {
            let _probing = probing;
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
                Err(error) if error.is_unanswered() => {
                    broker.readd_brokers();
                    if broker.is_wedged(&resolver.kafka).await {
                        let _closed = completion_sender.send(Completion::Wedged);
                    }
                }
                Err(_) => {}
            }
        });
    }

    /// A quota can delay the probes of a client that reads, and an open partition has its own check for stalls.
    pub(super) fn wedged(&self) {
        if self.owned.open().next().is_none() {
            self.broker.command(Command::Replace);
        }
    }

    pub(super) fn access_probed(&mut self, hidden: Option<&[bool]>) {
        let partitions = self.scheduler.snapshot().partitions;
        // A denied fetch resets the known end offset, and any successful fetch restores it, even an empty one.
        self.reporter.access_probed(hidden, |topic| {
            partitions
                .iter()
                .any(|partition| partition.tp.topic == topic && self.broker.known_end(partition.tp).is_none())
        });
    }

    pub(super) fn compare_topic_ids(&mut self, ids: &[Option<Uuid>]) {
        let open: Vec<_> = self.owned.open().collect();
        for (tp, epoch) in open {
            let Some(Some(actual)) = ids.get(usize::from(tp.topic)) else { continue };
            let Some(row) = self.rows.get(tp, epoch) else { continue };
            let stored = &row.partition;
            if actual.is_nil() || stored.topic_id == *actual {
                continue;
            }
            if stored.topic_id.is_nil() {
                // Reopening the partition stores the topic id.
                self.reopen(vec![(tp, epoch)]);
            } else {
                let reason = start::recreated(self.handlers.consumer(tp.topic).name(), stored, *actual);
                self.step(Event::Lost { tps: vec![tp] });
                self.halt(tp, &reason);
            }
        }
    }

    fn probe_idle(&mut self, snapshot: &Snapshot) {
        self.stalls.observe(self.now(), snapshot);
        let due = self.stalls.due(self.now());
        if due.is_empty() {
            return;
        }
        let (broker, completion_sender) = (self.broker.clone(), self.completion_sender.clone());
        spawn_boxed(async move {
            let logs = broker.log_ranges(due.iter().map(|idle| idle.tp).collect()).await;
            let probes = due.into_iter().map(|idle| (idle, logs.of(idle.tp))).collect();
            let _closed = completion_sender.send(Completion::Probed(probes));
        });
    }

    /// Evaluates the probes of idle partitions, and rebuilds the client if one has stalled.
    pub(super) fn probed(&mut self, probes: Vec<(Idle, Result<LogRange, LookupError>)>) {
        self.stalls.observe(self.now(), &self.scheduler.snapshot());
        let mut rebuild = None;
        for (idle @ Idle { tp, epoch, .. }, log) in probes {
            if let Ok(log) = &log {
                self.gate.probed(tp, epoch, log.leader_epoch);
            }
            match self.stalls.probed(self.now(), idle, log.clone().ok(), self.broker.known_end(tp)) {
                Some(IdleCause::Stalled) => {
                    self.reporter.stalled(idle);
                    rebuild = Some(Command::Rebuild(tp));
                }
                Some(IdleCause::OffsetOutOfRange) => self.reopen_out_of_range(tp, epoch),
                Some(IdleCause::OpenTransaction) => self.reporter.behind_open_transaction(idle),
                Some(IdleCause::Unreachable) => {
                    if let Err(error) = &log {
                        self.reporter.unreachable(idle, error);
                    }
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
}
