//! Tasks spawned for the scheduler, which run batches and save progress.

use std::collections::BTreeMap;
use std::sync::{Arc, LazyLock, Mutex, Weak};
use std::time::Instant;

use sqlx::Pool;
use tokio::sync::{Semaphore, mpsc, watch};

use super::completion::{Completion, ProgressRow};
use crate::batch::{BatchRequest, BatchResult, BatchRunner, CrashStore, Slot};
use handstamp_core::failpoint::{self, Point};
use handstamp_core::message::Message;
use handstamp_core::source::async_trait;
use handstamp_flow::{
    CrashMarker, LogBatch, Offset, Offsets, OutOfOrderOffsets, Restarts, Save, Saved, SavedResult,
    TopicPartition, TransactionTask,
};
use handstamp_inbox::api::Store;
use handstamp_inbox::apply::{self, BatchFailure, NextMessage};
use handstamp_inbox::consumers::progress::{self, RestartUpdate};
use handstamp_inbox::failure::{Failure, FailureKind, Reason};
use handstamp_inbox::transaction::{SharedConnection, Tracking};
use handstamp_ops::limiter::Limiter;
use handstamp_ops::spans;

pub(super) const UNRECORDED: &str = "the cause was not recorded";

/// The latest failure of each sub-lane's first message, kept for its dead letter.
#[derive(Debug, Default)]
pub(super) struct LastFailures(BTreeMap<(TopicPartition, u16), LastFailure>);

#[derive(Debug)]
struct LastFailure {
    offset: Offset,
    reason: Reason,
    error: String,
    key: Option<String>,
}

impl LastFailures {
    pub(super) fn record(&mut self, sub_lane: (TopicPartition, u16), offset: Offset, failed: &BatchFailure) {
        let Some(reason) = failed.park_reason() else { return };
        let (error, key) = (failed.failure.to_string(), failed.failure.key().map(str::to_owned));
        self.0.insert(sub_lane, LastFailure { offset, reason, error, key });
    }

    fn find(&self, tp: TopicPartition, offset: Offset) -> Option<&LastFailure> {
        self.0
            .range((tp, 0)..=(tp, u16::MAX))
            .map(|(_, failure)| failure)
            .find(|failure| failure.offset == offset)
    }

    /// Returns the recorded error for a record.
    pub(super) fn of(&self, tp: TopicPartition, offset: Offset) -> Option<&str> {
        Some(&self.find(tp, offset)?.error)
    }

    pub(super) fn key(&self, tp: TopicPartition, offset: Offset) -> Option<&str> {
        self.find(tp, offset)?.key.as_deref()
    }

    pub(super) fn park(&self, sub_lane: (TopicPartition, u16), offset: Offset, attempts: u32) -> apply::Task {
        let (reason, error) = match self.0.get(&sub_lane) {
            Some(failure) if failure.offset == offset => (failure.reason, failure.error.clone()),
            _ => (Reason::Failed, UNRECORDED.to_owned()),
        };
        apply::Task::Park { reason, error, attempts }
    }
}

/// Returns the progress that a batch writes to these rows.
pub(super) fn origin(batch: &LogBatch<Arc<Message>>, rows: &[ProgressRow]) -> apply::Origin {
    let partitions = batch.parts.iter().zip(rows).map(|(part, row)| Tracking {
        partition: Arc::clone(&row.partition),
        watermark: part.watermark.0,
        acknowledged: part.acknowledged.0,
        ahead: part.ahead.clone(),
        anchor: row.anchor,
    });
    apply::Origin::Log(partitions.collect())
}

/// Runs a batch's messages. It keeps a sender of `cancel`, so that the batch finishes even if its driver has ended.
pub(super) async fn run<DB: Store>(
    group: Arc<str>,
    runner: BatchRunner<DB>,
    own_slot: Arc<Semaphore>,
    (batch, next): (LogBatch<Arc<Message>>, Weak<NextMessage>),
    rows: Option<Vec<ProgressRow>>,
    task: apply::Task,
    cancel: watch::Sender<bool>,
) -> BatchResult {
    let rows = rows.ok_or_else(|| {
        BatchFailure::elsewhere(Failure::new(
            FailureKind::Superseded,
            "the partition was revoked before the message ran",
        ))
    })?;
    let messages: Vec<_> = batch.records().map(|(_, record)| &*record.handle).collect();
    // A batch with a crash marker has one record.
    let marker = batch.crash_marker.filter(|_| batch.task == TransactionTask::Apply);
    let crashes = marker.map(|marker| RowCrashes { pool: &runner.context.pool, row: &rows[0], marker });
    let request = BatchRequest {
        messages: &messages,
        batch: &apply::Batch {
            attempt: batch.attempt,
            origin: origin(&batch, &rows),
            task,
            coordination: Some(batch.coordination),
            next,
        },
        span: &spans::apply(runner.consumer.name(), &group, &messages, batch.attempt),
        crashes: crashes.as_ref().map(|crashes| crashes as &dyn CrashStore),
        cancel: &cancel.subscribe(),
    };
    runner.run(request, Slot::Live(&own_slot)).await
}

/// Counts a record's crashes in its progress row.
struct RowCrashes<'a, DB: Store> {
    pool: &'a Pool<DB>,
    row: &'a ProgressRow,
    marker: CrashMarker,
}

impl<DB: Store> RowCrashes<'_, DB> {
    async fn save(&self, restarts: Restarts) -> Result<(), Failure> {
        let ProgressRow { consumer, partition, .. } = self.row.clone();
        progress::save_restarts(self.pool, &[RestartUpdate { consumer, partition, restarts }]).await
    }
}

#[async_trait]
impl<DB: Store> CrashStore for RowCrashes<'_, DB> {
    async fn mark(&self) -> Result<(), Failure> {
        self.save(self.marker.before).await
    }

    async fn unmark(&self, _: &BatchResult) -> Result<(), Failure> {
        self.save(self.marker.after).await
    }

    async fn excuse(&self) -> Result<(), Failure> {
        self.save(self.marker.after).await
    }

    fn is_isolated(&self) -> bool {
        true
    }

    /// A progress row cannot record that a crash may have had another cause. The log scheduler limits its own isolation.
    fn must_stay_alone(&self) -> bool {
        true
    }
}

/// Saves progress outside a message's transaction. A save whose epoch has ended has no row and is reported as failed.
pub(super) async fn save<DB: Store>(
    shared: SharedConnection<DB>,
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
    let saving = async {
        if progress::confirm(&shared, &writes).await? {
            return Ok(vec![progress::Saved::Written; writes.len()]);
        }
        progress::save(shared.pool(), &writes).await
    };
    let mut written = match saving.await {
        Ok(rows) => rows.into_iter().map(result).collect(),
        Err(error) => {
            static LOG: LazyLock<Mutex<Limiter>> = LazyLock::new(Mutex::default);
            if let Some(repeats) = LOG.lock().ok().and_then(|mut log| log.should_log("save", Instant::now()))
            {
                tracing::warn!(repeats, "failed to save progress; retrying: {error}");
            }
            vec![SavedResult::Failed; writes.len()]
        }
    }
    .into_iter();
    let results = requests
        .into_iter()
        .map(|(save, row)| Saved {
            tp: save.tp,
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
