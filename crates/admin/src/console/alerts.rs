//! Renders findings as the alerts of the overview.

use maud::{Html, html};

use super::format::{count, prose, url};
use super::submission::id_field;
use crate::checks::{Evidence, Finding, Severity};
use crate::printable::one_line;
use crate::queues::TEXT_WIDTH;
use crate::utc::RelativeTime;

/// Returns a list item for each problem, errors first. The halted partitions of one consumer share an item.
pub(super) fn render(mut findings: Vec<Finding>) -> Vec<Html> {
    // An option without effect is no incident, and would count as one until the next deploy.
    findings.retain(|finding| finding.severity != Severity::Ok && finding.check != "options");
    findings.sort_by_key(|finding| std::cmp::Reverse(finding.severity));
    findings
        .chunk_by(|a, b| matches!(a.evidence, Some(Evidence::Halt { .. })) && a.evidence == b.evidence)
        .filter_map(<[_]>::split_first)
        .map(|(finding, halts)| alert(finding, halts))
        .collect()
}

fn alert(finding: &Finding, more_halts: &[Finding]) -> Html {
    let title =
        |finding: &Finding| html! { strong { (one_line(&finding.subject.replace('`', ""), TEXT_WIDTH)) } };
    html! {
        li {
            @if finding.severity == Severity::Danger { span.badge.error { "Error" } } @else { span.badge.warning { "Warning" } }
            (title(finding))
            div {
                div { "Impact: " (prose(&finding.meaning)) "." }
                @if let Some(remedy) = &finding.remedy { div { "Fix: " (prose(remedy)) "." } }
                @match &finding.evidence {
                    Some(Evidence::DeadLetters { consumer, blocks_messages }) => {
                        a href=(url("/letters", &[("consumer", consumer)])) { "Review the errors" }
                        @if *blocks_messages { " · " a href=(url("/held", &[("consumer", consumer)])) { "Release the held keys" } }
                    }
                    Some(Evidence::Pause { consumer }) => {
                        form method="post" action="/consumers/resume" { (id_field()) button name="consumer" value=(consumer) { "Resume" } }
                    }
                    Some(Evidence::RefusedEvents { consumer }) => {
                        a href=(url("/outbox", &[("consumer", consumer), ("refused", "1")])) { "Read the broker's error" }
                    }
                    Some(Evidence::AbandonedCalls(calls)) => details {
                        summary { "Idempotency keys" }
                        @for call in calls { p { code { (one_line(&call.idempotency_key, 300)) } " " (RelativeTime(call.called_at)) } }
                    },
                    Some(Evidence::Halt { .. }) if !more_halts.is_empty() => details {
                        summary { (count(more_halts.len(), "more halted partition")) }
                        @for halt in more_halts { p { (title(halt)) ": " (prose(&halt.meaning)) } }
                    },
                    Some(Evidence::Halt { .. }) | None => {}
                }
            }
        }
    }
}
