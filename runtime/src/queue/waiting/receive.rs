//! Leases waiting messages once they are due. [`handstamp_flow::waiting`] makes the decisions.

use std::hash::BuildHasher as _;
use std::mem::DropGuard;
use std::sync::atomic::Ordering;
use std::time::Duration;

use tokio::sync::watch;
use tokio::time::{Instant, sleep_until};

use super::WaitingFeed;
use super::lease::Lease;
use crate::batch::WaitingMessage;
use crate::context::stopped;
use crate::queue::feed::{Binding, Item};
use handstamp_flow::queue::Arrival;
use handstamp_flow::waiting::{LeaseEnd, NextLease, Route};
use handstamp_flow::{Order, OrderKey};
use handstamp_inbox::api::Store;
use handstamp_inbox::apply::RateGate;
use handstamp_inbox::failure::Failure;
use handstamp_inbox::waiting::dispatch::{self, LeaseRequest};
use handstamp_inbox::waiting::{DIRECT_SOURCE, WaitingRow};
use handstamp_ops::tasks::poller::WorkKind;

impl<DB: Store> WaitingFeed<DB> {
    /// Waits until messages are due, and leases them. Returns none once `cancel` is sent.
    pub(super) async fn next_items(&self, room: usize, cancel: &watch::Receiver<bool>) -> Vec<Item<Lease>> {
        let Binding { context, consumer, runner, reporter, .. } = &self.binding;
        let room = match consumer.rate_gate() {
            Some(gate) => tokio::select! {
                permits = gate.room() => room.min(permits),
                () = stopped(cancel.clone()) => return Vec::new(),
            },
            None => room,
        };
        self.dispatcher().request(room);
        loop {
            let NextLease { at, is_idle } = self.dispatcher().next_lease(self.now());
            self.log_slowed_tenants();
            let may_have_work = async {
                sleep_until(self.clock_origin + Duration::from(at)).await;
                if is_idle {
                    context.known.until(WorkKind::Due, Some(consumer.name())).await;
                }
            };
            tokio::select! {
                biased;
                () = stopped(cancel.clone()) => return Vec::new(),
                () = runner.waiting.added.notified() => self.dispatcher().expect_more(),
                () = context.known.until_hinted(WorkKind::Due, consumer.name()) => self.dispatcher().expect_new(),
                () = may_have_work => {}
                () = self.shared.changed.notified() => continue,
            }
            // A lease would otherwise run in the pause that is meant for the application's writes.
            let _writer = tokio::select! {
                biased;
                () = stopped(cancel.clone()) => return Vec::new(),
                writer = context.resources.writer() => writer,
            };
            let until = Instant::now() + self.lease;
            self.prune_permits().await;
            let leased = async { Ok(self.assign_tenants(self.lease().await?).await) };
            match leased.await {
                Ok(chains) if chains.is_empty() => {}
                Ok(chains) => return chains.into_iter().flat_map(|chain| self.items(chain, until)).collect(),
                Err(failure) => reporter.statement_failed(&failure),
            }
        }
    }

    async fn lease(&self) -> Result<Vec<Vec<WaitingRow>>, Failure> {
        let Binding { context, consumer, id, runner, .. } = &self.binding;
        let backoff = context.known.recent().backoff;
        let steps = {
            let mut dispatcher = self.dispatcher();
            dispatcher.set_backoff(backoff);
            dispatcher.suspect(runner.waiting.suspects.swap(0, Ordering::Relaxed));
            if runner.waiting.has_applied.swap(false, Ordering::Relaxed) {
                dispatcher.applied_elsewhere();
            }
            dispatcher.begin(self.now())
        };
        // Returns the lease to the dispatcher, even if this future is dropped.
        let mut running = DropGuard::new((steps, LeaseEnd::Failed), |(steps, end)| {
            self.dispatcher().end(self.now(), steps, end);
        });
        let (steps, end) = &mut *running;
        let request =
            LeaseRequest { consumer: *id, follows_versions: consumer.buffers_gaps(), duration: self.lease };
        let chains = dispatch::lease(&context.resources.connections.borrowed(), steps, request).await;
        runner.waiting.has_backlog.store(steps.has_backlog(), Ordering::Relaxed);
        *end = if chains.is_ok() { LeaseEnd::Committed } else { LeaseEnd::Failed };
        drop(running);
        chains
    }

    fn items(&self, chain: Vec<WaitingRow>, until: Instant) -> impl Iterator<Item = Item<Lease>> {
        let consumer = &self.binding.consumer;
        let mut chain: Vec<_> = chain.into_iter().map(|row| WaitingMessage::new(consumer, row)).collect();
        chain[0].batch_row.place = consumer.rate_gate().map(RateGate::place);
        let unit = (chain.len() > 1).then(|| OrderKey(chain[0].row.id.cast_unsigned()));
        let group = self.group(&chain[0]);
        Lease::chain(chain, until, &self.shared).into_iter().map(move |lease| {
            let WaitingMessage { row, message, .. } = &lease.waiting;
            let arrival = self.dispatcher().arrival(row.as_leased());
            let key =
                arrival.key.or_else(|| message.ordering_key().map(|key| OrderKey(self.hasher.hash_one(key))));
            let arrival = Arrival { unit, group, key, bytes: message.expanded_size(), ..arrival };
            Item {
                message: message.clone(),
                arrival,
                order: None,
                identity: None,
                malformed: None,
                crashes: row.crashes.into(),
                receipt: lease,
            }
        })
    }

    /// Returns the group of a message that must not run beside others. In it, a batch does not wait for a lock.
    fn group(&self, WaitingMessage { batch_row, .. }: &WaitingMessage) -> Option<OrderKey> {
        let order = self.binding.consumer.spec().options.order;
        // Only `workers` or `order = none` says that a handler's jobs may overlap.
        let is_serial = self.shares_slots && order != Order::None && &*batch_row.source == DIRECT_SOURCE;
        (is_serial || batch_row.route == Some(Route::Waiting)).then(|| {
            OrderKey(self.hasher.hash_one((&batch_row.source, batch_row.unit.filter(|_| !is_serial))))
        })
    }
}
