//! Builds the batches of waiting messages, and records how they ended.

use std::sync::{Arc, Weak};
use std::time::Duration;

use tokio::sync::watch;
use tokio::time::Instant;
use tracing::{Span, debug};

use super::{BatchRequest, BatchResult, BatchRunner, CrashStore};
use crate::context::{lock, seed, until_abandoned};
use crate::notice::Notice;
use handstamp_core::message::Message;
use handstamp_flow::waiting::{Route, unit_backoff};
use handstamp_flow::{Coordination, RetrySchedule, outage_delay};
use handstamp_inbox::api::Store;
use handstamp_inbox::apply::{
    Batch, BatchFailure, BatchRow, Consumer, Disposition, NextMessage, Origin, ParkRequest, RecordedFailure,
    Task, Tenure, WaitingOrigin, declare_on_dead, record_failure,
};
use handstamp_inbox::compact::spawn_boxed;
use handstamp_inbox::failure::{Failure, Reason, report};
use handstamp_inbox::waiting::{WaitingRow, transitions};
use handstamp_ops::report::{BatchInfo, WaitingFailure};
use handstamp_ops::tasks::poller::WorkKind;
use handstamp_ops::{circuit, spans};

/// The shortest time between two successful retries that each bring the others forward.
const RETRY_ALL_INTERVAL: Duration = Duration::from_mins(1);

/// A message that was read from the database.
pub(crate) struct WaitingMessage {
    /// Its row, without the payload.
    pub(crate) row: WaitingRow,
    pub(crate) message: Message,
    /// What its batch needs to check and close that row.
    pub(crate) batch_row: BatchRow,
}

impl WaitingMessage {
    pub(crate) fn new<DB: Store>(consumer: &Consumer<DB>, mut row: WaitingRow) -> Self {
        let message = row.message();
        row.payload = None;
        Self { batch_row: BatchRow::of(consumer.spec(), &row), row, message }
    }
}

/// One attempt at waiting messages.
pub(crate) struct WaitingBatch<'a> {
    rows: Vec<&'a WaitingRow>,
    messages: Vec<&'a Message>,
    batch: Batch,
    span: Span,
    started: Instant,
}

impl<'a> WaitingBatch<'a> {
    pub(crate) fn new<DB: Store>(
        consumer: &Consumer<DB>,
        waiting: &[&'a WaitingMessage],
        tenure: Tenure,
        coordination: Coordination,
    ) -> Self {
        let (rows, messages): (Vec<_>, Vec<_>) =
            waiting.iter().map(|waiting| (&waiting.row, &waiting.message)).unzip();
        let tried = rows.iter().map(|row| row.attempts.saturating_add(row.replays)).max();
        let batch = Batch {
            attempt: tried.unwrap_or(0).unsigned_abs() + 1,
            origin: Origin::Waiting(WaitingOrigin {
                rows: waiting.iter().map(|waiting| waiting.batch_row.clone()).collect(),
                tenure,
            }),
            task: Task::Apply,
            coordination: Some(coordination),
            next: Weak::new(),
        };
        let span = spans::apply(consumer.name(), &consumer.name().into(), &messages, batch.attempt);
        Self { rows, messages, batch, span, started: Instant::now() }
    }

    /// Lets its commit claim this message.
    pub(crate) fn followed_by(mut self, next: Weak<NextMessage>) -> Self {
        self.batch.next = next;
        self
    }

    pub(crate) fn request(
        &'a self,
        crashes: Option<&'a dyn CrashStore>,
        cancel: &'a watch::Receiver<bool>,
    ) -> BatchRequest<'a> {
        BatchRequest { messages: &self.messages, batch: &self.batch, span: &self.span, crashes, cancel }
    }

    pub(crate) fn elapsed(&self) -> Duration {
        self.started.elapsed()
    }
}

impl<DB: Store> BatchRunner<DB> {
    pub(crate) fn waiting_batch_ended(&self, waiting: &WaitingBatch<'_>, result: &BatchResult) {
        let WaitingBatch { rows, messages, batch, .. } = waiting;
        let reporter = &self.waiting.reporter;
        let position = &|index: usize| rows[index].id.to_string();
        let info = BatchInfo {
            messages: messages.len(),
            attempt: batch.attempt,
            took: waiting.elapsed(),
            position,
            letters: rows,
        };
        reporter.batch_ended(info, result);
        let dispositions = match (result, &rows[..]) {
            (Ok(done), _) => &done.dispositions,
            (Err(failed), [row]) if failed.failure.reason() == Some(Reason::Early) => {
                return self.notify(row, Some(failed.failure.to_string()));
            }
            (Err(_), _) => return,
        };
        for (row, &disposition) in rows.iter().zip(dispositions) {
            reporter.waiting_closed(disposition);
            self.notify(row, None);
            if disposition == Disposition::Applied {
                self.retry_others(row);
            }
            // The schedule's next period may be due already.
            if row.is_period() {
                self.context.known.hint(WorkKind::Schedules, "");
            }
        }
    }

