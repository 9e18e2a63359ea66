//! Connects the queue driver to the messages held in the database: stored and enqueued messages, and replays.
//!
//! A message's own transaction closes its row, so there is nothing to acknowledge. Only the first row of each order key
//! can be leased, so the scheduler need not order them.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use tokio::sync::{Notify, Semaphore, watch};
use tokio::time::{Instant, sleep_until, timeout};
use tracing::{Instrument as _, debug};

use super::feed::{Binding, Feed, Item, Items, JobEnd, SHUTDOWN_TIMEOUT, lock, until_abandoned};
use crate::context::{WorkerContext, stopped};
use crate::notice::Notice;
use handstamp_core::source::{Settle, async_trait};
use handstamp_flow::queue::{Arrival, HeldSearch, HoldLimits, QueueJob, Settlement};
use handstamp_flow::{JobReport, Millis, OnFailure, Order, Outcome, RetrySchedule};
use handstamp_inbox::apply::{Consumer, Disposition, Job, Task};
use handstamp_inbox::failure::{Failure, Reason};
use handstamp_inbox::store::consumers::ConsumerId;
use handstamp_inbox::store::dead_letters::{DeadLetter, HeldState};
use handstamp_inbox::store::held::{self, LeaseRequest};
use handstamp_inbox::store::replays;
use handstamp_inbox::store::{Connections, Store};
use handstamp_ops::circuit;
use handstamp_ops::report::{HeldFailure, JobInfo, JobSource};
use handstamp_ops::spans;

/// How long other workers leave a message alone after its lease was last renewed.
const LEASE: Duration = Duration::from_secs(30);
/// The same for a consumer that runs one message at a time. Its queue may be waiting for that message after a crash.
const SHORT_LEASE: Duration = Duration::from_secs(10);
/// The most messages leased in one statement, which bounds the memory of large ones.
const MAX_LEASED: usize = 64;
/// How many ready messages keep a worker busy while the next ones are leased.
const READY_PER_WORKER: usize = 8;
/// A longer retry delay is stored in the row, so that it survives a restart.
const DEFER_AFTER: Millis = Millis(10_000);
/// The delay before polling again after a database error.
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// The shortest time between two successful retries that each bring the others forward.
const RETRY_ALL_INTERVAL: Duration = Duration::from_mins(1);

/// A leased row.
pub(crate) struct Lease {
    letter: DeadLetter,
    /// When the lease expires. It stays expired, because another worker may then have taken and parked the row.
    until: Mutex<Instant>,
    /// The delay that the handler asked for when it last failed.
    retry_after: Mutex<Option<Millis>>,
}

impl Lease {
    fn is_valid(&self) -> bool {
        Instant::now() < *lock(&self.until)
    }
}

pub(crate) struct HeldFeed<DB: Store> {
    binding: Binding<DB>,
    /// Whether the consumer only replays, and so has no connections of its own.
    only_replays: bool,
    lease: Duration,
    search: tokio::sync::Mutex<HeldSearch>,
    clock_origin: Instant,
    /// The order key of each message finished since the last search.
    finished: Mutex<Vec<Option<Vec<u8>>>>,
    has_finished: Notify,
    /// When a successful retry may next bring the others forward.
    retry_all_at: Mutex<Instant>,
}

impl<DB: Store> HeldFeed<DB> {
    /// `workers` is the number of stored messages that may run concurrently, or 0 if the consumer stores none.
    pub(crate) fn new(
        context: &Arc<WorkerContext<DB>>,
        consumer: Arc<Consumer<DB>>,
        id: ConsumerId,
        workers: usize,
    ) -> Arc<Self> {
        let only_replays = workers == 0;
        let mut binding = Binding::new(context, consumer, id, JobSource::Database);
        let config = &mut binding.config;
        (config.max_running, config.batch, config.defer_after) = (workers.max(1), 1, Some(DEFER_AFTER));
        config.refill_at = READY_PER_WORKER * config.max_running;
        (config.retry.on_failure, config.order) = (OnFailure::Park, Order::None);
        // An operator's cancel or drop does not reach a prefetched message in time.
        if only_replays || binding.consumer.options().lease.is_some() {
            config.prefetch = Millis(0);
        }
        if only_replays {
            config.park_limit = None;
            binding.connections = Connections::of(&context.pool);
        }
        let poll = if only_replays { context.intervals.replay_poll } else { context.intervals.stored_poll };
        let (search, (finished, has_finished)) = (HeldSearch::new(poll.into()).into(), Default::default());
        Arc::new(Self {
            binding,
            only_replays,
            lease: if only_replays { SHORT_LEASE } else { LEASE },
            search,
            clock_origin: Instant::now(),
            finished,
            has_finished,
            retry_all_at: Mutex::new(Instant::now()),
        })
    }

