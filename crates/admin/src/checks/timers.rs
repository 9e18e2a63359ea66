//! Checks that timers fire on time.

use super::Finding;
use handstamp_core::duration;
use handstamp_inbox::failure::Failure;
use handstamp_inbox::timers::DueTimers;
use handstamp_inbox::timers::admin::OVERDUE_MS;

const CHECK: &str = "timers";

pub(super) fn evaluate(due: Result<&DueTimers, &Failure>) -> Finding {
    match due.map(|&DueTimers { now, oldest }| now - oldest.unwrap_or(now)) {
        Ok(delay_ms) if delay_ms < OVERDUE_MS => Finding::ok(CHECK, "timers", "none is overdue"),
        Ok(delay_ms) => Finding::warning(
            CHECK,
            format!("a timer is overdue by {}", duration::approximate(delay_ms / 1000)),
            "scheduled jobs and events are late",
            "Find it with `handstamp timers list --overdue`. Check that a worker of this release is running, and read its log",
        ),
        Err(failure) => Finding::unchecked(CHECK, "timers", failure),
    }
}

pub(super) fn schedules(overdue: Result<&[(String, i64)], &Failure>) -> Vec<Finding> {
    let finding = |(consumer, delay_ms): &(String, i64)| {
        Finding::warning(
            CHECK,
            format!("a schedule of `{consumer}` is overdue by {}", duration::approximate(delay_ms / 1000)),
            "its job does not run",
            format!(
                "If `handstamp dlq list {consumer}` shows a run that keeps failing, fix or drop it. Otherwise start a worker \
                 that has its handler, and read its log. If the handler is gone, run `handstamp timers cancel --consumer \
                 {consumer}`"
            ),
        )
    };
    match overdue {
        Ok(overdue) => overdue.iter().map(finding).collect(),
        Err(failure) => vec![Finding::unchecked(CHECK, "schedules", failure)],
    }
}
