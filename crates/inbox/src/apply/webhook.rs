//! Applies a webhook's event, and keeps it if that fails. Some senders never retry.

use std::future::pending;
use std::time::Duration;

use super::{Batch, BatchDone, BatchFailure, Consumer, Disposition, Task, startup};
use crate::api::Store;
use crate::db::consumer::HEARTBEAT_TIMEOUT;
use crate::db::{Timed as _, expand, sql};
use crate::failure::{Failure, FailureKind, Reason, report};
use crate::transaction::{Connections, HOUSEKEEPING, Transaction};
use crate::waiting::{APPLIED_ELSEWHERE, digest, transitions};
use handstamp_core::message::Message;

const STEP: &str = "looking up a webhook's consumer";
/// The shortest delay before a worker runs an event that could not run at once.
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// What the database knows before an event runs.
#[derive(Default)]
struct Standing {
    is_paused: bool,
    /// Whether a worker runs the consumer's stored messages. Only known during a pause.
    has_worker: bool,
    /// The row in which an earlier delivery was kept.
    kept: Option<i64>,
}

impl<DB: Store> Consumer<DB> {
    /// Applies an event. During a pause, it stores the event instead, and fails unless a worker will run it.
    pub async fn receive(
        &self,
        connections: &Connections<DB>,
        message: &Message,
    ) -> Result<BatchDone, BatchFailure> {
        startup::check(self, connections).await.map_err(BatchFailure::elsewhere)?;
        let standing = self.standing(connections, message).await.map_err(BatchFailure::elsewhere)?;
        if standing.is_paused {
            let done = self.write(connections, message, store(Duration::ZERO)).await?;
            let text = "the consumer is paused, and no worker runs its stored events";
            let is_unattended = !standing.has_worker && done.dispositions == [Disposition::Stored];
            return if is_unattended {
                Err(BatchFailure::elsewhere(Failure::new(FailureKind::Cancelled, text)))
            } else {
                Ok(done)
            };
        }
        let result = self.apply(connections, message).await;
        let kept = match (&result, standing.kept) {
            (Ok(done), Some(row))
                if matches!(done.dispositions[..], [Disposition::Applied | Disposition::Duplicate]) =>
            {
                close::<DB>(connections, row).await
            }
            (Err(BatchFailure { failure, .. }), None) => match task_after(failure) {
                Some(task) => {
                    self.write(connections, message, task).await.map(drop).map_err(|failed| failed.failure)
                }
                None => Ok(()),
            },
            _ => Ok(()),
        };
        if let Err(error) = kept {
            tracing::warn!(consumer = self.name(), "failed to update a webhook event's dead letter: {error}");
        }
        result
    }

    /// Parks an event that the handler cannot read.
    pub async fn park_unreadable(
        &self,
        connections: &Connections<DB>,
        message: &Message,
        error: String,
    ) -> Result<BatchDone, BatchFailure> {
        startup::check(self, connections).await.map_err(BatchFailure::elsewhere)?;
        let task = match self.unreadable(message) {
            Some(_) => Task::Park { reason: Reason::Decode, error, attempts: 1 },
            None => Task::ParkMalformed(error),
        };
        if self.standing_of(connections, None).await.map_err(BatchFailure::elsewhere)?.is_none() {
            self.register(connections).await.map_err(BatchFailure::elsewhere)?;
        }
        self.write(connections, message, task).await
    }

    async fn write(
        &self,
        connections: &Connections<DB>,
        message: &Message,
        task: Task,
    ) -> Result<BatchDone, BatchFailure> {
        self.run(connections, &[message], &Batch { task, ..Batch::direct() }, Box::pin(pending())).await
    }

    async fn standing(&self, connections: &Connections<DB>, message: &Message) -> Result<Standing, Failure> {
        let key = self.stored_key_alone(message).filter(|key| !key.is_empty() && !self.spec().options.upsert);
        let digest = key.map(|key| digest(message, Some(&key)));
        Ok(self.standing_of(connections, digest).await?.unwrap_or_default())
    }

    /// Returns `None` if the consumer is not registered.
    async fn standing_of(
        &self,
        connections: &Connections<DB>,
        digest: Option<[u8; 32]>,
    ) -> Result<Option<Standing>, Failure> {
        const SELECT: &str = r#"
            SELECT paused IS NOT NULL,
                   paused IS NOT NULL AND EXISTS (
                       SELECT 1 FROM handstamp.heartbeats WHERE consumer = c.id AND seen_at > {unix_now} - $3
                         AND status NOT LIKE '%"direct":true%' AND status NOT LIKE '%"exited":true%'),
                   {kept}
            FROM handstamp.consumers c WHERE name = $1"#;
        const KEPT_ON_SQLITE: &str = r#"
            (SELECT id FROM handstamp.dead_letters
             WHERE consumer = c.id AND source = 'apply' AND payload_digest = $2 AND "offset" IS NULL AND closed_at IS NULL
               AND reason <> 'transaction_ended_by_handler')"#;
        let mut connection = connections.acquire().await?;
        let found: Result<Option<(bool, bool, Option<i64>)>, _> =
            sql(expand!(SELECT, &[("kept", "handstamp.find_kept(c.id, $2)")]))
                .sqlite(expand!(SELECT, &[("kept", KEPT_ON_SQLITE)]))
                .bind(self.name())
                .bind(digest.as_ref().map(<[u8; 32]>::as_slice))
                .bind(HEARTBEAT_TIMEOUT)
                .fetch_optional(&mut **connection)
                .timed::<DB>(STEP)
                .await;
        connections.give_back(connection);
        Ok(found?.map(|(is_paused, has_worker, kept)| Standing { is_paused, has_worker, kept }))
    }
}

fn store(delay: Duration) -> Task {
    Task::Store { attempts: 0, delay, is_readable: true }
}

/// Returns how to keep an event after this failure.
fn task_after(failure: &Failure) -> Option<Task> {
    match (failure.kind(), failure.reason()) {
        // The first already has its dead letter, and the second would fail again.
        (FailureKind::TransactionEnded | FailureKind::Configuration, _) => None,
        (FailureKind::Cancelled | FailureKind::Environment | FailureKind::CommitUnknown, _) | (_, None) => {
            Some(store(failure.retry_after().unwrap_or(RETRY_DELAY)))
        }
        (_, Some(reason)) => Some(Task::Park { reason, error: report(failure), attempts: 1 }),
    }
}

/// Closes the row of an event that its sender's retry has applied, which must not need a worker.
async fn close<DB: Store>(connections: &Connections<DB>, row: i64) -> Result<(), Failure> {
    let mut transaction =
        Transaction::begin_on(connections.acquire().await?, connections, HOUSEKEEPING).await?;
    transitions::close_applied::<DB>(
        transaction.connection(),
        &[row],
        &[APPLIED_ELSEWHERE],
        &[],
        Duration::ZERO,
    )
    .await?;
    transaction.commit().await
}
