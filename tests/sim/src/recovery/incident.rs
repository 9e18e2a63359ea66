//! Incidents on default options, from which a service must recover without an operator, and the bounds that the manual gives.

use std::ops::Range;

use handstamp_flow::{FailurePolicy, Order};

use super::scenario::{Flaw, Message, Scenario};
use crate::check::{Checked, ensure};
use crate::random::Random;
use crate::report::Invariant;

const MINUTE: u64 = 60_000;
const HOUR: u64 = 60 * MINUTE;
/// When bad messages are repaired, or the fixed build begins to replace the bad one.
const FIX: u64 = 10 * MINUTE;
/// How long a backlog takes once it may run.
const CATCH_UP: u64 = 30_000;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Incident {
    /// This many adjacent messages fail, each with its own key.
    BadRun(u32),
    /// One message in five fails.
    BadProduct,
    /// Hundreds of messages with one key are rejected.
    StolenCard,
    /// The same with a key for each.
    Declines,
    /// A build cannot read any message. It is restarted, and then replaced.
    BadDeploy,
    /// Every call fails for this long.
    Outage(u64),
    /// The same, but only an operator can find out whether a call acted.
    Unanswered(u64),
}

const INCIDENTS: [Incident; 10] = [
    Incident::BadRun(12),
    Incident::BadRun(100),
    Incident::BadProduct,
    Incident::StolenCard,
    Incident::Declines,
    Incident::BadDeploy,
    Incident::Outage(10 * MINUTE),
    Incident::Outage(9 * HOUR),
    Incident::Unanswered(15_000),
    Incident::Unanswered(3 * HOUR),
];

/// Returns messages with these keys, which are all sent at the start.
fn messages(keys: impl Iterator<Item = u32>, flaw: Flaw, deadline: u64) -> Vec<Message> {
    let repaired = if flaw == Flaw::Fails { FIX } else { 0 };
    keys.map(|key| Message { sent: 0, key, repaired, flaw, deadline }).collect()
}

impl Incident {
    pub(super) fn scenario(number: u64, random: &mut Random) -> Scenario {
        let incident = INCIDENTS[usize::try_from(number % INCIDENTS.len() as u64).unwrap_or(0)];
        let is_deploy = incident == Self::BadDeploy;
        let workers = if is_deploy { 2 } else { 1 };
        Scenario {
            incident: Some(incident),
            order: if incident.outage().is_empty() {
                random.pick(&[Order::Partition, Order::Partition, Order::Key])
            } else {
                Order::Partition
            },
            workers,
            partitions: if is_deploy { 2 } else { random.pick(&[1, 1, 3]) },
            slots: 8,
            batch_size: 1,
            attempts: FailurePolicy::DEFAULT.attempts,
            circuit_breaker: true,
            retry_after: None,
            call_time: 2,
            failure_time: 2,
            kills: if is_deploy { vec![FIX + MINUTE, FIX, FIX / 2] } else { Vec::new() },
            deploys_from: if is_deploy { FIX } else { u64::MAX },
            outages: [incident.outage(), 0..0],
            messages: incident.messages(),
        }
    }

    fn outage(self) -> Range<u64> {
        if let Self::Outage(length) | Self::Unanswered(length) = self { 0..length } else { 0..0 }
    }

    fn messages(self) -> Vec<Message> {
        let (healed, others) = (FIX + 5 * MINUTE, 1_000..1_020);
        match self {
            Self::BadRun(bad) => [
                messages(0..bad, Flaw::Fails, healed),
                messages(others, Flaw::None, if bad <= 12 { MINUTE } else { 5 * MINUTE }),
                messages(0..bad, Flaw::None, healed),
            ]
            .concat(),
            Self::BadProduct => (0..40)
                .flat_map(|run| {
                    let good = messages(100 + 4 * run..104 + 4 * run, Flaw::None, 5 * MINUTE);
                    [messages(run..=run, Flaw::Fails, healed), good].concat()
                })
                .collect(),
            Self::StolenCard => {
                let declines = messages(std::iter::repeat_n(0, 600), Flaw::Rejected, CATCH_UP);
                [declines, messages(0..20, Flaw::None, CATCH_UP)].concat()
            }
            Self::Declines => {
                [messages(0..500, Flaw::Rejected, 2 * MINUTE), messages(0..20, Flaw::None, 2 * MINUTE)]
                    .concat()
            }
            // All go to one worker, and some share a key.
            Self::BadDeploy => messages(
                (0..620).map(|number| number / 20 * 40 + number % 19 * 2),
                Flaw::Unreadable,
                FIX + 3 * MINUTE,
            ),
            Self::Outage(length) | Self::Unanswered(length) => {
                let deadline = length + length.clamp(2 * MINUTE, HOUR) + CATCH_UP;
                // Nothing is left at the worker in the long outage, so only a scheduled retry can notice its end.
                let (count, keys) = if self == Self::Outage(9 * HOUR) { (20, 10) } else { (200, 160) };
                messages((0..count).map(|number| number % keys), Flaw::None, deadline)
            }
        }
    }

    /// Checks what the failing calls and the dead letters have cost so far.
    pub(super) fn check(self, now: u64, harm: Harm) -> Checked {
        let minutes = now / MINUTE;
        let is_bounded = match self {
            Self::Outage(_) => harm.calls <= 50 + now * 3 / 2_000 && harm.parked <= 110 + minutes / 2,
            Self::Unanswered(_) => harm.calls <= 15 + u64::from((minutes + 1).ilog2()) + minutes / 30,
            // A restart gets one try.
            Self::BadDeploy => harm.parked <= 510 + minutes && harm.futile == 0,
            _ => true,
        };
        ensure(is_bounded, Invariant::Bounded, || format!("{self:?} has cost {harm:?} at {now}"))
    }
}

/// What an incident has cost.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Harm {
    /// Failed calls.
    pub(super) calls: u64,
    /// Live messages that were parked for a failure.
    pub(super) parked: u64,
    /// Dead letters that were given to a build that had failed on them.
    pub(super) futile: u64,
}
