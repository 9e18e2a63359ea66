//! Reports what no worker can: failing webhooks and `apply` calls, and waits that nothing will end.

use std::collections::BTreeSet;

use super::Finding;
use crate::amounts::count;
use crate::stats::StatsReport;
use handstamp_core::duration;
use handstamp_flow::health::{is_long_gap, is_overdue};
use handstamp_inbox::status::heartbeats::Heartbeat;

pub(super) const DUE_WORK: &str = "due_work";

/// `heartbeats` are those of the consumer's workers.
pub(crate) fn evaluate(stats: &StatsReport, heartbeats: &[Heartbeat]) -> Vec<Finding> {
    [direct_calls(stats, heartbeats), unattended(stats, heartbeats), gap(stats)]
        .into_iter()
        .flatten()
        .collect()
}

fn direct_calls(stats: &StatsReport, heartbeats: &[Heartbeat]) -> Option<Finding> {
    // A worker in the same process reports them too.
    let is_new = |problem: &&String| {
        !heartbeats.iter().any(|heartbeat| heartbeat.is_live() && heartbeat.status.problems.contains(problem))
    };
    let problems: BTreeSet<_> = stats.direct_problems.iter().filter(is_new).map(String::as_str).collect();
    (!problems.is_empty()).then(|| {
        Finding::danger(
            "direct_calls",
            format!("consumer `{}` is degraded", stats.consumer),
            Vec::from_iter(problems).join("; "),
            "Fix the cause, then check that the senders retry",
        )
    })
}

fn unattended(stats: &StatsReport, heartbeats: &[Heartbeat]) -> Option<Finding> {
    let StatsReport { consumer, counts, waiting, .. } = stats;
    // A worker of a release without heartbeats shows through its leases.
    let has_worker = heartbeats.iter().any(Heartbeat::is_live) || waiting.backlog.is_leased;
    let due_for = waiting.due_for.filter(|seconds| is_overdue(*seconds) && !has_worker)?;
    Some(Finding::danger(
        DUE_WORK,
        format!("consumer `{consumer}` has {} that no worker runs", count(counts.waiting, "waiting message")),
        format!("one has been due for {}", duration::approximate(due_for)),
        "Start a worker with this handler; add it with `consume_enqueued` if it reads no broker",
    ))
}

fn gap(StatsReport { consumer, waiting, .. }: &StatsReport) -> Option<Finding> {
    let age = waiting.gap_age.filter(|seconds| is_long_gap(*seconds))?;
    Some(Finding::warning(
        "sequence_gap",
        format!("consumer `{consumer}` has waited {} for a missing version", duration::approximate(age)),
        "the later versions of that entity are not applied",
        format!(
            "Find it with `handstamp dlq list {consumer} --reason early`, then republish or replay it, or skip it with \
             `handstamp set-version`"
        ),
    ))
}