    /// Waits until messages are due, and leases them. Returns none once `cancel` is sent.
    async fn lease(&self, room: usize, cancel: &watch::Receiver<bool>) -> Vec<DeadLetter> {
        let Binding { context, consumer, id, reporter, .. } = &self.binding;
        let (mut search, mut not_before) = (self.search.lock().await, self.clock_origin);
        loop {
            let due = not_before.max(self.clock_origin + Duration::from(search.due()));
            tokio::select! {
                biased;
                () = stopped(cancel.clone()) => return Vec::new(),
                () = self.has_finished.notified() => {}
                () = sleep_until(due) => {}
            }
            let finished = std::mem::take(&mut *lock(&self.finished));
            if finished.contains(&None) || (consumer.has_sequence() && !finished.is_empty()) {
                search.expect_more();
            }
            let (finished, now): (Vec<_>, _) =
                (finished.into_iter().flatten().collect(), self.clock_origin.elapsed().into());
            let request = LeaseRequest {
                consumer: *id,
                count: room.min(MAX_LEASED),
                duration: self.lease,
                finished: &finished,
                now,
            };
            match held::lease(&context.pool, &mut search, request).await {
                Ok(letters) if letters.is_empty() => {}
                Ok(letters) => return letters,
                Err(failure) => {
                    reporter.statement_failed(&failure);
                    not_before = Instant::now() + RETRY_DELAY;
                }
            }
        }
    }

    async fn apply(&self, item: &Item<Lease>, attempt: u32, cancel: watch::Receiver<bool>) -> JobEnd {
        let Binding { context, consumer, connections, reporter, .. } = &self.binding;
        let (letter, messages) = (&item.receipt.letter, [&item.message]);
        let job = Job::replay(letter, attempt.saturating_sub(item.arrival.failures));
        let span = spans::apply(consumer.name(), &consumer.name().into(), &messages, job.attempt);
        let started = Instant::now();
        let ended =
            consumer.run(connections, &messages, &job, Box::pin(stopped(cancel))).instrument(span).await;
        let position = &|_| letter.id.to_string();
        let info = JobInfo {
            messages: 1,
            attempt: job.attempt,
            took: started.elapsed(),
            position,
            letters: &[letter],
        };
        reporter.job_ended(info, &ended);
        let mut end = JobEnd::of(&ended, 1);
        // A message that was parked before says nothing about an outage.
        end.report.is_data_error |= self.only_replays && letter.state != HeldState::Queued;
        *lock(&item.receipt.retry_after) = end.report.retry_after;
        let unwanted = |reason, text: &str| JobEnd {
            outcome: Outcome::Rejected,
            report: end.report,
            cause: Some((reason, text.to_owned())),
        };
        let outcome = match (ended.map(|done| done.dispositions[0]), end.outcome) {
            (Ok(Disposition::Filtered), _) => {
                return unwanted(
                    Reason::Filter,
                    "the message does not match `when`; drop it, or fix the filter",
                );
            }
            (Ok(Disposition::Skipped), _) => {
                return unwanted(Reason::Tombstone, "the handler skips messages without a payload; drop it");
            }
            (Ok(disposition), outcome) => {
                reporter.held_closed(disposition);
                self.notify(letter, None);
                if disposition == Disposition::Applied {
                    self.retry_others(letter);
                }
                outcome
            }
            // Another worker or an operator closed it.
            (Err(_), Outcome::Superseded) => Outcome::Done,
            // The handler of a duplicate may run for hours. Waiting for it would occupy a worker, and look like an outage.
            (Err(failed), _) if failed.is_behind_peer() => {
                match held::reschedule(&context.pool, &[letter.id], letter.crashes, self.lease).await {
                    Ok(()) => return JobEnd::skipped(),
                    Err(failure) => return JobEnd::failed(failure),
                }
            }
            // It now waits for earlier versions.
            (Err(failed), _) if failed.failure.reason() == Some(Reason::Early) => {
                self.notify(letter, Some(failed.failure.to_string()));
                Outcome::Done
            }
            // A replay gets one attempt.
            (Err(_), Outcome::Failed) if letter.state == HeldState::Dead => Outcome::Rejected,
            (Err(_), Outcome::TransactionEnded | Outcome::Rejected) => Outcome::Rejected,
            (Err(_), outcome) => outcome,
        };
        JobEnd { outcome, ..end }
    }

