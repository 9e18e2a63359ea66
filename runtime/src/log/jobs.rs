//! Tasks spawned for the scheduler, which run jobs and save progress.

use std::collections::BTreeMap;
use std::sync::Arc;

use sqlx::Pool;
use tokio::sync::{mpsc, oneshot};
use tracing::Instrument as _;

use super::completion::{Completion, JobResult, ProgressRow};
use crate::isolation::Permit;
use handstamp_core::failpoint::{self, Point};
use handstamp_core::message::Message;
use handstamp_flow::{
    Job, JobId, LaneId, Offset, Offsets, OutOfOrderOffsets, Save, Saved, SavedResult, Task,
};
use handstamp_inbox::apply::{self, Consumer, JobFailure};
use handstamp_inbox::failure::{Failure, FailureKind};
use handstamp_inbox::store::dead_letters::Reason;
use handstamp_inbox::store::progress::{self, RestartUpdate, Tracking};
use handstamp_inbox::store::{Connections, Store};
use handstamp_ops::spans;

pub(super) const UNRECORDED: &str = "the cause was not recorded";

/// The latest failure of each sub-lane's first message, kept for its dead letter.
#[derive(Debug, Default)]
pub(super) struct LastFailures(BTreeMap<(LaneId, u16), LastFailure>);

#[derive(Debug)]
struct LastFailure {
    offset: Offset,
    reason: Reason,
    error: String,
    key: Option<String>,
}

impl LastFailures {
    pub(super) fn record(&mut self, sub_lane: (LaneId, u16), offset: Offset, failed: &JobFailure) {
        let Some(reason) = failed.park_reason() else { return };
        let (error, key) = (failed.failure.to_string(), failed.failure.key().map(str::to_owned));
        self.0.insert(sub_lane, LastFailure { offset, reason, error, key });
    }

    fn find(&self, lane: LaneId, offset: Offset) -> Option<&LastFailure> {
        self.0
            .range((lane, 0)..=(lane, u16::MAX))
            .map(|(_, failure)| failure)
            .find(|failure| failure.offset == offset)
    }

    /// Returns the recorded error for a record.
    pub(super) fn of(&self, lane: LaneId, offset: Offset) -> Option<&str> {
        Some(&self.find(lane, offset)?.error)
    }

    pub(super) fn key(&self, lane: LaneId, offset: Offset) -> Option<&str> {
        self.find(lane, offset)?.key.as_deref()
    }

    pub(super) fn park(&self, sub_lane: (LaneId, u16), offset: Offset, attempts: u32) -> apply::Task {
        let (reason, error) = match self.0.get(&sub_lane) {
            Some(failure) if failure.offset == offset => (failure.reason, failure.error.clone()),
            _ => (Reason::Failed, UNRECORDED.to_owned()),
        };
        apply::Task::Park { reason, error, attempts }
    }
}

/// Sends a job's result to the driver on drop, even if the task panics.
struct CompletionGuard {
    job: JobId,
    ended: Option<JobResult>,
    completion_sender: mpsc::UnboundedSender<Completion>,
}

impl Drop for CompletionGuard {
    fn drop(&mut self) {
        let ended = if let Some(ended) = self.ended.take() {
            ended
        } else {
            Err(JobFailure::elsewhere(Failure::new(
                FailureKind::CommitUnknown,
                "the message's task ended without a result",
            )))
        };
        let _closed = self.completion_sender.send(Completion::Job(self.job, ended));
    }
}

