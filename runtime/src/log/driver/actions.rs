use std::sync::Arc;

use tokio::sync::oneshot;
use tokio::time::Instant;

use super::{Driver, Running};
use crate::error::WorkerError;
use crate::log::completion::Completion;
use crate::log::jobs;
use handstamp_core::failpoint::{self, Point};
use handstamp_core::message::{Message, Position};
use handstamp_flow::{Action, Job, JobPart, StopReason, Task, TopicPartition};
use handstamp_inbox::apply;
use handstamp_inbox::store::Store;
use handstamp_kafka::Command;
use handstamp_ops::circuit;
use handstamp_ops::metrics::ReopenReason;

/// Executes the scheduler's actions.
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
            Action::Start(job) => self.start(job),
            Action::Cancel { job } => {
                if let Some(cancel) = self.running.get_mut(&job).and_then(|running| running.cancel.take()) {
                    let _ended = cancel.send(());
                }
            }
            Action::SaveProgress(saves) => {
                let (pool, completion_sender) =
                    (self.connections.pool().clone(), self.completion_sender.clone());
                let rows = saves.iter().map(|save| self.row(save.lane, save.epoch)).collect();
                tokio::spawn(jobs::save(pool, saves, rows, completion_sender));
            }
            Action::Commit(offsets) => {
                let (broker, completion_sender) = (self.broker.clone(), self.completion_sender.clone());
                tokio::spawn(async move {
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
                self.log.reassigned(self.topics.name(tp), tp.partition, reason);
                self.metrics.reopened(ReopenReason::Scheduler(reason), 1);
                if self.owned.epoch(tp) == Some(epoch) {
                    reopened.push(tp);
                }
            }
            Action::RetryParked { lane } => {
                let (_, consumer) = self.handlers[usize::from(lane.tp.topic)][usize::from(lane.handler)];
                tokio::spawn(circuit::retry_parked(self.connections.pool().clone(), consumer));
            }
            Action::ParkLimitReached { lane } => {
                let consumer = self.consumer(lane);
                self.pauses
                    .park_limit_reached(consumer.name(), consumer.options().park_limit.unwrap_or_default());
            }
            Action::BatchMode { topic, handler, mode } => {
                self.batch_modes[usize::from(topic)][usize::from(handler)].set(mode);
            }
            Action::Released { tps } => self.drained.extend(tps),
            Action::Stop { reason } => {
                let (StopReason::TransactionEnded { lane, offset }
                | StopReason::GivenUp { lane, offset }
                | StopReason::TooManyParked { lane, offset }
                | StopReason::Misconfigured { lane, offset }) = reason;
                let position = self.position(lane.tp, offset.0);
                self.log.stopped(&position);
                if let Some(error) = self.stop_error(reason, position) {
                    self.error.get_or_insert(error);
                }
                self.begin_shutdown();
            }
            Action::Finished => self.finished = true,
        }
    }

    /// Returns the error for `run`, or `None` if `job_failed` has already recorded it.
    fn stop_error(&self, reason: StopReason, position: Position) -> Option<WorkerError> {
        match reason {
            StopReason::GivenUp { lane, offset } => Some(WorkerError::GivenUp {
                consumer: self.consumer(lane).name().to_owned(),
                error: self.failures.of(lane, offset).unwrap_or(jobs::UNRECORDED).to_owned(),
                position,
            }),
            StopReason::TooManyParked { lane, .. } => {
                let consumer = self.consumer(lane);
                let limit = consumer.options().park_limit.unwrap_or_default();
                Some(WorkerError::TooManyParked { consumer: consumer.name().to_owned(), limit })
            }
            StopReason::TransactionEnded { .. } | StopReason::Misconfigured { .. } => None,
        }
    }

    pub(super) fn start(&mut self, job: Job<Arc<Message>>) {
        let (cancel, cancelled) = oneshot::channel();
        let JobPart { lane, sub_lane, ref records, .. } = job.parts[0];
        let first = records.first().map(|record| record.offset);
        let running = Running {
            lane,
            sub_lane,
            records: job
                .records()
                .map(|(part, record)| (job.parts[part].lane.tp.partition, record.offset))
                .collect(),
            is_shared: job.parts.len() > 1,
            first: Arc::clone(&records[0].handle),
            attempt: job.attempt,
            started: Instant::now(),
            cancel: Some(cancel),
        };
        self.running.insert(job.id, running);
        let task = match job.task {
            Task::Apply => apply::Task::Apply,
            Task::Park => match job.crashes() {
                Some(times) => apply::Task::park_crashed(times),
                None => self.failures.park((lane, sub_lane), first, job.attempt),
            },
        };
        let consumer = self.consumer(lane);
        let rows = job.parts.iter().map(|part| self.row(part.lane, part.epoch)).collect();
        let (connections, completion_sender) = (self.connections.clone(), self.completion_sender.clone());
        tokio::spawn(jobs::run(
            Arc::clone(&self.group),
            consumer,
            connections,
            job,
            rows,
            task,
            cancelled,
            completion_sender,
        ));
    }
}
