//! Decides what needs an operator's attention, and what to do about it.

use std::collections::BTreeSet;

use maud::{Markup, Render, html};

use super::format::{count, prose, url};
use super::snapshot::ConsumerSnapshot;
use crate::checks;
use crate::consumer_state::ConsumerState;
use crate::consumers::pause::DIRECT_CALLS;
use crate::printable::one_line;
use crate::queues::TEXT_WIDTH;
use crate::utc::utc;
use handstamp_core::duration;
use handstamp_inbox::store::outbox_admin::Backlog;
use handstamp_ops::health::relay_advice;

/// The age in seconds at which an unpublished event is reported.
const OUTBOX_DELAY: i64 = 60;

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Severity {
    /// Messages are not flowing.
    Error,
    Warning,
}

pub(super) struct Alert {
    severity: Severity,
    title: String,
    advice: Markup,
}

impl Alert {
    fn error(title: String, advice: Markup) -> Self {
        Self { severity: Severity::Error, title, advice }
    }

    fn warning(title: String, advice: Markup) -> Self {
        Self { severity: Severity::Warning, title, advice }
    }
}

impl Render for Alert {
    fn render(&self) -> Markup {
        html! {
            li {
                @match self.severity {
                    Severity::Error => { span.badge.error { "Error" } }
                    Severity::Warning => { span.badge.warning { "Warning" } }
                }
                strong { (self.title) }
                div { (self.advice) }
            }
        }
    }
}

/// Returns all alerts, errors first.
pub(super) fn collect(
    snapshots: &[ConsumerSnapshot],
    application: &[Backlog],
    timers: checks::Finding,
    lag_error: Option<&str>,
    now: i64,
) -> Vec<Alert> {
    let mut alerts: Vec<_> = application.iter().filter_map(|backlog| outbox(backlog, now)).collect();
    alerts.extend(from_finding(timers));
    if let Some(error) = lag_error {
        let advice = format!("{error}. Check the connection with `handstamp doctor`.");
        alerts.push(Alert::warning("Lag is unavailable".to_owned(), prose(&advice)));
    }
    for snapshot in snapshots {
        alerts.extend(halts(snapshot));
        alerts.extend(pause(snapshot));
        alerts.extend(state(snapshot, now));
        alerts.extend(worker_reports(snapshot));
        alerts.extend(snapshot.outbox.iter().filter_map(|backlog| outbox(backlog, now)));
        alerts.extend(findings(snapshot, now));
        alerts.extend(dead_letters(snapshot));
        alerts.extend(abandoned_calls(snapshot));
    }
    alerts.sort_by_key(|alert| alert.severity);
    alerts
}

fn halts(snapshot: &ConsumerSnapshot) -> Option<Alert> {
    let (first, others) = snapshot.halted.split_first()?;
    let advice = html! {
        (prose(&first.reason))
        @if !others.is_empty() {
            details {
                summary { (count(others.len(), "more halted partition")) }
                @for halt in others {
                    p { strong { (halt.topic) "[" (halt.partition) "]: " } (prose(&halt.reason)) }
                }
            }
        }
    };
    Some(Alert::error(
        format!("{} is halted on {}[{}]", first.consumer, first.topic, first.partition),
        advice,
    ))
}

fn pause(snapshot: &ConsumerSnapshot) -> Option<Alert> {
    let (name, reason) = (&snapshot.consumer.name, snapshot.paused.as_ref()?);
    let advice =
        format!("Reason: {reason}. {DIRECT_CALLS} Resume it with `handstamp consumers resume {name}`.");
    Some(Alert::error(format!("{name} is paused"), prose(&advice)))
}

fn state(snapshot: &ConsumerSnapshot, now: i64) -> Option<Alert> {
    let name = &snapshot.consumer.name;
    match snapshot.state {
        ConsumerState::Stopped => {
            let last = &snapshot.heartbeats.first()?.status;
            let next = match &last.error {
                Some(error) => format!("Error: {error}"),
                None if last.exited => format!(
                    "Start a worker, or retire the consumer with `handstamp consumers release {name}`."
                ),
                None => "Check that the process is running and can reach this database.".to_owned(),
            };
            let advice = format!("Its last worker, on {}, {}. {next}", last.host, snapshot.reason);
            Some(Alert::error(format!("{name} is stopped"), prose(&advice)))
        }
        ConsumerState::Unknown => Some(Alert::warning(
            format!("{name} sends no heartbeats"),
            prose(
                "Either no worker is running, or its workers use an older release of handstamp. Start or upgrade them.",
            ),
        )),
        ConsumerState::Running if snapshot.lag.is_growing(now) => Some(Alert::warning(
            format!("{name} is falling behind"),
            prose(
                "Its lag has grown for five minutes. Check the handler's latency and retries, or add workers.",
            ),
        )),
        _ => None,
    }
}

