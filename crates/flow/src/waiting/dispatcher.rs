//! Decides when a worker leases waiting messages and how many, from what became of the earlier ones.

use std::hash::{BuildHasher as _, BuildHasherDefault, DefaultHasher};

use super::deferred::DeferredRetries;
use super::limits::LeaseLimits;
use super::permits::PermitRotation;
use super::search::{Arrivals, WaitingEvent, WaitingSearch};
use super::tenants::{TenantEvent, Tenants};
use super::{LeaseQuota, LeaseTransaction, LeasedRow, ShareKey, Tenant, TenantLimits};
use crate::handler::circuit::OPEN_AT;
use crate::queue::{Arrival, QueueConfig};
use crate::{BatchReport, Millis, OnFailure, Order, OrderKey, Outcome};

/// The most messages leased in one statement. The statements around it then cost little beside it.
const MAX_LEASED: usize = 256;
/// The same for retries, which may fail again.
const MAX_RETRIES: usize = 64;
/// The delay before polling again after a database error.
const RETRY_DELAY: Millis = Millis(1_000);
/// How many ready messages keep a worker busy while the next ones are leased.
const READY_PER_WORKER: usize = 8;
/// A tenant whose last transaction took less than this may take every worker, and have messages ready besides.
const QUICK: Millis = Millis(1_000);

/// The options of a consumer that only its waiting messages use.
#[derive(Clone, Copy, Debug, Default)]
pub struct DispatchOptions {
    /// How many stored messages may run concurrently, or 0 if waiting messages use the slots of live ones.
    pub workers: usize,
    /// The time between scans.
    pub poll: Millis,
    /// Whether the handler makes an external call.
    pub is_external: bool,
    pub has_rate_limit: bool,
    pub has_sequence: bool,
    /// `None` unless the handler has `tenant`.
    pub tenants: Option<TenantLimits>,
}

/// When to begin the next lease.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct NextLease {
    pub at: Millis,
    /// Whether to wait after that until the poller has seen a due row.
    pub is_idle: bool,
}

/// How a [`LeaseTransaction`] ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LeaseEnd {
    Committed,
    /// A statement failed, or a pause or a shutdown stopped waiting for it.
    Failed,
}

/// Why a waiting message is parked, as far as the park limit distinguishes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ParkCause {
    Filter,
    /// Its external call may have acted.
    Unknown,
    Other,
}

/// Supplies one consumer's scheduler with waiting messages.
///
/// # When a job starts
///
/// A job may run once it is due and first of its order key. A driver connects the dispatcher to the store and to a
/// [`QueueScheduler`](crate::queue::QueueScheduler), and repeats these steps.
///
/// 1. The scheduler has room and is not paused or stopping, so the driver calls [`Self::request`]. A rate limit first
///    reduces that room to the permits that come soon.
/// 2. [`Self::next_lease`] says when to look: at once while keys are queued, and otherwise at the next poll or when a short
///    retry delay ends. The driver also looks at once when it hears of new rows.
/// 3. [`Self::begin`] sets the [`LeaseQuota`]. Untried messages get the room, and retries what `RetryLimit` allows besides.
///    Under a rate limit, the two alternate. In an outage, both are leased one at a time, at growing gaps.
/// 4. The store executes each [`LeaseStep`](super::LeaseStep). Scans add the keys of due rows to the round-robin. The first
///    keys each get a share of the quota, and then go last. A tenant counts as one key, and gets no more than its
///    limits allow. The store leases those rows, and reads their successors.
/// 5. The scheduler starts each message when a slot is free, or gives it back after a second. Untried messages and retries
///    then line up for the next slots. Failing retries get half the slots. An external call also needs its permit, and does
///    not start after the stop signal.
/// 6. The driver reports each result to the dispatcher, which adapts its limits and queues the key again.
#[derive(Debug)]
pub struct Dispatcher {
    config: QueueConfig,
    options: DispatchOptions,
    /// A running lease has the search, so that reports need not wait for its statements.
    search: WaitingSearch,
    /// What the search has yet to learn.
    events: Vec<WaitingEvent>,
    limits: LeaseLimits,
    permits: PermitRotation,
    deferred: DeferredRetries,
    request: Request,
    /// The first tenants that have failed since the last success.
    failed_tenants: Vec<Tenant>,
}