    /// Every new message may be blocked, so that only a retry can show that an outage has ended.
    fn retry_others(&self, applied: &WaitingRow) {
        let mut not_before = lock(&self.waiting.retry_all_at);
        if applied.retried_for.is_some_and(|age| RetrySchedule::ends_long_outage(age.into()))
            && *not_before <= Instant::now()
        {
            *not_before = Instant::now() + RETRY_ALL_INTERVAL;
            spawn_boxed(self.retry_parked());
        }
    }

    /// Runs the consumer's scheduled retries now.
    pub(crate) fn retry_parked(&self) -> impl Future<Output = ()> + use<DB> {
        let brought_forward = circuit::retry_parked(self.context.pool.clone(), self.id);
        let waiting = Arc::clone(&self.waiting);
        async move {
            brought_forward.await;
            waiting.added.notify_one();
        }
    }

    /// Leaves a unit to its live messages after a retry has locked it for long, and failed.
    pub(crate) async fn back_off_unit(
        &self,
        waiting: &WaitingBatch<'_>,
        failed: &BatchFailure,
        cancel: &watch::Receiver<bool>,
    ) {
        let first = waiting.batch.waiting().map(|waiting| &waiting.rows[0]);
        let is_exclusive = first.is_some_and(|row| row.route == Some(Route::Waiting) && row.has_stored_unit);
        let was_called = failed.in_handler || failed.failure.reason().is_some();
        let backoff =
            unit_backoff(waiting.elapsed().into()).filter(|_| is_exclusive && was_called).map(Duration::from);
        if let Some(backoff) = backoff
            && let Err(error) = until_abandoned(
                cancel,
                transitions::back_off_unit(&self.context.pool, waiting.rows[0].id, backoff),
            )
            .await
        {
            debug!(%error, "failed to postpone a unit's retries; they run as scheduled");
        }
    }

    /// Records a failure, and leaves the row open for a scheduled retry or an operator. Returns whether it will be retried.
    pub(crate) async fn park(
        &self,
        waiting: &WaitingMessage,
        request: ParkRequest<'_>,
    ) -> Result<bool, Failure> {
        let on_dead = match self.consumer.spec().on_dead.as_ref() {
            None => None,
            // During a deploy, a worker without the option may have started after this one.
            handler => Box::pin(declare_on_dead(&self.context.pool, self.id, handler)).await?,
        };
        let WaitingMessage { row, message, .. } = waiting;
        let RecordedFailure { reason, error, will_retry } =
            record_failure(&self.context.pool, self.consumer.spec(), row, request, on_dead).await?;
        let key = self.consumer.logged_key(message);
        let failure =
            WaitingFailure { letter: row.id, key: key.as_deref(), reason, error: &error, will_retry };
        if row.has_failed() {
            self.waiting.reporter.waiting_failed_again(failure);
        } else {
            self.waiting.reporter.waiting_parked(failure);
        }
        self.notify(row, Some(error));
        Ok(will_retry)
    }

    /// Parks the messages of a transaction that the handler ended. They must not run again, so this outlasts an outage.
    pub(crate) async fn park_in_doubt(
        &self,
        messages: &[&WaitingMessage],
        failure: &Failure,
    ) -> Result<(), Failure> {
        let error = &report(failure);
        for waiting in messages {
            let attempts = waiting.row.attempts.unsigned_abs() + 1;
            let request =
                ParkRequest { reason: Reason::TransactionEnded, error, attempts, retry_after: None };
            let mut failures = 0;
            while let Err(failure) = self.park(waiting, request).await {
                self.waiting.reporter.statement_failed(&failure);
                failures += 1;
                tokio::time::sleep(outage_delay(failures, seed()).into()).await;
            }
        }
        Ok(())
    }

    fn notify(&self, row: &WaitingRow, error: Option<String>) {
        self.context.observers.notify(&Notice::Replayed {
            consumer: self.consumer.name(),
            letter: row.id,
            error,
        });
    }
}
