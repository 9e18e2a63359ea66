//! The race for the permits of a rate limit, as the inbox's `RateGate` runs it.

use std::time::Duration;

use handstamp_flow::{Millis, RateDecision, RateLimit};

use super::process::Process;
use super::table::{Row, micros};
use super::world::Environment;

/// A process leases one job ahead of these permits, and does so as soon as the last has had its own.
pub(super) const LIMIT: RateLimit = RateLimit { calls: 5, period: Millis(1_000) };
/// A job that would wait longer goes back to the table.
const MAX_WAIT: u64 = 1_000;

/// The limit's row in the database.
#[derive(Default)]
pub(super) struct LastPermit {
    micros: i64,
    locked_until: u64,
}

/// One job's requests for a permit.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) struct PermitRequest {
    deadline: u64,
    sent: u64,
    /// Set once the request has reached the limit's row.
    decision: Option<RateDecision>,
}

#[derive(Clone, Copy)]
pub(super) enum PermitStep {
    Until(u64, PermitRequest),
    Granted,
    Missed,
}

/// Takes the permit of a job's tenant, or returns how long to wait for it.
pub(super) fn take_tenant_permit(env: &mut Environment, row: &Row) -> Option<u64> {
    let limit = env.scenario.options.tenants?.rate_limit?;
    let permits = env.table.permits.entry(row.tenant.clone()?).or_default();
    let RateDecision { permit, wait_micros } = limit.admit(permits.taken, micros(env.now));
    permits.taken = permit.unwrap_or(permits.taken);
    permit.is_none().then(|| wait_micros.div_ceil(1_000))
}

impl Process {
    pub(super) fn request_permit(&self, env: &mut Environment) -> PermitStep {
        self.send_request(env, env.now + MAX_WAIT)
    }

    fn send_request(&self, env: &mut Environment, deadline: u64) -> PermitStep {
        let sent = self.next_request.max(env.now);
        if sent > deadline {
            return PermitStep::Missed;
        }
        // Most of the transaction's statements precede the permit, and their time varies.
        let arrives = sent + self.transaction_time + env.random.below(4);
        PermitStep::Until(arrives, PermitRequest { deadline, sent, decision: None })
    }

    pub(super) fn continue_request(&mut self, env: &mut Environment, request: PermitRequest) -> PermitStep {
        let Some(decision) = request.decision else {
            let last = &mut env.last_permit;
            if env.now < last.locked_until {
                return PermitStep::Until(last.locked_until, request);
            }
            let decision = LIMIT.admit(last.micros, micros(env.now));
            // A rollback follows a refusal, and two writes and a commit follow a permit.
            let rest = self.transaction_time.div_ceil(if decision.permit.is_some() { 2 } else { 6 });
            *last =
                LastPermit { micros: decision.permit.unwrap_or(last.micros), locked_until: env.now + rest };
            return PermitStep::Until(env.now + rest, PermitRequest { decision: Some(decision), ..request });
        };
        let wait = decision.next_request_in(Duration::from_millis(env.now - request.sent), env.random.next());
        self.next_request = env.now + Millis::from(wait).0;
        if decision.permit.is_some() { PermitStep::Granted } else { self.send_request(env, request.deadline) }
    }
}
