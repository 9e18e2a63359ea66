//! Checks that outbox events reach their brokers.

use std::time::{SystemTime, UNIX_EPOCH};

use super::Finding;
use handstamp_inbox::failure::Failure;
use handstamp_inbox::store::outbox_admin::{Backlog, OutboxCounts};
use handstamp_ops::health::relay_advice;

const CHECK: &str = "outbox";
/// An event that has waited this long suggests that no relay is working.
const MAX_AGE_MINUTES: u64 = 5;

/// Returns a finding for each consumer and destination that has unpublished events.
pub(crate) fn evaluate(counts: Result<Vec<Backlog>, Failure>, now: SystemTime) -> Vec<Finding> {
    match counts {
        Ok(counts) if counts.is_empty() => vec![Finding::ok(CHECK, "outbox", "no pending events")],
        Ok(counts) => counts.iter().map(|one| backlog(one, now)).collect(),
        Err(failure) => vec![Finding::warning(
            CHECK,
            "the outbox could not be checked",
            failure.to_string(),
            "Check the role's privileges and run `handstamp doctor` again",
        )],
    }
}

fn backlog(Backlog { consumer, destination, counts }: &Backlog, now: SystemTime) -> Finding {
    let OutboxCounts { pending, refused, blocked, oldest } = *counts;
    let subject = format!(
        "outbox of `{consumer}` via {destination}: {pending} pending, {refused} refused, {blocked} blocked"
    );
    if refused + blocked > 0 {
        return Finding::warning(
            CHECK,
            subject,
            "each event that the broker refuses blocks later events with the same topic and key",
            "Find the cause with `handstamp outbox list --refused`, then fix the topic or use `handstamp outbox drop`",
        );
    }
    let now = now.duration_since(UNIX_EPOCH).unwrap_or_default().as_secs();
    let minutes = oldest.map_or(0, |oldest| now.saturating_sub_signed(oldest) / 60);
    if minutes < MAX_AGE_MINUTES {
        return Finding::ok(CHECK, subject, format!("no event is older than {MAX_AGE_MINUTES} minutes"));
    }
    Finding::warning(
        CHECK,
        subject,
        format!("the oldest event has waited {minutes} minutes"),
        relay_advice(destination),
    )
}
