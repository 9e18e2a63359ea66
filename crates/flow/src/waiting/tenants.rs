//! What one process knows about each tenant: its due keys, its messages in flight, and when it may next have a turn.
//!
//! A tenant has one place in the round-robin, and a round-robin of its own behind that. There, [`ShareKey::NONE`] stands for
//! a walk through its rows in the order of their due times, so that 100,000 keys need no memory.

use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;

use super::round_robin::KeyQueue;
use super::tenant_failures::TenantFailures;
use super::{DuePosition, ShareKey};
use crate::{Millis, RateLimit};

/// How long a tenant without room waits, unless a message of this process ends. Another process may have had the room.
pub(super) const FULL_DELAY: Millis = Millis(1_000);
/// The most order keys that scans queue for one tenant. The walk finds the rest.
const MAX_KEYS: usize = 64;
const PRUNE_INTERVAL: Millis = Millis(10_000);

/// A tenant's name.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Tenant(Arc<[u8]>);

impl Tenant {
    #[must_use]
    pub fn new(name: &[u8]) -> Self {
        Self(name.into())
    }

    #[must_use]
    pub fn name(&self) -> &[u8] {
        &self.0
    }
}

/// The limits that each tenant has, in all processes together.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct TenantLimits {
    /// How many of its rows may be leased at once.
    pub running: Option<u32>,
    pub rate_limit: Option<RateLimit>,
}

impl TenantLimits {
    pub const NONE: Self = Self { running: None, rate_limit: None };
}

/// What happened to one of a tenant's messages.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum TenantEvent {
    Acquired,
    Released,
    Applied {
        is_quick: bool,
    },
    /// Its call failed in a way that an outage could explain.
    Failed {
        id: i64,
        was_retry: bool,
    },
    /// Its first attempt ended without a failure to retry.
    Settled,
    /// It became a dead letter without a retry, under this park limit.
    Parked {
        limit: u32,
    },
    /// The key may have a due row.
    Due {
        key: ShareKey,
        is_retry: bool,
    },
}

#[derive(Debug, Default)]
pub(super) struct TenantState {
    /// The keys of its untried messages, and those of its retries.
    pub(super) keys: [KeyQueue; 2],
    /// When each of the two returns to the round-robin, if it has left.
    asleep_until: [Option<Millis>; 2],
    pub(super) full_until: Millis,
    pub(super) next_permit: Millis,
    /// Whether it will probably soon free any worker that it takes.
    pub(super) is_quick: bool,
    /// Whether its retries go before its untried messages, when its limits have no room for both.
    pub(super) prefers_retries: bool,
    pub(super) failures: TenantFailures,
}

impl TenantState {
    /// Returns when its limits and its failures let it have a turn.
    pub(super) fn next_turn(&self, is_retry: bool) -> Millis {
        self.full_until.max(self.next_permit).max(self.failures.next_start(is_retry))
    }
}

#[derive(Debug, Default)]
pub(super) struct Tenants {
    /// `None` if the consumer has no tenants.
    pub(super) limits: Option<TenantLimits>,
    slots: usize,
    states: HashMap<Tenant, TenantState>,
    in_flight: HashMap<Tenant, usize>,
    asleep: BTreeSet<(Millis, Tenant, bool)>,
    /// The tenants that wait for any message to end.
    crowded: BTreeSet<Tenant>,
    next_prune: Millis,
    /// The tenants that have been slowed since the driver last asked.
    pub(super) slowed: Vec<Tenant>,
}

impl Tenants {
    pub(super) fn new(limits: Option<TenantLimits>, slots: usize) -> Self {
        Self { limits, slots, ..Self::default() }
    }

    pub(super) fn state(&mut self, tenant: &Tenant) -> &mut TenantState {
        self.states.entry(tenant.clone()).or_default()
    }

    pub(super) fn keys(&mut self, tenant: &Tenant, is_retry: bool) -> &mut KeyQueue {
        &mut self.state(tenant).keys[usize::from(is_retry)]
    }

    pub(super) fn has_in_flight(&self, tenant: &Tenant) -> bool {
        self.in_flight.contains_key(tenant)
    }

    /// Returns how many more slots the tenants that may be slow can take together. They leave one, so that a tenant with
    /// nothing in flight need not wait for their calls to end.
    pub(super) fn spare_slots(&self) -> usize {
        let is_quick = |tenant: &Tenant| self.states.get(tenant).is_some_and(|state| state.is_quick);
        let slow =
            self.in_flight.iter().filter(|(tenant, _)| !is_quick(tenant)).map(|(_, messages)| messages);
        self.slots.saturating_sub(1 + slow.sum::<usize>())
    }

