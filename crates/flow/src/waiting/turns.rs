//! Decides how many messages each tenant gets in one lease, and from which of its keys.

use std::collections::BTreeMap;

use super::tenants::{FULL_DELAY, Tenant, TenantLimits, Tenants};
use super::{DuePosition, KeyShare, ShareKey};
use crate::Millis;
use crate::handler::rate_limit::TenantPermits;

/// How long a tenant waits after another worker was leasing for it.
const CONTENDED_DELAY: Millis = Millis(20);

/// What all processes have used of a tenant's limits. No other can use more until this lease ends.
#[derive(Clone, Copy, Debug, Default)]
pub struct TenantLoad {
    /// How many of its rows are leased.
    pub running: usize,
    pub permits: TenantPermits,
}

/// What one tenant may still lease, as untried messages or as retries.
#[derive(Debug)]
struct Allowance {
    left: usize,
    /// Whether it needs spare slots, except for the `guaranteed` messages.
    may_be_slow: bool,
    guaranteed: usize,
    load: Option<TenantLoad>,
    leased: usize,
}

/// The tenants' turns in one lease.
#[derive(Debug, Default)]
pub(super) struct Turns {
    /// Each tenant's share of the round-robin, by whether it is for retries. Its limit falls as rows are chosen.
    shares: Vec<(Tenant, KeyShare)>,
    allowances: BTreeMap<Tenant, Allowance>,
    spare_slots: usize,
}

impl Turns {
    /// Takes the tenants' shares out of `shares`.
    pub(super) fn new(now: Millis, tenants: &mut Tenants, shares: &mut Vec<KeyShare>) -> Self {
        let mut turns = Self { spare_slots: tenants.spare_slots(), ..Self::default() };
        for mut share in shares.extract_if(.., |share| matches!(share.key, ShareKey::Tenant(_))) {
            let ShareKey::Tenant(tenant) = share.key.clone() else { continue };
            let has_in_flight = tenants.has_in_flight(&tenant);
            let state = tenants.state(&tenant);
            let allowance = Allowance {
                left: state.failures.room(has_in_flight),
                may_be_slow: !state.is_quick,
                guaranteed: (!has_in_flight).into(),
                load: None,
                leased: 0,
            };
            if now < state.next_turn(share.is_retry) {
                share.limit = 0;
            } else if allowance.room(turns.spare_slots) == 0 {
                share.limit = 0;
                tenants.crowd_out(now, &tenant);
            } else {
                turns.allowances.insert(tenant.clone(), allowance);
            }
            turns.shares.push((tenant, share));
        }
        turns
            .shares
            .sort_by_cached_key(|(tenant, share)| share.is_retry != tenants.state(tenant).prefers_retries);
        turns
    }

    /// Returns the tenants whose load the store must read.
    pub(super) fn limited(&self, tenants: &Tenants) -> Vec<Tenant> {
        let has_limits = tenants.limits != Some(TenantLimits::NONE);
        self.allowances.keys().filter(|_| has_limits).cloned().collect()
    }

    /// Takes the loads of the [limited](Self::limited) tenants.
    pub(super) fn admit(&mut self, now: Millis, tenants: &mut Tenants, loads: Vec<Option<TenantLoad>>) {
        let limits = tenants.limits.unwrap_or_default();
        for ((tenant, allowance), load) in self.allowances.iter_mut().zip(loads) {
            allowance.load = load;
            allowance.left = allowance.left.min(load.map_or(0, |load| load.room(limits)));
            if load.is_none() {
                tenants.state(tenant).full_until = now + CONTENDED_DELAY;
            }
        }
    }

    /// Returns the shares of the tenants' own keys.
    pub(super) fn key_shares(&self, now: Millis, tenants: &mut Tenants) -> Vec<KeyShare> {
        let mut all = Vec::new();
        for (index, (tenant, share)) in self.shares.iter().enumerate() {
            let (limit, is_retry) = (self.room(index), share.is_retry);
            if limit == 0 {
                continue;
            }
            let state = tenants.state(tenant);
            let shares = if share.is_reversed || (!is_retry && state.failures.tries_newest()) {
                let after = DuePosition::default();
                vec![KeyShare { key: ShareKey::NONE, after, is_reversed: true, ..share.clone() }]
            } else {
                let keys = &mut state.keys[usize::from(is_retry)];
                keys.wake(now);
                // The key of each finished message is queued again, and most have no more.
                keys.take(2 * limit, is_retry)
            };
            all.extend(shares.into_iter().map(|share| KeyShare {
                limit: if share.key == ShareKey::NONE { limit } else { 1 },
                tenant: Some(tenant.clone()),
                ..share
            }));
        }
        all
    }