    /// With `order = key`, every new message may be blocked, so that only a retry can show that an outage has ended.
    fn retry_others(&self, applied: &DeadLetter) {
        let mut not_before = lock(&self.retry_all_at);
        if applied.retried_for.is_some_and(|age| RetrySchedule::ends_long_outage(age.into()))
            && *not_before <= Instant::now()
        {
            *not_before = Instant::now() + RETRY_ALL_INTERVAL;
            tokio::spawn(circuit::retry_parked(self.binding.context.pool.clone(), self.binding.id));
        }
    }

    /// Returns when a message whose handler has failed is retried. An operator's replay starts no schedule.
    fn next_retry(&self, Lease { letter, retry_after, .. }: &Lease) -> Option<Duration> {
        let options = self.binding.consumer.options();
        let delay = match letter.retried_for {
            Some(age) => options.retry_schedule()?.delay(age.into())?,
            None if letter.state == HeldState::Dead => return None,
            None => options.retry_schedule()?.delay(Millis(0))?,
        };
        Some(delay.max(lock(retry_after).unwrap_or_default()).into())
    }

    /// Records a failure, and leaves the row open for a scheduled retry or an operator.
    async fn park(
        &self,
        Item { receipt: lease, message, .. }: &Item<Lease>,
        reason: Reason,
        error: String,
        attempts: u32,
    ) -> Result<JobEnd, Failure> {
        let (letter, pool, reporter) = (&lease.letter, &self.binding.context.pool, &self.binding.reporter);
        let key = self.binding.consumer.logged_key(message);
        let is_new = letter.state == HeldState::Queued;
        let retry_in = self.next_retry(lease).filter(|_| reason == Reason::Failed);
        let failure = HeldFailure {
            letter: letter.id,
            key: key.as_deref(),
            reason,
            error: &error,
            will_retry: retry_in.is_some(),
        };
        if is_new {
            let options = &self.binding.consumer.spec().options;
            let is_by_key =
                letter.message_key.is_some() && options.order.is_by_key(options.workers.is_some());
            let blocks = is_by_key && reason != Reason::Filter;
            replays::mark_dead(pool, letter.id, reason, &error, attempts, retry_in, blocks).await?;
            reporter.held_parked(failure);
        } else {
            replays::failed(pool, letter.id, reason, &error, retry_in).await?;
            reporter.held_failed_again(failure);
        }
        self.notify(letter, Some(error.clone()));
        // A failed replay says nothing about new messages, and `Filter` only means that `when` has changed.
        let report = JobReport {
            parked: (is_new && reason != Reason::Filter).into(),
            scheduled: retry_in.is_some().into(),
            ..JobReport::default()
        };
        let outcome = if is_new && reason == Reason::TransactionEnded {
            Outcome::TransactionEnded
        } else {
            Outcome::Done
        };
        Ok(JobEnd { outcome, report, cause: Some((reason, error)) })
    }

    fn notify(&self, letter: &DeadLetter, error: Option<String>) {
        let Binding { context, consumer, .. } = &self.binding;
        context.observers.notify(&Notice::Replayed { consumer: consumer.name(), letter: letter.id, error });
    }

    async fn renew(&self, items: &Items<Self>) -> Result<(), Failure> {
        let requested_at = Instant::now();
        let scheduled = held::renew(&self.binding.context.pool, &ids(items), self.lease).await?;
        for lease in items.iter().map(|item| &item.receipt).filter(|lease| lease.is_valid()) {
            *lock(&lease.until) =
                if scheduled.contains(&lease.letter.id) { requested_at + self.lease } else { requested_at };
        }
        Ok(())
    }

    async fn release(&self, items: &Items<Self>) -> Result<(), Failure> {
        for alike in items.chunk_by(|one, other| one.receipt.letter.crashes == other.receipt.letter.crashes) {
            held::reschedule(
                &self.binding.context.pool,
                &ids(alike),
                alike[0].receipt.letter.crashes,
                Duration::ZERO,
            )
            .await?;
        }
        Ok(())
    }
}

fn ids(items: &[Arc<Item<Lease>>]) -> Vec<i64> {
    items.iter().map(|item| item.receipt.letter.id).collect()
}

