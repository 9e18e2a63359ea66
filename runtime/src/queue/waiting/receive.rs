//! Leases waiting messages once they are due. [`handstamp_flow::waiting`] makes the decisions.

use std::hash::BuildHasher as _;
use std::sync::atomic::Ordering;
use std::time::Duration;

use tokio::sync::watch;
use tokio::time::{Instant, sleep_until};

use super::WaitingFeed;
use super::lease::Lease;
use crate::batch::WaitingMessage;
use crate::context::{lock, stopped};
use crate::queue::feed::{Binding, Item};
use handstamp_flow::queue::Arrival;
use handstamp_flow::waiting::{Route, WaitingSearch};
use handstamp_flow::{Millis, Order, OrderKey};
use handstamp_inbox::api::Store;
use handstamp_inbox::apply::RateGate;
use handstamp_inbox::failure::Failure;
use handstamp_inbox::waiting::dispatch::{self, LeaseRequest};
use handstamp_inbox::waiting::{DIRECT_SOURCE, WaitingRow};
use handstamp_ops::tasks::poller::WorkKind;

/// The most messages leased in one statement. The statements around it then cost little beside it.
const MAX_LEASED: usize = 256;
/// The same for retries, which may fail again.
const MAX_RETRIES: usize = 64;
/// The delay before polling again after a database error.
const RETRY_DELAY: Millis = Millis(1_000);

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
        let mut search = self.search.lock().await;
        let mut not_before = Millis(0);
        let mut found_nothing = false;
        loop {
            self.report_events(&mut search);
            let retries_at = self.lease_limits().retries.available_at();
            let deferred = lock(&self.deferred).next_due();
            let is_idle = found_nothing && search.is_idle() && deferred.is_none();
            let due = search.due(retries_at).min(deferred.unwrap_or(Millis(u64::MAX))).max(not_before);
            let may_have_work = async {
                sleep_until(self.clock_origin + Duration::from(due)).await;
                if is_idle {
                    context.known.until(WorkKind::Due, Some(consumer.name())).await;
                }
            };
            tokio::select! {
                biased;
                () = stopped(cancel.clone()) => return Vec::new(),
                () = runner.waiting.added.notified() => search.expect_more(),
                () = context.known.until_hinted(WorkKind::Due, consumer.name()) => search.expect_new(),
                () = may_have_work => {}
                () = self.shared.changed.notified() => continue,
            }
            let until = Instant::now() + self.lease;
            let leased = self.lease(&mut search, room.min(MAX_LEASED)).await;
            runner.waiting.has_backlog.store(search.has_backlog(), Ordering::Relaxed);
            found_nothing = leased.is_ok();
            match leased {
                Ok(chains) if chains.is_empty() => {}
                Ok(chains) => return chains.into_iter().flat_map(|chain| self.items(chain, until)).collect(),
                Err(failure) => {
                    reporter.statement_failed(&failure);
                    search.restart();
                    not_before = self.now() + RETRY_DELAY;
                }
            }
        }
    }

    fn report_events(&self, search: &mut WaitingSearch) {
        for event in std::mem::take(&mut *lock(&self.events)) {
            search.record(self.now(), event);
            // The next version may have become due.
            if self.binding.consumer.has_sequence() {
                search.expect_more();
            }
        }
    }

    async fn lease(&self, search: &mut WaitingSearch, count: usize) -> Result<Vec<Vec<WaitingRow>>, Failure> {
        let Binding { context, consumer, id, .. } = &self.binding;
        let now = self.now();
        search.set_backoff(context.known.recent().backoff);
        if lock(&self.deferred).take_due(now) {
            search.expect_more();
        }
        let retries = self.lease_limits().retries.available(now, count.min(MAX_RETRIES));
        let is_failing = self.lease_limits().retries.is_circuit_open();
        let almost_due = lock(&self.deferred).almost_due(now);
        self.lease_limits()
            .read_ahead
            .suspect(self.binding.runner.waiting.suspects.swap(0, Ordering::Relaxed));
        let ((count, retries), successors) = match consumer.rate_gate() {
            // A successor would take the permit of another key.
            Some(_) => (lock(&self.permits).assign(count, retries), (0, 0)),
            None => ((count, retries), self.lease_limits().successors()),
        };
        let request = LeaseRequest {
            consumer: *id,
            count,
            retries,
            is_failing,
            almost_due: &almost_due,
            successors,
            follows_versions: consumer.buffers_gaps(),
            duration: self.lease,
            now,
        };
        let chains = dispatch::lease(&context.pool, search, request).await?;
        let has_untried = search.has_backlog() && search.next_trial() <= now;
        lock(&self.permits).searched(!chains.is_empty(), has_untried, search.has_retries());
        if chains.iter().any(|chain| chain[0].was_tried()) {
            self.lease_limits().retries.found(now);
        }
        Ok(chains)
    }

    fn items(&self, chain: Vec<WaitingRow>, until: Instant) -> impl Iterator<Item = Item<Lease>> {
        let consumer = &self.binding.consumer;
        let mut chain: Vec<_> = chain.into_iter().map(|row| WaitingMessage::new(consumer, row)).collect();
        chain[0].batch_row.place = consumer.rate_gate().map(RateGate::place);
        let unit = (chain.len() > 1).then(|| OrderKey(chain[0].row.id.cast_unsigned()));
        let group = self.group(&chain[0]);
        let is_failing = self.lease_limits().retries.is_failing();
        Lease::chain(chain, until, &self.shared).into_iter().map(move |lease| {
            let WaitingMessage { row, message, .. } = &lease.waiting;
            let arrival = Arrival {
                unit,
                group,
                key: message
                    .key()
                    .filter(|_| !self.shares_slots || row.is_job())
                    .map(|key| OrderKey(self.hasher.hash_one(key))),
                is_replay: row.has_failed(),
                is_failing: is_failing && row.has_failed(),
                bytes: message.expanded_size(),
                redelivered: row.crashes > 0,
                failures: if row.has_failed() { 0 } else { row.attempts.unsigned_abs() },
                ..Arrival::default()
            };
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