    /// Returns the turn that one of the [key shares](Self::key_shares) belongs to.
    pub(super) fn of(&self, share: &KeyShare) -> Option<usize> {
        let tenant = share.tenant.as_ref()?;
        self.shares.iter().position(|(other, turn)| turn.is_retry == share.is_retry && other == tenant)
    }

    /// Returns how many more rows a turn may choose.
    pub(super) fn room(&self, turn: usize) -> usize {
        let (tenant, share) = &self.shares[turn];
        self.allowances.get(tenant).map_or(0, |allowance| allowance.room(self.spare_slots).min(share.limit))
    }

    pub(super) fn chose(&mut self, turn: usize, rows: usize) {
        let (tenant, share) = &mut self.shares[turn];
        share.limit -= rows;
        if let Some(allowance) = self.allowances.get_mut(tenant) {
            allowance.left -= rows;
            allowance.guaranteed = allowance.guaranteed.saturating_sub(rows);
            self.spare_slots = self.spare_slots.saturating_sub(if allowance.may_be_slow { rows } else { 0 });
        }
    }

    pub(super) fn leased(&mut self, now: Millis, tenants: &mut Tenants, tenant: &Tenant, is_retry: bool) {
        let state = tenants.state(tenant);
        state.failures.started(now, is_retry);
        state.prefers_retries = !is_retry;
        self.allowances.get_mut(tenant).into_iter().for_each(|allowance| allowance.leased += 1);
    }

    /// Puts off the tenants that have reached a limit. Returns the last reserved permit of each that has leased under a rate.
    pub(super) fn reserve(&self, now: Millis, tenants: &mut Tenants) -> Vec<(Tenant, i64)> {
        let (limits, mut reserved) = (tenants.limits.unwrap_or_default(), Vec::new());
        for (tenant, &Allowance { load, leased, .. }) in &self.allowances {
            let Some(TenantLoad { running, permits }) = load else { continue };
            let state = tenants.state(tenant);
            if limits.running.is_some_and(|limit| running + leased >= limit as usize) {
                state.full_until = now + FULL_DELAY;
            }
            if let Some(limit) = limits.rate_limit {
                let permits = permits.reserve(limit, leased);
                state.next_permit = now + permits.wait(limit);
                reserved.extend((leased > 0).then(|| (tenant.clone(), permits.reserved)));
            }
        }
        reserved
    }

    /// Returns each turn's tenant, and whether it was for retries.
    pub(super) fn into_tenants(self) -> impl Iterator<Item = (Tenant, bool)> {
        self.shares.into_iter().map(|(tenant, share)| (tenant, share.is_retry))
    }
}

impl Allowance {
    fn room(&self, spare_slots: usize) -> usize {
        if self.may_be_slow { self.left.min(spare_slots.max(self.guaranteed)) } else { self.left }
    }
}

impl TenantLoad {
    fn room(self, limits: TenantLimits) -> usize {
        let slots = limits.running.map_or(usize::MAX, |limit| (limit as usize).saturating_sub(self.running));
        slots.min(limits.rate_limit.map_or(usize::MAX, |limit| self.permits.available(limit)))
    }
}

/// Ends each chain of a leased row and its successors before the first row that has yet to join its tenant's turns.
///
/// Returns those rows with their tenants, for the driver to give back. A successor has no lease, and so is left out.
pub fn take_unassigned<R, T>(chains: &mut Vec<Vec<R>>, tenant_of: impl Fn(&R) -> Option<T>) -> Vec<(R, T)> {
    let mut unassigned = Vec::new();
    chains.retain_mut(|chain| {
        match chain.iter().enumerate().find_map(|(index, row)| Some((index, tenant_of(row)?))) {
            Some((0, tenant)) => unassigned.extend(chain.drain(..).next().map(|row| (row, tenant))),
            Some((index, _)) => chain.truncate(index),
            None => {}
        }
        !chain.is_empty()
    });
    unassigned
}

#[cfg(test)]
mod tests {
    use super::take_unassigned;

    #[test]
    fn no_row_runs_outside_its_tenants_turn() {
        let mut chains = vec![vec![1, 3], vec![2, 5], vec![7, 4, 9]];
        assert_eq!(take_unassigned(&mut chains, |row| (row % 2 == 0).then_some("a")), [(2, "a")]);
        assert_eq!(chains, [vec![1, 3], vec![7]]);
    }
}