fn item(mut letter: DeadLetter, lease: Duration) -> Item<Lease> {
    let message = letter.message();
    letter.payload = None;
    let failures = if letter.state == HeldState::Dead { 0 } else { letter.attempts.unsigned_abs() };
    let arrival = Arrival {
        bytes: message.expanded_size(),
        redelivered: letter.crashes > 0,
        failures,
        ..Arrival::default()
    };
    // A row that is due again after it was parked is a new message.
    Item {
        message,
        arrival,
        order: None,
        identity: Some(format!("{} {} {}", letter.id, letter.reason, letter.replays)),
        malformed: None,
        crashes: letter.crashes.into(),
        receipt: Lease { letter, until: Mutex::new(Instant::now() + lease), retry_after: Mutex::default() },
    }
}

#[async_trait]
impl<DB: Store> Feed for HeldFeed<DB> {
    type Database = DB;
    type Receipt = Lease;

    fn binding(&self) -> &Binding<DB> {
        &self.binding
    }

    fn limits(&self) -> HoldLimits {
        HoldLimits { hold: Some(self.lease.into()), ..HoldLimits::default() }
    }

    async fn receive(&self, room: usize, cancel: watch::Receiver<bool>) -> Option<Vec<Item<Lease>>> {
        let letters = until_abandoned(&cancel, async { Ok(self.lease(room, &cancel).await) }).await.ok()?;
        self.binding.consumer.record_lease(letters.len(), self.binding.config.max_running);
        Some(letters.into_iter().map(|letter| item(letter, self.lease)).collect())
    }

    fn slots(&self) -> Option<&Semaphore> {
        self.only_replays.then_some(&self.binding.context.replay_slot)
    }

    async fn settle(&self, items: &Items<Self>, how: Settle) -> Vec<Settlement> {
        match how {
            Settle::Ack => {
                lock(&self.finished).extend(items.iter().map(|item| item.receipt.letter.order_key.clone()));
                self.has_finished.notify_one();
            }
            Settle::Extend(_) => {
                let Ok(Ok(())) = timeout(self.lease / 3, self.renew(items)).await else {
                    return vec![Settlement::Failed; items.len()];
                };
                return items
                    .iter()
                    .map(|item| if item.receipt.is_valid() { Settlement::Done } else { Settlement::Expired })
                    .collect();
            }
            Settle::Release => drop(timeout(SHUTDOWN_TIMEOUT, self.release(items)).await),
        }
        vec![Settlement::Done; items.len()]
    }

    async fn set_crashes(&self, items: &Items<Self>, crashes: u32) -> Result<(), Failure> {
        if !items[0].receipt.is_valid() {
            return Ok(());
        }
        held::reschedule(&self.binding.context.pool, &ids(items), crashes, self.lease).await
    }

    async fn restore_crashes(&self, items: &Items<Self>, crashes: u32, is_done: bool) -> Result<(), Failure> {
        // Closing or parking the row has already cleared its count. A leased row counts at least one.
        if is_done { Ok(()) } else { self.set_crashes(items, crashes.max(1)).await }
    }

    async fn run(
        &self,
        items: &Items<Self>,
        job: &QueueJob,
        task: Task,
        cancel: watch::Receiver<bool>,
    ) -> JobEnd {
        let lease = &items[0].receipt;
        if let Task::Park { reason, error, attempts } = task {
            return until_abandoned(&cancel, self.park(&items[0], reason, error, attempts))
                .await
                .unwrap_or_else(JobEnd::failed);
        }
        // An operator may have cancelled the replay while it waited.
        if lease.letter.state != HeldState::Queued
            && let Err(failure) = until_abandoned(&cancel, self.renew(items)).await
        {
            return JobEnd::failed(failure);
        }
        if !lease.is_valid() {
            return JobEnd::skipped();
        }
        self.apply(&items[0], job.attempt, cancel).await
    }

    async fn defer(&self, item: &Item<Lease>, failures: u32, error: &str, delay: Duration) {
        let letter = item.receipt.letter.id;
        if let Err(error) =
            replays::retry_later(&self.binding.context.pool, letter, failures, error, delay).await
        {
            debug!(%error, letter, "failed to schedule a retry; it runs when the lease expires");
        }
    }

    fn describe(&self, item: &Item<Lease>) -> String {
        format!("dead letter {}", item.receipt.letter.id)
    }
}
