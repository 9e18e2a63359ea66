//! Opens, halts and releases assigned partitions.

use std::sync::Arc;
use std::time::Duration;

use super::{Driver, Membership};
use crate::log::admission::Verdict;
use crate::log::completion::{Completion, ResolvedStarts, StartOutcome};
use crate::log::start_error::StartError;
use handstamp_flow::{Epoch, Event, NextOffset, TopicPartition};
use handstamp_inbox::api::Store;
use handstamp_inbox::compact::spawn_boxed;
use handstamp_inbox::consumers::progress;
use handstamp_kafka::{Command, MetadataClient, Start, spawn_detached};

/// How long a handover waits for the database to record it.
const HANDOVER_TIMEOUT: Duration = Duration::from_secs(1);

impl<DB: Store> Driver<DB> {
    /// Checks the group until the worker may join it.
    pub(super) fn seek_admission(&self) {
        spawn_boxed(Arc::clone(&self.resolver).admit(self.inspect_interval, self.completion_sender.clone()));
    }

    /// Asks the broker whether the worker waits for other members.
    pub(super) fn count_members(&self) {
        let (kafka, group) = (self.resolver.kafka.clone(), Arc::clone(&self.group));
        let (own, sender) =
            (usize::from(self.membership == Membership::Joining), self.completion_sender.clone());
        spawn_boxed(async move {
            // The lookup has its own client, which must be dropped after a timeout.
            let described = spawn_detached(move || MetadataClient::new(&kafka)?.group(&group)).await;
            let members =
                described.ok().and_then(Result::ok).map(|group| group.map_or(0, |(_, members)| members));
            let _closed =
                sender.send(Completion::OtherMembers(members.map(|members| members.saturating_sub(own))));
        });
    }

    /// Checks the group again if the worker can read none of its partitions. Two new databases can both find a group vacant.
    pub(super) fn review_admission(&self) {
        if self.owned.open().next().is_none() {
            let (resolver, completion_sender) = (Arc::clone(&self.resolver), self.completion_sender.clone());
            spawn_boxed(async move {
                if resolver.has_foreign_offsets().await {
                    let _closed = completion_sender.send(Completion::ForeignGroup);
                }
            });
        }
    }

    /// Gives the partitions back to the group's other members.
    pub(super) fn leave(&mut self) {
        if self.membership == Membership::Joined && self.owned.open().next().is_none() {
            self.membership = Membership::Outside;
            self.broker.command(Command::Leave);
            self.seek_admission();
        }
    }

    /// Joins the group, or reports why the worker stays out of it.
    pub(super) fn admission_checked(&mut self, verdict: Result<Verdict, StartError>) {
        self.reporter.looked_up(verdict.as_ref().err());
        self.awaits_vacancy = matches!(verdict, Ok(Verdict::Wait));
        match verdict {
            Ok(Verdict::Join) if !self.shutdown.has_begun() => {
                for tp in self.owned.all_halted() {
                    self.remove_partition(tp);
                }
                self.membership = Membership::Joining;
                self.broker.command(Command::Join);
            }
            Ok(Verdict::Refused(reasons)) => {
                for (tp, reason) in reasons {
                    self.owned.opening(&[tp]);
                    self.halt(tp, &reason);
                }
            }
            _ => {}
        }
    }

    /// Resolves the start offsets of partitions in the background.
    pub(super) fn open(&mut self, tps: &[TopicPartition]) {
        self.open_after(Duration::ZERO, tps);
    }

    pub(super) fn open_after(&mut self, delay: Duration, tps: &[TopicPartition]) {
        let ticket = self.owned.opening(tps);
        for tp in tps {
            self.gate.close(*tp);
        }
        self.reporter.opening(tps);
        let (resolver, tps) = (Arc::clone(&self.resolver), tps.to_vec());
        let completion_sender = self.completion_sender.clone();
        spawn_boxed(async move {
            tokio::time::sleep(delay).await;
            resolver.run(tps, ticket, completion_sender).await;
        });
    }

    pub(super) fn resolved(&mut self, resolved: ResolvedStarts) {
        self.reporter.resolved(&resolved);
        let mut starts = Vec::new();
        for (tp, outcome) in resolved.outcomes {
            if !self.owned.is_opening(tp, &resolved.ticket) {
                continue;
            }
            match outcome {
                StartOutcome::Start { offset, leader_epoch, deleted, lane, notes } => {
                    let topic_id = lane.row.partition.topic_id;
                    let epoch = self.rows.open(tp, lane.row);
                    self.owned.opened(tp, epoch);
                    self.gate.open(tp, epoch, offset, leader_epoch);
                    self.reporter.started(tp, offset, deleted, &notes);
                    starts.push(Start { tp, epoch, next: offset, leader_epoch, topic_id });
                    self.step(Event::Assigned {
                        tp,
                        epoch,
                        start: Some(NextOffset(offset)),
                        lane: lane.start,
                    });
                }
                StartOutcome::Halted(reason) => self.halt(tp, &reason),
            }
        }
        if !starts.is_empty() {
            self.broker.command(Command::Assign(starts));
        }
    }

    pub(super) fn reopen(&mut self, tps: Vec<(TopicPartition, Epoch)>) {
        let current = tps.into_iter().filter(|(tp, epoch)| self.owned.epoch(*tp) == Some(*epoch));
        let tps: Vec<TopicPartition> = current.map(|(tp, _)| tp).collect();
        if !tps.is_empty() {
            self.step(Event::Lost { tps: tps.clone() });
            self.open(&tps);
        }
    }

    /// Halts a partition until an operator intervenes.
    pub(super) fn halt(&mut self, tp: TopicPartition, reason: &str) {
        self.gate.close(tp);
        let is_new = self.owned.halted(tp, reason);
        self.reporter.halted(tp, reason, is_new);
        self.broker.command(Command::Unassign(tp));
    }

    /// Removes a partition that this worker no longer owns. Returns whether it was open.
    pub(super) fn remove_partition(&mut self, tp: TopicPartition) -> bool {
        let was_open = self.owned.remove(tp);
        self.gate.close(tp);
        self.reporter.removed(tp, was_open);
        was_open
    }

    /// Hands drained partitions back to the group, and keeps their next owner from counting that as a crash.
    pub(super) async fn release(&mut self) {
        let tps = &std::mem::take(&mut self.drained);
        let (pool, rows) = (self.context.pool.clone(), self.rows.keys(tps));
        let recorded = spawn_boxed(async move {
            if let Err(error) = progress::clear_starts(&pool, &rows).await {
                tracing::debug!(%error, "failed to record a clean handover");
            }
        });
        // The next owner reads and rewrites the count, so this must come first.
        let _unrecorded = tokio::time::timeout(HANDOVER_TIMEOUT, recorded).await;
        self.owned.released(tps);
    }
}
