//! Checks that outbox events reach their brokers.

use super::{Evidence, Finding};
use handstamp_inbox::failure::Failure;
use handstamp_inbox::outbox::admin::{Backlog, OutboxCounts};
use handstamp_ops::health::relay_advice;

const CHECK: &str = "outbox";
/// An event that has waited this long suggests that no relay is working.
const MAX_AGE_MINUTES: i64 = 5;

/// Returns a finding for each consumer and destination that has unpublished events.
pub(super) fn evaluate(counts: Result<&[Backlog], &Failure>, now: i64) -> Vec<Finding> {
    match counts {
        Ok([]) => vec![Finding::ok(CHECK, "outbox", "no pending events")],
        Ok(counts) => counts.iter().map(|one| backlog(one, now)).collect(),
        Err(failure) => vec![Finding::unchecked(CHECK, "outbox", failure)],
    }
}

fn backlog(Backlog { consumer, destination, counts }: &Backlog, now: i64) -> Finding {
    let OutboxCounts { pending, refused, blocked, oldest } = *counts;
    let subject = format!(
        "outbox of `{consumer}` via {destination}: {pending} pending, {refused} refused, {blocked} blocked"
    );
    if refused + blocked > 0 {
        let finding = Finding::warning(
            CHECK,
            subject,
            "each event that the broker refuses blocks later events with the same topic and message key",
            "Find the cause with `handstamp outbox list --refused`, then fix the topic or use `handstamp outbox drop`. \
             The relay retries automatically",
        );
        let evidence = (refused > 0).then(|| Evidence::RefusedEvents { consumer: consumer.clone() });
        return Finding { evidence, ..finding };
    }
    let minutes = oldest.map_or(0, |oldest| (now - oldest) / 60);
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