/// The scheduler's latest request for messages.
#[derive(Debug, Default)]
struct Request {
    room: usize,
    not_before: Millis,
    has_searched: bool,
}

impl Dispatcher {
    /// `config` has the handler's options as they would apply to a broker's queue.
    #[must_use]
    pub fn new(mut config: QueueConfig, options: DispatchOptions) -> Self {
        if options.workers > 0 {
            config.max_running = options.workers;
        }
        config.is_leased = true;
        config.refill_at = (READY_PER_WORKER * config.max_running).max(config.batch_size);
        config.retry.on_failure = OnFailure::Park;
        config.order = Order::None;
        // External calls vary too much in duration to keep a message from other workers.
        if options.is_external {
            config.prefetch = Millis(0);
        }
        let mut search = WaitingSearch::new(options.poll);
        search.tenants = Tenants::new(options.tenants, config.max_running);
        Self {
            config,
            options,
            search,
            failed_tenants: Vec::new(),
            events: Vec::new(),
            limits: LeaseLimits::new(config.max_running, config.max_messages),
            permits: PermitRotation::default(),
            deferred: DeferredRetries::default(),
            request: Request::default(),
        }
    }

    /// Returns the configuration of the scheduler that runs the leased messages.
    #[must_use]
    pub fn scheduler_config(&self) -> QueueConfig {
        self.config
    }

    /// Records that the scheduler has room for this many messages. Lease until one is found.
    pub fn request(&mut self, room: usize) {
        self.request = Request { room: room.min(MAX_LEASED), ..Request::default() };
    }

    /// Returns when to lease. Ask again after each report, but not while a lease is running.
    pub fn next_lease(&mut self, now: Millis) -> NextLease {
        for event in std::mem::take(&mut self.events) {
            self.search.record(now, event);
            // The next version may have become due.
            if self.options.has_sequence {
                self.search.expect_more();
            }
        }
        let (due, deferred) = (self.search.due(self.limits.retries.available_at()), self.deferred.next_due());
        NextLease {
            at: deferred.map_or(due, |deferred| deferred.min(due)).max(self.request.not_before),
            is_idle: self.request.has_searched && self.search.is_idle() && deferred.is_none(),
        }
    }

    /// Returns the tenants that their failures have slowed since the last call. Ask after [`Self::next_lease`].
    pub fn take_slowed_tenants(&mut self) -> Vec<Tenant> {
        std::mem::take(&mut self.search.tenants.slowed)
    }

    /// Makes the next lease scan, because rows may have become due.
    pub fn expect_more(&mut self) {
        self.search.expect_more();
    }

    /// The same after a hint that an untried row was written.
    pub fn expect_new(&mut self) {
        self.search.arrivals = Arrivals::Announced;
        self.search.expect_new();
    }

    /// Sets the time between full scans, which the poller chooses.
    pub fn set_backoff(&mut self, backoff: Millis) {
        self.search.set_backoff(backoff);
    }

    /// Records that redelivered messages were rescued. One of them may have crashed a worker.
    pub fn suspect(&mut self, messages: usize) {
        self.limits.read_ahead.suspect(messages);
    }

    /// Begins a lease. Pass it to [`Self::end`] before the next, even if it is cancelled: it has the search until then.
    pub fn begin(&mut self, now: Millis) -> LeaseTransaction {
        if self.deferred.take_due(now) {
            self.search.expect_more();
        }
        let room = self.request.room;
        let retries = self.limits.retries.available(now, room.min(MAX_RETRIES));
        let ((untried, retries), successors) = if self.options.has_rate_limit {
            // A successor would take the permit of another key.
            (self.permits.assign(room, retries), (0, 0))
        } else {
            ((room, retries), self.limits.successors())
        };
        let quota = LeaseQuota {
            untried,
            retries,
            successors,
            is_circuit_open: self.limits.retries.is_circuit_open(),
            almost_due: self.deferred.almost_due(now),
        };
        LeaseTransaction::new(now, std::mem::take(&mut self.search), quota)
    }