    /// Keeps a tenant out of the round-robin until any message ends.
    pub(super) fn crowd_out(&mut self, now: Millis, tenant: &Tenant) {
        self.state(tenant).full_until = now + FULL_DELAY;
        self.crowded.insert(tenant.clone());
    }

    /// Queues a key that a scan has found, unless the walk will come to it.
    pub(super) fn scanned(&mut self, tenant: &Tenant, is_retry: bool, key: ShareKey, after: DuePosition) {
        let keys = self.keys(tenant, is_retry);
        let is_walked = keys.position(&ShareKey::NONE).is_some_and(|walked| walked <= after);
        keys.add(if is_walked || keys.len() >= MAX_KEYS { ShareKey::NONE } else { key }, after);
    }

    /// Returns the other tenants whose next turn the event has changed.
    pub(super) fn record(&mut self, now: Millis, tenant: &Tenant, event: TenantEvent) -> BTreeSet<Tenant> {
        let state = self.state(tenant);
        let was_slowed = state.failures.is_slowed();
        match event {
            TenantEvent::Acquired => *self.in_flight.entry(tenant.clone()).or_default() += 1,
            TenantEvent::Released => return self.released(tenant),
            TenantEvent::Applied { is_quick } => {
                (state.is_quick, state.failures) = (is_quick, TenantFailures::default());
            }
            TenantEvent::Failed { id, was_retry } => {
                state.is_quick = false;
                state.failures.failed(now, id, was_retry);
            }
            TenantEvent::Settled => state.failures.settled(),
            TenantEvent::Parked { limit } => state.failures.parked(now, limit),
            TenantEvent::Due { key, is_retry } => {
                let keys = self.keys(tenant, is_retry);
                // The row is due from now on, so a walk that is under way comes to it.
                let is_walked = keys.position(&ShareKey::NONE).is_some() && key == ShareKey::NONE;
                if !is_walked {
                    keys.add(key, DuePosition::default());
                }
            }
        }
        if !was_slowed && self.state(tenant).failures.is_slowed() {
            self.slowed.push(tenant.clone());
        }
        BTreeSet::new()
    }

    fn released(&mut self, tenant: &Tenant) -> BTreeSet<Tenant> {
        if let Some(messages @ 2..) = self.in_flight.remove(tenant) {
            self.in_flight.insert(tenant.clone(), messages - 1);
        }
        let crowded = std::mem::take(&mut self.crowded);
        for tenant in crowded.iter().chain([tenant]) {
            self.state(tenant).full_until = Millis(0);
        }
        crowded
    }

    /// Returns whether a tenant's untried messages or its retries belong in the round-robin now. If they do later,
    /// [`Self::wake`] returns them then.
    pub(super) fn schedule(&mut self, now: Millis, tenant: &Tenant, is_retry: bool) -> bool {
        let (state, class) = (self.state(tenant), usize::from(is_retry));
        let at = state.keys[class].ready_at().map(|at| at.max(state.next_turn(is_retry)));
        let until = at.filter(|at| now < *at);
        if let Some(before) = std::mem::replace(&mut state.asleep_until[class], until) {
            self.asleep.remove(&(before, tenant.clone(), is_retry));
        }
        self.asleep.extend(until.map(|until| (until, tenant.clone(), is_retry)));
        at.is_some() && until.is_none()
    }

    pub(super) fn next_wakeup(&self) -> Option<Millis> {
        self.asleep.first().map(|(at, ..)| *at)
    }

    /// Returns a tenant whose wait has ended, and whether that is for its retries.
    pub(super) fn wake(&mut self, now: Millis) -> Option<(Tenant, bool)> {
        self.next_wakeup().filter(|at| *at <= now)?;
        self.asleep.pop_first().map(|(_, tenant, is_retry)| (tenant, is_retry))
    }

    /// Forgets the tenants that have no work and no recent failure.
    pub(super) fn prune(&mut self, now: Millis) {
        if self.next_prune <= now {
            self.next_prune = now + PRUNE_INTERVAL;
            self.states.retain(|tenant, state| {
                let has_keys = state.keys.iter().any(|keys| keys.ready_at().is_some());
                has_keys || self.in_flight.contains_key(tenant) || state.failures.is_recent(now)
            });
        }
    }

    /// Forgets all keys, because a scan from the first row follows.
    pub(super) fn restart(&mut self) {
        self.asleep.clear();
        for state in self.states.values_mut() {
            (state.keys, state.asleep_until) = Default::default();
        }
    }
}
