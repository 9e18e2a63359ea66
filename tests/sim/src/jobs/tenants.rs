//! One tenant has a backlog that is slow, failing or limited, and small tenants submit a job now and then.

use handstamp_flow::waiting::{ShareKey, Tenant, TenantLimits};
use handstamp_flow::{Millis, RateLimit};

use super::scenario::{Fault, Keys, Scenario};
use super::table::Row;
use crate::check::{Checked, ensure};
use crate::random::Random;
use crate::report::Invariant;

const LARGE: &[u8] = b"large";
/// How long the small tenants keep submitting.
pub(super) const DURATION: u64 = 12_000;
const MAX_WAIT: u64 = 2_000;
const RUNNING: u32 = 3;
const RATE: RateLimit = RateLimit { calls: 5, period: Millis(1_000) };
const CALL_TIME: u64 = 200;
const SLOW_CALL_TIME: u64 = 8_000;

/// What is wrong with the large tenant's jobs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Trouble {
    Slow,
    Failing,
    Rejected,
    RunningLimit,
    RateLimit,
}

impl Trouble {
    pub(crate) const ALL: [Self; 5] =
        [Self::Slow, Self::Failing, Self::Rejected, Self::RunningLimit, Self::RateLimit];

    pub(super) fn configure(self, scenario: &mut Scenario, random: &mut Random) {
        let limits = TenantLimits {
            running: (self == Self::RunningLimit).then_some(RUNNING),
            rate_limit: (self == Self::RateLimit).then_some(RATE),
        };
        (scenario.trouble, scenario.fault, scenario.call_time) = (Some(self), Fault::None, CALL_TIME);
        (scenario.processes, scenario.distance, scenario.give_back_time) = (2, random.pick(&[0, 2]), 10);
        let options = &mut scenario.options;
        (options.workers, options.tenants, options.has_rate_limit) =
            (random.pick(&[4, 20]), Some(limits), false);
        options.is_external |= self == Self::RateLimit;
        // After a kill, a call in doubt would be parked.
        scenario.on_unknown = handstamp_flow::OnUnknown::Retry;
    }

    pub(super) fn fault(self, row: &Row) -> Fault {
        match self {
            Self::Failing if is_large(row) => Fault::Outage,
            Self::Rejected if is_large(row) => Fault::Rejections,
            _ => Fault::None,
        }
    }

    /// A provider begins to hang after some quick calls.
    pub(super) fn call_time(self, row: &Row, is_external: bool) -> u64 {
        if self == Self::Slow && is_large(row) && (row.id > 30 || !is_external) {
            SLOW_CALL_TIME
        } else {
            CALL_TIME
        }
    }
}

pub(super) fn is_large(row: &Row) -> bool {
    row.as_leased().tenant == Some(LARGE)
}

/// Returns when each job is submitted, its key and its tenant. The backlog has a few long keys, or many short ones.
pub(super) fn jobs(
    scenario: &Scenario,
    backlog: u32,
    random: &mut Random,
) -> Vec<(u64, ShareKey, Option<Tenant>)> {
    let key = |number: u32| match scenario.keys {
        Keys::Ordered => ShareKey::Ordered(number.to_be_bytes().into()),
        Keys::None | Keys::Unordered => ShareKey::NONE,
    };
    let (large, per_key) = (Tenant::new(LARGE), random.pick(&[1, 2, backlog / 10]));
    let mut jobs: Vec<_> = (0..backlog).map(|job| (0, key(job / per_key), Some(large.clone()))).collect();
    let mut now = 0;
    while now < DURATION {
        now += random.pick(&[300, 1_000, 3_000]);
        let tenant = random.chance(900).then(|| Tenant::new(&[random.pick(&[1, 2, 3])]));
        jobs.push((now, key(u32::try_from(jobs.len()).expect("few jobs")), tenant));
    }
    jobs
}

/// The large tenant's calls in all processes.
#[derive(Default)]
pub(super) struct TenantCalls {
    starts: Vec<u64>,
    given_back: u64,
}

impl TenantCalls {
    /// `running` counts the large tenant's calls, including this one.
    pub(super) fn started(&mut self, now: u64, trouble: Trouble, row: &Row, running: usize) -> Checked {
        if !is_large(row) {
            let waited = now - row.waits_since;
            return ensure(waited <= MAX_WAIT, Invariant::BoundedWait, || {
                format!("{row:?} had waited {waited} ms")
            });
        }
        self.starts.push(now);
        let in_period = self.starts.iter().rev().take_while(|start| now - **start < RATE.period.0).count();
        let is_within = match trouble {
            Trouble::RunningLimit => running <= RUNNING as usize,
            Trouble::RateLimit => in_period <= RATE.calls as usize,
            _ => true,
        };
        ensure(is_within, Invariant::WithinLimits, || {
            format!("at {now}, {running} run and {in_period} have just started")
        })
    }

    pub(super) fn given_back(&mut self, row: &Row) {
        self.given_back += u64::from(is_large(row));
    }

    /// Checks that an undisturbed run has reached its limit to within a tenth without rewriting a row, or has slowed a failing
    /// tenant.
    pub(super) fn ended(&self, trouble: Trouble) -> Checked {
        let calls = self.starts.iter().filter(|start| **start < DURATION).count() as u64;
        let is_right = match trouble {
            Trouble::RunningLimit => {
                10 * calls * CALL_TIME >= 9 * DURATION * u64::from(RUNNING) && self.given_back == 0
            }
            Trouble::RateLimit => {
                10 * calls * RATE.period.0 >= 9 * DURATION * u64::from(RATE.calls) && self.given_back == 0
            }
            // Each process starts with full slots, and then tries a job every 20 ms, and later every 40 ms.
            Trouble::Failing => calls <= 2 * (40 + DURATION / 20),
            Trouble::Rejected => calls <= 2 * 40,
            Trouble::Slow => true,
        };
        ensure(is_right, Invariant::WithinLimits, || {
            format!("{trouble:?}: {calls} calls, and {} given back", self.given_back)
        })
    }
}
