//! Connects the queue driver to the messages waiting in the database: stored, enqueued and rescued ones, retries and
//! replays.
//!
//! A message's own transaction closes its row, so there is nothing to acknowledge. A message that fails returns to the
//! database at once, where it takes no room from untried ones.

mod lease;
mod receive;
mod run;
mod tenants;

use std::hash::RandomState;
use std::sync::{Arc, Mutex, MutexGuard, Weak};
use std::time::Duration;

use tokio::sync::{Notify, Semaphore, watch};
use tokio::time::{Instant, timeout};
use tracing::debug;

use self::lease::{Lease, MAX_STALLED, SharedDispatcher};
use super::feed::{BatchEnd, Binding, Feed, Item, Items};
use crate::batch::CrashStore;
use crate::context::{SHUTDOWN_TIMEOUT, WorkerContext, lock, until_abandoned};
use handstamp_core::source::{Settle, async_trait};
use handstamp_flow::Millis;
use handstamp_flow::queue::{HoldLimits, QueueBatch, Settlement};
use handstamp_flow::waiting::{DispatchOptions, Dispatcher};
use handstamp_inbox::api::Store;
use handstamp_inbox::apply::{Consumer, NextMessage, Origin, Task, Tenure, WaitingOrigin};
use handstamp_inbox::db::ConsumerId;
use handstamp_inbox::failure::Failure;
use handstamp_inbox::waiting::transitions;
use handstamp_ops::report::BatchSource;

/// How long other workers leave a message alone after its lease was last renewed.
const LEASE: Duration = Duration::from_secs(30);
/// The same for a consumer without `workers`. Its queue may be waiting for that message after a crash.
const SHORT_LEASE: Duration = Duration::from_secs(10);
/// How many batches write a failure or a crash count at once. Hundreds of external calls can fail together.
const MAX_WRITES: usize = 4;

pub(crate) struct WaitingFeed<DB: Store> {
    binding: Binding<DB>,
    /// Whether the consumer has no `workers`, and so runs waiting messages on the connections of live ones.
    shares_slots: bool,
    lease: Duration,
    shared: Arc<SharedDispatcher>,
    clock_origin: Instant,
    hasher: RandomState,
    writes: Semaphore,
    /// When the permits of idle tenants are next pruned.
    next_prune: Mutex<Instant>,
}

impl<DB: Store> WaitingFeed<DB> {
    /// `workers` is the number of stored messages that may run concurrently, or 0 if the consumer stores none.
    pub(crate) fn new(
        context: &Arc<WorkerContext<DB>>,
        consumer: Arc<Consumer<DB>>,
        id: ConsumerId,
        workers: usize,
    ) -> Arc<Self> {
        let shares_slots = workers == 0;
        let mut binding = Binding::new(context, consumer, id, BatchSource::Database);
        if !shares_slots && binding.consumer.options().lease.is_some() {
            binding.runner.share_connections();
        }
        binding.config.batch_size = binding.consumer.waiting_batch_size();
        let poll = if shares_slots { context.intervals.replay_poll } else { context.intervals.stored_poll };
        let options = DispatchOptions {
            workers,
            poll: poll.into(),
            is_external: binding.consumer.options().lease.is_some(),
            has_rate_limit: binding.consumer.rate_gate().is_some(),
            has_sequence: binding.consumer.has_sequence(),
            tenants: binding.consumer.options().tenant.map(|_| binding.consumer.options().per_tenant),
        };
        let dispatcher = Dispatcher::new(binding.config, options);
        binding.config = dispatcher.scheduler_config();
        Arc::new(Self {
            binding,
            shares_slots,
            lease: if shares_slots { SHORT_LEASE } else { LEASE },
            shared: Arc::new(SharedDispatcher {
                dispatcher: dispatcher.into(),
                changed: Notify::new(),
                stalled: Arc::new(Semaphore::new(MAX_STALLED)),
            }),
            clock_origin: Instant::now(),
            hasher: RandomState::new(),
            writes: Semaphore::new(MAX_WRITES),
            next_prune: Instant::now().into(),
        })
    }

    fn now(&self) -> Millis {
        self.clock_origin.elapsed().into()
    }

    fn dispatcher(&self) -> MutexGuard<'_, Dispatcher> {
        lock(&self.shared.dispatcher)
    }

    /// Reports to the dispatcher, and wakes the pending receive.
    fn report(&self, report: impl FnOnce(&mut Dispatcher)) {
        report(&mut self.dispatcher());
        self.shared.changed.notify_one();
    }

    /// Runs one batch's write outside its transaction. See [`MAX_WRITES`].
    async fn write<T>(&self, write: impl Future<Output = T>) -> T {
        let _permit = self.writes.acquire().await;
        write.await
    }

    /// Returns messages that were not tried. Their keys keep their places in the round-robin.
    async fn give_back(&self, leases: &[&Lease]) -> Result<(), Failure> {
        self.release(leases, Duration::ZERO).await?;
        self.report(|dispatcher| {
            for lease in leases.iter().rev().filter(|lease| lease.is_first()) {
                dispatcher.returned(self.now(), lease.waiting.row.as_leased());
            }
        });
        Ok(())
    }

    /// Makes messages due after `delay`, with the crash counts that they were leased with.
    async fn release(&self, leases: &[&Lease], delay: Duration) -> Result<(), Failure> {
        for alike in leases.chunk_by(|one, other| one.waiting.row.crashes == other.waiting.row.crashes) {
            transitions::reschedule(
                &self.binding.context.pool,
                &ids(alike),
                alike[0].waiting.row.crashes,
                delay,
            )
            .await?;
        }
        Ok(())
    }
}