fn worker_reports(snapshot: &ConsumerSnapshot) -> Vec<Alert> {
    // Workers often report the same condition.
    let mut reports = BTreeSet::new();
    for worker in snapshot.live_workers() {
        reports.extend(worker.problems.iter().map(|text| (Severity::Error, "is degraded", text)));
        reports.extend(worker.warnings.iter().map(|text| (Severity::Warning, "reports a warning", text)));
    }
    if !matches!(snapshot.state, ConsumerState::Stopped | ConsumerState::NoWorker) {
        let errors = snapshot.heartbeats.iter().filter_map(|heartbeat| heartbeat.status.error.as_ref());
        reports.extend(errors.map(|text| (Severity::Error, "has a failed worker", text)));
    }
    let name = &snapshot.consumer.name;
    reports
        .into_iter()
        .map(|(severity, title, text)| Alert {
            severity,
            title: format!("{name} {title}"),
            advice: prose(text),
        })
        .collect()
}

/// Returns the alerts that `doctor` has as findings.
fn findings(snapshot: &ConsumerSnapshot, now: i64) -> impl Iterator<Item = Alert> {
    let outcomes = checks::outcomes::evaluate(&snapshot.stats, &snapshot.heartbeats);
    checks::queues::evaluate(&snapshot.stats, &[], now).into_iter().chain(outcomes).filter_map(from_finding)
}

fn from_finding(finding: checks::Finding) -> Option<Alert> {
    let advice = prose(&format!("Impact: {}. {}.", finding.meaning, finding.remedy?));
    let alert = if finding.severity == checks::Severity::Danger { Alert::error } else { Alert::warning };
    Some(alert(one_line(&finding.subject.replace('`', ""), TEXT_WIDTH), advice))
}

fn outbox(backlog: &Backlog, now: i64) -> Option<Alert> {
    let Backlog { consumer: name, destination, counts: outbox } = backlog;
    if outbox.refused > 0 {
        let advice = html! {
            @if outbox.blocked > 0 { "This blocks " (count(outbox.blocked, "later event")) ". " }
            a href=(url("/outbox", &[("consumer", name), ("refused", "1")])) { "Read the broker's error" }
            " and fix the cause. The relay retries automatically."
        };
        return Some(Alert::error(format!("{name} has {}", count(outbox.refused, "refused event")), advice));
    }
    let age = now - outbox.oldest?;
    (age >= OUTBOX_DELAY).then(|| {
        let advice =
            format!("The oldest is {} old. {}.", duration::approximate(age), relay_advice(destination));
        Alert::warning(format!("{name} has {}", count(outbox.pending, "unpublished event")), prose(&advice))
    })
}

fn dead_letters(snapshot: &ConsumerSnapshot) -> Option<Alert> {
    let (name, counts) = (&snapshot.consumer.name, &snapshot.stats.counts);
    (!counts.letters.is_empty()).then(|| {
        let reasons: Vec<_> = counts.letters.iter().map(|(reason, total)| format!("{total} {reason}")).collect();
        let advice = html! {
            (reasons.join(", "))
            @if counts.blocked > 0 { ", blocking " (count(counts.blocked, "message key")) }
            ". " @if counts.retrying > 0 { (counts.retrying) " will be retried automatically. " }
            a href=(url("/letters", &[("consumer", name)])) { "Review the errors" } ", fix the cause, then replay."
        };
        Alert::warning(format!("{name} has {}", count(snapshot.dead_letters(), "dead letter")), advice)
    })
}

fn abandoned_calls(snapshot: &ConsumerSnapshot) -> Option<Alert> {
    let calls = &snapshot.stats.calls;
    (!calls.is_empty()).then(|| {
        let advice = html! {
            "The outcome is unknown. Check with the provider before you replay."
            details {
                summary { "Idempotency keys" }
                @for call in calls { p { code { (one_line(&call.idempotency_key, 300)) } " at " (utc(call.called_at)) } }
            }
        };
        Alert::warning(format!("{} has {}", snapshot.consumer.name, count(calls.len(), "unanswered external call")), advice)
    })
}
