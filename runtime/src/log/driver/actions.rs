//! Executes the scheduler's actions.

use std::sync::Arc;

use futures_util::FutureExt as _;

use super::Driver;
use crate::batch::BatchRunner;
use crate::error::WorkerError;
use crate::log::batches;
use crate::log::completion::Completion;
use crate::log::running::RunningBatch;
use handstamp_core::failpoint::{self, Point};
use handstamp_core::message::{Message, Position};
use handstamp_flow::{Action, LogBatch, StopReason, TopicPartition, TransactionTask};
use handstamp_inbox::api::Store;
use handstamp_inbox::apply;
use handstamp_inbox::compact::spawn_boxed;
use handstamp_kafka::Command;

impl<DB: Store> Driver<DB> {
    pub(super) fn perform(&mut self) {
        // Some actions cause the scheduler to emit further actions.
        while !self.actions.is_empty() {
            let mut reopened = Vec::new();
            for action in std::mem::take(&mut self.actions) {
                self.act(action, &mut reopened);
            }
            // Each lookup needs a Kafka client of its own.
            if !reopened.is_empty() {
                self.open(&reopened);
            }
        }
    }

    fn act(&mut self, action: Action<Arc<Message>>, reopened: &mut Vec<TopicPartition>) {
        match action {
            Action::Start(batch) => self.start(batch),
            Action::Cancel { batch } => {
                if let Some(running) = self.running.get_mut(&batch) {
                    running.cancel();
                }
            }
            Action::SaveProgress(saves) => {
                let rows = saves.iter().map(|save| self.rows.get(save.tp, save.epoch).cloned()).collect();
                spawn_boxed(batches::save(
                    self.context.shared.clone(),
                    saves,
                    rows,
                    self.completion_sender.clone(),
                ));
            }
            Action::Commit(offsets) => {
                let (broker, completion_sender) = (self.broker.clone(), self.completion_sender.clone());
                spawn_boxed(async move {
                    let requested = offsets.iter().map(|(tp, _, next)| (*tp, next.0)).collect();
                    failpoint::reached(Point::BeforeOffsetCommit);
                    let result = broker.commit(requested).await;
                    failpoint::reached(Point::AfterOffsetCommit);
                    let _closed = completion_sender.send(Completion::Committed(offsets, result));
                });
            }
            Action::Pause { tp, epoch } => self.broker.command(Command::Pause(tp, epoch)),
            Action::Resume { tp, epoch } => self.broker.command(Command::Resume(tp, epoch)),
            Action::Reassign { tp, epoch, reason } => {
                self.reporter.reassigned(tp, reason);
                if self.owned.epoch(tp) == Some(epoch) {
                    reopened.push(tp);
                }
            }
            Action::RetryParked { tp } => {
                spawn_boxed(self.runner(tp).retry_parked());
            }
            Action::Slowed { topic, is_slowed } => {
                self.context.slowdowns.set(self.handlers.consumer(topic).name(), is_slowed);
            }
            Action::BatchMode { topic, mode } => self.reporter.batch_mode(topic, mode),
            Action::Released { tps } => self.drained.extend(tps),
            Action::Stop { reason } => {
                let (StopReason::TransactionEnded { tp, offset }
                | StopReason::GivenUp { tp, offset }
                | StopReason::Misconfigured { tp, offset }) = reason;
                let position = self.reporter.position(tp, offset.0);
                self.reporter.stopped_at(&position);
                if let Some(error) = self.stop_error(reason, position) {
                    self.shutdown.fail(error);
                }
                self.begin_shutdown();
            }
            Action::Finished => self.shutdown.finish(),
        }
    }

    /// Returns the error for `run`, or `None` if `batch_failed` has already recorded it.
    fn stop_error(&self, reason: StopReason, position: Position) -> Option<WorkerError> {
        match reason {
            StopReason::GivenUp { tp, offset } => Some(WorkerError::GivenUp {
                consumer: self.handlers.consumer(tp.topic).name().to_owned(),
                error: self.failures.of(tp, offset).unwrap_or(batches::UNRECORDED).to_owned(),
                position,
            }),
            StopReason::TransactionEnded { .. } | StopReason::Misconfigured { .. } => None,
        }
    }

    fn start(&mut self, batch: LogBatch<Arc<Message>>) {
        let (mut running, cancelled) = RunningBatch::new(&batch);
        let (tp, sub_lane, first) = (running.tp, running.sub_lane, running.records[0].1);
        for other in self.running.values_mut().filter(|other| other.tp == tp) {
            other.next.take_if(|next| next.message.position().is_some_and(|at| at.offset == first.0));
        }
        let rows: Option<Vec<_>> =
            batch.parts.iter().map(|part| self.rows.get(part.tp, part.epoch).cloned()).collect();
        // The next record is of the same partition, and its claim needs nothing else of the origin.
        running.next = batch.next.as_deref().zip(rows.as_deref()).map(|(message, rows)| {
            Arc::new(apply::NextMessage { message: message.clone(), origin: batches::origin(&batch, rows) })
        });
        let next = running.next.as_ref().map_or_default(Arc::downgrade);
        self.running.insert(batch.id, running);
        let task = match batch.task {
            TransactionTask::Apply => apply::Task::Apply,
            TransactionTask::Park => match batch.crashes() {
                Some(times) => apply::Task::park_crashed(times),
                None => self.failures.park((tp, sub_lane), first, batch.attempt),
            },
        };
        let completion_sender = self.completion_sender.clone();
        let id = batch.id;
        let running = batches::run(
            Arc::clone(&self.group),
            self.runner(tp),
            Arc::clone(&self.own_slot),
            (batch, next),
            rows,
            task,
            cancelled,
        );
        spawn_boxed(running.map(move |result| drop(completion_sender.send(Completion::Batch(id, result)))));
    }

    fn runner(&self, tp: TopicPartition) -> BatchRunner<DB> {
        BatchRunner::new(&self.context, self.handlers.consumer(tp.topic), self.handlers.id(tp.topic))
    }
}