fn valid(items: &[Arc<Item<Lease>>]) -> Vec<&Lease> {
    items.iter().map(|item| &item.receipt).filter(|lease| lease.is_valid()).collect()
}

fn ids(leases: &[&Lease]) -> Vec<i64> {
    leases.iter().map(|lease| lease.waiting.row.id).collect()
}

#[async_trait]
impl<DB: Store> Feed for WaitingFeed<DB> {
    type Database = DB;
    type Receipt = Lease;

    fn binding(&self) -> &Binding<DB> {
        &self.binding
    }

    fn limits(&self) -> HoldLimits {
        HoldLimits { hold: Some(self.lease.into()), ..HoldLimits::default() }
    }

    async fn receive(&self, room: usize, cancel: watch::Receiver<bool>) -> Option<Vec<Item<Lease>>> {
        let items =
            until_abandoned(&cancel, async { Ok(self.next_items(room, &cancel).await) }).await.ok()?;
        self.binding.consumer.record_lease(items.len(), self.binding.config.max_running);
        Some(items)
    }

    async fn settle(&self, items: &Items<Self>, how: Settle) -> Vec<Settlement> {
        match how {
            Settle::Ack => self.report(|dispatcher| {
                for lease in valid(items) {
                    dispatcher.settled(lease.waiting.row.as_leased());
                }
                for item in items.iter().filter(|item| item.receipt.is_last()) {
                    dispatcher.finished(item.receipt.waiting.row.as_leased());
                }
            }),
            Settle::Extend(_) => {
                let until = Instant::now() + self.lease;
                let ids = ids(&valid(items));
                let Ok(Ok(())) =
                    timeout(self.lease / 3, transitions::renew(&self.binding.context.pool, &ids, self.lease))
                        .await
                else {
                    return vec![Settlement::Failed; items.len()];
                };
                let extended = items.iter().map(|item| item.receipt.extend(until));
                return extended
                    .map(|is_valid| if is_valid { Settlement::Done } else { Settlement::Expired })
                    .collect();
            }
            Settle::Release => {
                drop(timeout(SHUTDOWN_TIMEOUT, self.give_back(&valid(items))).await);
            }
        }
        vec![Settlement::Done; items.len()]
    }

    async fn set_crashes(&self, items: &Items<Self>, crashes: u32) -> Result<(), Failure> {
        self.write(transitions::reschedule(
            &self.binding.context.pool,
            &ids(&valid(items)),
            crashes,
            self.lease,
        ))
        .await
    }

    async fn restore_crashes(&self, items: &Items<Self>, crashes: u32, is_done: bool) -> Result<(), Failure> {
        // Closing the row has already cleared its count. A leased row counts at least one.
        if is_done { Ok(()) } else { self.set_crashes(items, crashes.max(1)).await }
    }

    fn announce(&self, next: &Item<Lease>) -> Option<NextMessage> {
        let rows = next.receipt.is_valid().then(|| vec![next.receipt.waiting.batch_row.clone()])?;
        let origin = Origin::Waiting(WaitingOrigin { rows, tenure: Tenure::Leased(self.lease) });
        Some(NextMessage { message: next.message.clone(), origin })
    }

    async fn run(
        &self,
        items: &Items<Self>,
        next: Weak<NextMessage>,
        batch: &QueueBatch,
        task: Task,
        crashes: Option<&dyn CrashStore>,
        cancel: &watch::Receiver<bool>,
    ) -> BatchEnd {
        let Task::Park { reason, error, attempts } = task else {
            return self.apply(items, next, batch.coordination, crashes, cancel).await;
        };
        until_abandoned(cancel, self.write(self.park(&items[0].receipt, reason, error, attempts)))
            .await
            .unwrap_or_else(BatchEnd::failed)
    }

    async fn defer(&self, item: &Item<Lease>, failures: u32, error: &str, delay: Duration) {
        let id = item.receipt.waiting.row.id;
        match self
            .write(transitions::retry_later(&self.binding.context.pool, id, failures, error, delay))
            .await
        {
            Ok(()) => self.dispatcher().deferred(self.now(), id, delay.into()),
            Err(error) => {
                debug!(%error, letter = id, "failed to schedule a retry; it runs when the lease expires");
            }
        }
    }

    fn set_circuit(&self, is_open: bool) {
        self.report(|dispatcher| dispatcher.set_circuit(self.now(), is_open));
    }

    fn describe(&self, item: &Item<Lease>) -> String {
        format!("dead letter {}", item.receipt.waiting.row.id)
    }
}