/// Runs a job's messages. The task owns a connection, so it is never aborted; `cancelled` interrupts only the handler.
#[expect(clippy::too_many_arguments, reason = "a spawned task owns all of its inputs")]
pub(super) async fn run<DB: Store>(
    group: Arc<str>,
    consumer: Arc<Consumer<DB>>,
    connections: Connections<DB>,
    job: Job<Arc<Message>>,
    rows: Option<Vec<ProgressRow>>,
    task: apply::Task,
    cancelled: oneshot::Receiver<()>,
    completion_sender: mpsc::UnboundedSender<Completion>,
) {
    let mut guard = CompletionGuard { job: job.id, ended: None, completion_sender };
    let Some(rows) = rows else {
        let failure =
            Failure::new(FailureKind::Superseded, "the partition was revoked before the message ran");
        guard.ended = Some(Err(JobFailure::elsewhere(failure)));
        return;
    };
    // A dropped sender is not a cancellation.
    let mut cancelled = Box::pin(async {
        if cancelled.await.is_err() {
            std::future::pending::<()>().await;
        }
    });
    let crash_marker = job.crash_marker.filter(|_| job.task == Task::Apply);
    let permit = tokio::select! {
        biased;
        permit = Permit::acquire(crash_marker.is_some()) => permit,
        () = &mut cancelled => {
            let failure = Failure::new(FailureKind::Cancelled, "cancelled while another message ran in isolation");
            guard.ended = Some(Err(JobFailure::elsewhere(failure)));
            return;
        }
    };
    // A job with a crash marker has one record.
    let save_restarts = async |restarts| {
        let row = &rows[0];
        let partition = Arc::clone(&row.partition);
        progress::save_restarts(
            connections.pool(),
            &[RestartUpdate { consumer: row.consumer, partition, restarts }],
        )
        .await
    };
    let partitions = job.parts.iter().zip(&rows).map(|(part, row)| Tracking {
        partition: Arc::clone(&row.partition),
        watermark: part.watermark.0,
        acknowledged: part.acknowledged.0,
        ahead: part.ahead.clone(),
        anchor: row.anchor,
    });
    let apply = apply::Job {
        attempt: job.attempt,
        origin: apply::Origin::Log(partitions.collect()),
        task,
        coordination: Some(job.coordination),
    };
    let messages: Vec<_> = job.records().map(|(_, record)| &*record.handle).collect();
    let span = spans::apply(consumer.name(), &group, &messages, job.attempt);
    let marked = async {
        if let Some(crash_marker) = crash_marker {
            save_restarts(crash_marker.before).await.map_err(JobFailure::elsewhere)?;
        }
        let ended = consumer.run(&connections, &messages, &apply, cancelled).instrument(span).await;
        if let Some(crash_marker) = crash_marker
            && let Err(error) = save_restarts(crash_marker.after).await
        {
            tracing::debug!(%error, "failed to clear the crash marker; a crash now would be attributed to a processed message");
        }
        ended
    };
    // A progress row cannot record that its suspect ran beside others, so a suspect keeps the gate until its timeout.
    let leave = async {
        if crash_marker.is_some() {
            std::future::pending::<()>().await;
        }
    };
    guard.ended = Some(permit.run(marked, leave).await);
}

/// Saves progress outside a message's transaction. A save whose epoch has ended has no row and is reported as failed.
pub(super) async fn save<DB: Store>(
    pool: Pool<DB>,
    saves: Vec<Save>,
    rows: Vec<Option<ProgressRow>>,
    completion_sender: mpsc::UnboundedSender<Completion>,
) {
    let requests: Vec<_> = saves.iter().zip(rows).collect();
    let writes: Vec<_> = requests
        .iter()
        .filter_map(|(save, row)| {
            let row = row.clone()?;
            let tracking = Tracking {
                partition: row.partition,
                watermark: save.watermark.0,
                acknowledged: save.acknowledged.0,
                ahead: OutOfOrderOffsets { relied: save.relied.clone(), added: Offsets::default() },
                anchor: row.anchor,
            };
            Some(progress::Save { consumer: row.consumer, tracking })
        })
        .collect();
    failpoint::reached(Point::InProgressSave);
    let mut written = match progress::save(&pool, &writes).await {
        Ok(rows) => rows.into_iter().map(result).collect(),
        Err(error) => {
            tracing::debug!(%error, "failed to save progress; retrying");
            vec![SavedResult::Failed; writes.len()]
        }
    }
    .into_iter();
    let results = requests
        .into_iter()
        .map(|(save, row)| Saved {
            lane: save.lane,
            epoch: save.epoch,
            watermark: save.watermark,
            result: row.and_then(|_| written.next()).unwrap_or(SavedResult::Failed),
        })
        .collect();
    let _closed = completion_sender.send(Completion::Saved(results));
}

fn result(saved: progress::Saved) -> SavedResult {
    match saved {
        progress::Saved::Written => SavedResult::Ok,
        progress::Saved::WentBack => SavedResult::WentBack,
        progress::Saved::Superseded => SavedResult::Superseded,
    }
}