    pub fn end(&mut self, now: Millis, lease: LeaseTransaction, end: LeaseEnd) {
        let LeaseTransaction { search, began, leased_untried, leased_retry, .. } = lease;
        self.search = search;
        self.request.has_searched = end == LeaseEnd::Committed;
        match end {
            LeaseEnd::Committed => {
                let has_untried = self.search.has_backlog() && self.search.next_trial() <= began;
                self.permits.searched(leased_untried || leased_retry, has_untried, self.search.has_retries());
                if leased_retry {
                    self.limits.retries.found(began);
                }
            }
            LeaseEnd::Failed => {
                self.search.restart();
                self.request.not_before = now + RETRY_DELAY;
            }
        }
    }

    /// Describes a leased message to the scheduler. The driver adds its size, what orders it, and its key unless it has a tenant.
    #[must_use]
    pub fn arrival(&self, row: LeasedRow<'_>) -> Arrival {
        let tenant = self.options.tenants.and(row.tenant);
        Arrival {
            key: tenant.map(|name| OrderKey(BuildHasherDefault::<DefaultHasher>::new().hash_one(name))),
            has_tenant: tenant.is_some(),
            was_tried: row.was_tried,
            is_replay: row.was_parked,
            is_failing: row.was_parked && self.are_retries_failing(),
            redelivered: row.was_abandoned,
            failures: if row.was_parked { 0 } else { row.attempts },
            ..Arrival::default()
        }
    }

    /// Counts a message as in flight, until [`Self::released`].
    pub fn acquired(&mut self, is_retry: bool) {
        self.limits.leased(is_retry);
    }

    pub fn released(&mut self, is_retry: bool) {
        self.limits.released(is_retry);
    }

    /// Counts a message towards its tenant, until [`Self::tenant_released`].
    pub fn tenant_acquired(&mut self, row: LeasedRow<'_>) {
        self.tell_tenant(row, TenantEvent::Acquired);
    }

    pub fn tenant_released(&mut self, row: LeasedRow<'_>) {
        self.tell_tenant(row, TenantEvent::Released);
    }

    fn tenant_of(&self, row: LeasedRow<'_>) -> Option<Tenant> {
        self.options.tenants.and(row.tenant).map(Tenant::new)
    }

    /// Returns whether the row has a tenant.
    fn tell_tenant(&mut self, row: LeasedRow<'_>, event: TenantEvent) -> bool {
        let Some(tenant) = self.tenant_of(row) else { return false };
        self.events.push(WaitingEvent::OfTenant(tenant, event));
        true
    }

    /// Records a row's failure, and returns whether it counts for the whole consumer. A tenant's does once five have failed.
    fn spreads(&mut self, row: LeasedRow<'_>) -> bool {
        let Some(tenant) = self.tenant_of(row) else { return true };
        if self.failed_tenants.len() < OPEN_AT && !self.failed_tenants.contains(&tenant) {
            self.failed_tenants.push(tenant);
        }
        self.failed_tenants.len() >= OPEN_AT
    }

    /// Returns whether the last retry failed.
    #[must_use]
    pub fn are_retries_failing(&self) -> bool {
        self.limits.retries.is_failing()
    }

    pub fn set_circuit(&mut self, now: Millis, is_open: bool) {
        self.limits.retries.set_circuit(now, is_open);
    }

    /// Reports a committed batch of this many messages, some of which were `retries`.
    pub fn committed(&mut self, messages: usize, retries: usize, took: Millis) {
        self.limits.succeeded(messages, retries, took);
    }

    /// Reports that the handler applied one of them.
    pub fn applied(&mut self, now: Millis, row: LeasedRow<'_>, took: Millis) {
        self.limits.retries.applied(now);
        self.failed_tenants.clear();
        self.events.push(WaitingEvent::Applied(row.key_hash));
        // A provider can begin to hang at any time.
        self.tell_tenant(row, TenantEvent::Applied { is_quick: took < QUICK && !self.options.is_external });
    }

    /// Reports that the handler applied a message from a broker, so its dependencies work.
    pub fn applied_elsewhere(&mut self) {
        self.limits.retries.end_pacing();
    }

