//! Applies a webhook's event, and keeps it if that fails. Some senders never retry.

use std::future::pending;
use std::time::Duration;

use super::{Batch, BatchDone, BatchFailure, CallPath, Consumer, Disposition, Task, startup};
use crate::api::Store;
use crate::consumers::webhooks::{self, Standing};
use crate::failure::{Failure, FailureKind, Reason, report};
use crate::transaction::{Connections, HOUSEKEEPING, Transaction};
use crate::waiting::{APPLIED_ELSEWHERE, digest, transitions};
use handstamp_core::message::Message;

/// The shortest delay before a worker runs an event that could not run at once.
const RETRY_DELAY: Duration = Duration::from_secs(1);

impl<DB: Store> Consumer<DB> {
    /// Applies an event. During a pause, it stores the event instead, and fails unless a worker will run it.
    pub async fn receive(
        &self,
        connections: &Connections<DB>,
        message: &Message,
    ) -> Result<BatchDone, BatchFailure> {
        startup::check(self, connections, CallPath::Webhook).await.map_err(BatchFailure::elsewhere)?;
        let standing = self.standing(connections, message).await.map_err(BatchFailure::elsewhere)?;
        if standing.is_paused {
            let done = self.write(connections, message, store(Duration::ZERO)).await?;
            if let (Some(row), [Disposition::Stored]) = (standing.kept, &done.dispositions[..]) {
                schedule::<DB>(connections, row).await.map_err(BatchFailure::elsewhere)?;
            }
            let text = "the consumer is paused, and no worker runs its stored events";
            let is_unattended = !standing.has_worker && done.dispositions == [Disposition::Stored];
            return if is_unattended {
                Err(BatchFailure::elsewhere(Failure::new(FailureKind::Cancelled, text)))
            } else {
                Ok(done)
            };
        }
        let mut result = self.apply(connections, message).await;
        let kept = match (&mut result, standing.kept) {
            (Ok(done), Some(row))
                if matches!(done.dispositions[..], [Disposition::Applied | Disposition::Duplicate]) =>
            {
                close::<DB>(connections, row).await
            }
            (Err(failed), None) => self.keep(connections, message, failed).await,
            _ => Ok(()),
        };
        match (result, kept) {
            (result, Err(error)) => {
                tracing::warn!(
                    consumer = self.name(),
                    "failed to update a webhook event's dead letter: {error}"
                );
                result
            }
            // The database works, so this was no outage, which would end the request before its other events are kept.
            (Err(failed), Ok(()))
                if matches!(failed.failure.kind(), FailureKind::Environment | FailureKind::CommitUnknown) =>
            {
                Err(BatchFailure { failure: Failure::new(FailureKind::Cancelled, failed.failure), ..failed })
            }
            (result, Ok(())) => result,
        }
    }

    async fn keep(
        &self,
        connections: &Connections<DB>,
        message: &Message,
        failed: &mut BatchFailure,
    ) -> Result<(), Failure> {
        let Some(task) = task_after(&failed.failure) else { return Ok(()) };
        let done = self.write(connections, message, task).await.map_err(|failed| failed.failure)?;
        failed.parked = failed.failure.reason().filter(|_| done.dispositions == [Disposition::Parked]);
        Ok(())
    }

    /// Parks an event that the handler cannot read.
    pub async fn park_unreadable(
        &self,
        connections: &Connections<DB>,
        message: &Message,
        error: String,
    ) -> Result<BatchDone, BatchFailure> {
        startup::check(self, connections, CallPath::Webhook).await.map_err(BatchFailure::elsewhere)?;
        let task = match self.unreadable(message) {
            Some(_) => Task::Park { reason: Reason::Decode, error, attempts: 1 },
            None => Task::ParkMalformed(error),
        };
        if webhooks::standing(connections, self.name(), None)
            .await
            .map_err(BatchFailure::elsewhere)?
            .is_none()
        {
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
        Ok(webhooks::standing(connections, self.name(), digest).await?.unwrap_or_default())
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

/// Makes the row of an event due that its sender has delivered again.
async fn schedule<DB: Store>(connections: &Connections<DB>, row: i64) -> Result<(), Failure> {
    let mut transaction =
        Transaction::begin_on(connections.acquire().await?, connections, HOUSEKEEPING).await?;
    transitions::schedule_resent::<DB>(transaction.connection(), &[row], false).await?;
    transaction.commit().await
}
