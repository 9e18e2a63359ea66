//! What users rely on. These checks see only calls and dead letters, and nothing of the dispatcher's state.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Debug;

use handstamp_flow::waiting::ShareKey;

use super::permits::LIMIT;
use super::scenario::{Fault, Keys, PARK_LIMIT, Scenario, TENANTS};
use super::table::{Row, Table};
use super::tenants::{TenantCalls, is_large};
use crate::check::{Checked, ensure};
use crate::report::Invariant;

/// The longest gap between probes, after which a worker has seen that a fault is over.
const RECOVERY: u64 = 5_000;
/// A second in a busy worker, a second until another tries the key again, and their polls.
const HANDOVER: u64 = 3_000;
/// How many times longer a pass over the tenants takes while untried jobs and retries alternate.
const SHARING: u64 = 2;
/// How many permits may go to other jobs after one has asked. Each race is a coin toss, so this leaves room for bad luck.
const MAX_LOST_PERMITS: u64 = 25;

/// The calls of all processes.
#[derive(Default)]
pub(super) struct Calls {
    running: BTreeSet<i64>,
    /// When a call of each [`share`] last started or ended.
    served: BTreeMap<(ShareKey, bool), u64>,
    /// When a call last started, by whether it was a retry.
    started: BTreeMap<bool, u64>,
    /// How many calls have started since each job first asked for a permit.
    lost_permits: BTreeMap<i64, u64>,
    pub(super) tenant: TenantCalls,
}

impl Calls {
    /// Records a request for a permit.
    pub(super) fn asked(&mut self, row: &Row) {
        self.lost_permits.entry(row.id).or_default();
    }

    /// Checks that a job is first of its order key, and that its key has not waited longer than a handover, one call of
    /// each tenant, and the two that a slot may have ahead of it.
    pub(super) fn started(&mut self, now: u64, scenario: &Scenario, table: &Table, row: &Row) -> Checked {
        ensure(table.is_first(row) && self.running.insert(row.id), Invariant::Order, || {
            format!("{row:?} started at {now}")
        })?;
        if let Some(trouble) = scenario.trouble {
            let running = self.running.iter().filter(|id| is_large(&table.rows[id])).count();
            return self.tenant.started(now, trouble, row, running);
        }
        let lost = self.lost_permits.remove(&row.id).unwrap_or(0);
        ensure(lost <= MAX_LOST_PERMITS, Invariant::BoundedWait, || {
            format!("{row:?} had lost {lost} permits at {now}")
        })?;
        self.lost_permits.values_mut().for_each(|lost| *lost += 1);
        let recovered = if scenario.fault == Fault::None { 0 } else { scenario.fault_time.end + RECOVERY };
        let served = self.served.insert(share(row), now).unwrap_or(0);
        let since = row.waits_since.max(served).max(recovered);
        let waited = now.saturating_sub(since);
        self.started.insert(row.is_retry(), now);
        let is_shared = self.started.get(&!row.is_retry()).is_some_and(|at| *at >= since);
        let pass = u64::from(TENANTS + scenario.partitions) * if is_shared { SHARING } else { 1 };
        let slots = if scenario.group(row).is_some() { 1 } else { scenario.slots() };
        let calls = 2 + pass.div_ceil(slots as u64);
        let allowed = if scenario.is_paced {
            (2 + pass + MAX_LOST_PERMITS) * LIMIT.gap_micros() / 1_000
        } else {
            calls * scenario.call_time
        };
        ensure(waited <= HANDOVER + allowed, Invariant::BoundedWait, || {
            format!("{row:?} had waited {waited} ms at {now}")
        })
    }

    /// Records the end of a call, or of a job's turn without one.
    pub(super) fn ended(&mut self, now: u64, row: &Row) {
        self.running.remove(&row.id);
        self.lost_permits.remove(&row.id);
        self.served.insert(share(row), now);
    }
}

/// Identifies the jobs that may wait for each other. Without an order, a key's retries and untried jobs may not.
fn share(row: &Row) -> (ShareKey, bool) {
    (row.key.clone(), row.is_retry() && matches!(row.key, ShareKey::Unordered(_)))
}

/// The harm that one process does during a fault.
#[derive(Default)]
pub(super) struct Harm {
    unrecorded: usize,
    rejected: usize,
    /// When its breaker opened, and how many jobs it could have leased by then.
    opened: Option<(u64, u64)>,
    trials: u64,
    probes: u64,
    /// When it got the stop signal.
    stopped: Option<u64>,
}

impl Harm {
    pub(super) fn stop_signalled(&mut self, now: u64) {
        self.stopped.get_or_insert(now);
    }

    /// Checks that the process has had no stop signal. `work` is a batch that calls the handler, or an external call.
    pub(super) fn may_start(&self, now: u64, work: &impl Debug) -> Checked {
        ensure(self.stopped.is_none(), Invariant::NoCallAfterStop, || {
            format!("{work:?} started at {now}, after the stop signal at {:?}", self.stopped)
        })
    }

    /// The call that exceeds the park limit stops all but those that are running.
    pub(super) fn unrecorded(&mut self, scenario: &Scenario, row: &Row) -> Checked {
        // A repeat has the idempotency key of the first call.
        self.unrecorded += usize::from(row.open_calls == 0);
        let jobs = self.unrecorded;
        ensure(jobs <= PARK_LIMIT as usize + scenario.slots(), Invariant::UnrecordedBounded, || {
            format!("the calls of {jobs} jobs were not recorded")
        })
    }

    /// A bad deploy can begin late in the park limit's window. One key's dead letters do not pause the others.
    pub(super) fn rejected(&mut self, scenario: &Scenario) -> Checked {
        // Only live messages count towards the park limit of such a consumer.
        if scenario.options.workers == 0 {
            return Ok(());
        }
        self.rejected += usize::from(scenario.keys == Keys::None);
        ensure(self.rejected <= 2 * (PARK_LIMIT as usize + scenario.slots()), Invariant::Bounded, || {
            format!("{} jobs were parked", self.rejected)
        })
    }

    pub(super) fn breaker_opened(&mut self, now: u64, leased: usize) {
        self.opened.get_or_insert((now, leased as u64));
    }

    /// Behind an open breaker, untried jobs start 20 ms apart, and retries at gaps that double from 100 ms to 5 s.
    pub(super) fn failed(&mut self, now: u64, is_retry: bool) -> Checked {
        let Some((since, leased)) = self.opened else { return Ok(()) };
        let (calls, allowed) = if is_retry {
            (&mut self.probes, 7 + (now - since) / RECOVERY)
        } else {
            (&mut self.trials, 2 + (now - since) / 20)
        };
        *calls += 1;
        ensure(*calls <= leased + allowed, Invariant::Bounded, || {
            format!("{calls} calls in {} ms of an outage; retries: {is_retry}", now - since)
        })
    }
}