    /// Reports a message's failed attempt, and completes the scheduler's `report`. Returns whether an outage could explain it.
    pub fn failed(
        &mut self,
        now: Millis,
        row: LeasedRow<'_>,
        outcome: Outcome,
        report: &mut BatchReport,
    ) -> bool {
        if row.was_tried {
            self.limits.retries.failed();
        }
        let is_covered = self.config.circuit_breaker && outcome == Outcome::Failed;
        if is_covered && !report.is_data_error && self.spreads(row) && row.was_parked {
            self.limits.retries.dead_letter_failed(now);
        }
        // A message that was parked before says nothing about an outage.
        report.is_data_error |= self.options.workers == 0 && !row.is_stored;
        let may_be_outage = report.needs_breaker || (is_covered && !report.is_data_error);
        if may_be_outage {
            let has_tenant =
                self.tell_tenant(row, TenantEvent::Failed { id: row.id, was_retry: row.was_tried });
            let key = row.key_hash.filter(|_| !has_tenant);
            self.events.push(WaitingEvent::Failed { key, was_retry: row.was_tried });
        }
        may_be_outage
    }

    /// Reports that a failed message is back in the table, and due after `delay`.
    pub fn deferred(&mut self, now: Millis, id: i64, delay: Millis) {
        self.deferred.insert(now, id, delay);
    }

    /// Reports that a leased row is back in the table without an attempt. Its key goes first.
    pub fn returned(&mut self, now: Millis, row: LeasedRow<'_>) {
        if row.was_tried {
            self.limits.retries.returned(now);
        }
        self.assigned(row);
        let key = self
            .tenant_of(row)
            .map(ShareKey::Tenant)
            .or(row.order_key.map(|key| ShareKey::Ordered(key.to_vec())));
        let key = key.or(row.key_hash.map(ShareKey::Unordered)).unwrap_or(ShareKey::NONE);
        self.events.push(WaitingEvent::Returned { key, was_retry: row.was_tried });
    }

    /// Reports that a row is due in the table, where it waits for its tenant's turn.
    pub fn assigned(&mut self, row: LeasedRow<'_>) {
        let key = row.order_key.map_or(ShareKey::NONE, |key| ShareKey::Ordered(key.to_vec()));
        self.tell_tenant(row, TenantEvent::Due { key, is_retry: row.was_tried });
    }

    /// Reports that the scheduler has acknowledged a message whose lease was still valid.
    pub fn settled(&mut self, row: LeasedRow<'_>) {
        if !row.was_tried {
            self.events.push(WaitingEvent::Settled(row.key_hash));
            self.tell_tenant(row, TenantEvent::Settled);
        }
    }

    /// Reports that it has acknowledged the last to run of a row and its successors, so the key's next row may be leased.
    pub fn finished(&mut self, row: LeasedRow<'_>) {
        let order_key = row.order_key.map(<[u8]>::to_vec);
        let (Some(key), Some(_)) = (&order_key, self.tenant_of(row)) else {
            return self.events.push(WaitingEvent::Finished { order_key, was_retry: row.was_tried });
        };
        for is_retry in row.was_tried.then_some(true).into_iter().chain([false]) {
            self.tell_tenant(row, TenantEvent::Due { key: ShareKey::Ordered(key.clone()), is_retry });
        }
    }

    /// Returns the scheduler's report of a parked message, in which only those count that count towards the park limit.
    #[must_use]
    pub fn park_report(&mut self, row: LeasedRow<'_>, cause: ParkCause, will_retry: bool) -> BatchReport {
        let counts = match cause {
            // `Filter` only means that `when` has changed. The call of an `Unknown` has been counted.
            ParkCause::Filter | ParkCause::Unknown => false,
            ParkCause::Other => true,
        };
        // A failed replay says nothing about new messages.
        let counts = counts && !row.was_parked;
        if let Some(limit) = self.config.park_limit.filter(|_| counts && !will_retry) {
            self.tell_tenant(row, TenantEvent::Parked { limit });
        }
        let counts = counts && (will_retry || self.spreads(row));
        BatchReport { parked: counts.into(), scheduled: will_retry.into(), ..BatchReport::default() }
    }
}
