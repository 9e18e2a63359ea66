//! Reports current incidents: stopped, paused and failing consumers, and dead letters.

use std::collections::BTreeSet;

use super::Finding;
use crate::amounts::count;
use crate::consumer_state::ConsumerState;
use crate::stats::StatsReport;
use handstamp_inbox::store::consumers::Consumer;
use handstamp_inbox::store::heartbeats::Heartbeat;

const CHECK: &str = "consumer";
/// For this long, an orderly shutdown counts as part of a deployment.
const DEPLOYMENT_SECONDS: i64 = 300;

/// `heartbeats` are the consumer's, newest first. `paused` is the reason for a pause.
pub(crate) fn evaluate(
    consumer: &Consumer,
    stats: &StatsReport,
    heartbeats: &[Heartbeat],
    paused: Option<&str>,
    now: i64,
) -> Vec<Finding> {
    let name = &consumer.name;
    let pause = paused.map(|reason| {
        let remedy = format!("Fix the cause, then run `handstamp consumers resume {name}`");
        Finding::danger(CHECK, format!("consumer `{name}` is paused"), reason, remedy)
    });
    let progress_age = stats.progress.iter().map(|(row, _)| now - row.updated_at).min();
    [pause.or_else(|| workers(consumer, heartbeats, progress_age)), dead_letters(stats)]
        .into_iter()
        .flatten()
        .chain(super::outcomes::evaluate(stats, heartbeats))
        .chain(options(name, heartbeats))
        .collect()
}

fn options(name: &str, heartbeats: &[Heartbeat]) -> impl Iterator<Item = Finding> {
    let live = heartbeats.iter().filter(|heartbeat| heartbeat.is_live());
    let caveats: BTreeSet<_> = live.flat_map(|heartbeat| &heartbeat.status.caveats).collect();
    caveats.into_iter().map(move |caveat| {
        Finding::warning(
            "options",
            format!("consumer `{name}` sets `{}`", caveat.option),
            &caveat.impact,
            &caveat.remedy,
        )
    })
}

fn workers(consumer: &Consumer, heartbeats: &[Heartbeat], progress_age: Option<i64>) -> Option<Finding> {
    let (name, (state, reason)) =
        (&consumer.name, ConsumerState::evaluate(consumer, heartbeats, 0, progress_age));
    match state {
        ConsumerState::Running => {
            Some(Finding::ok(CHECK, format!("consumer `{name}`"), format!("running on {reason}")))
        }
        ConsumerState::Degraded => {
            let live = heartbeats.iter().filter(|heartbeat| heartbeat.is_live());
            let problems: BTreeSet<_> =
                live.flat_map(|heartbeat| &heartbeat.status.problems).map(String::as_str).collect();
            Some(Finding::danger(
                CHECK,
                format!("consumer `{name}` is degraded"),
                Vec::from_iter(problems).join("; "),
                "Fix the cause; running workers recover without a restart",
            ))
        }
        ConsumerState::Stopped => {
            let Heartbeat { status: last, age, .. } = heartbeats.first()?;
            let error = last.error.as_ref().map(|error| format!(": {error}")).unwrap_or_default();
            let is_deploying = last.exited && last.error.is_none() && *age < DEPLOYMENT_SECONDS;
            let finding = if is_deploying { Finding::warning } else { Finding::danger };
            Some(finding(
                CHECK,
                format!("consumer `{name}` has no running worker"),
                format!("its last worker, on {}, {reason}{error}", last.host),
                format!("Start a worker, or retire the consumer with `handstamp consumers release {name}`"),
            ))
        }
        ConsumerState::Unknown => Some(Finding::warning(
            CHECK,
            format!("consumer `{name}` sends no heartbeats"),
            "either no worker is running, or its workers use an older release",
            "Start or upgrade its workers",
        )),
        _ => None,
    }
}

fn dead_letters(StatsReport { consumer, counts, .. }: &StatsReport) -> Option<Finding> {
    let reasons: Vec<_> = counts.letters.iter().map(|(reason, total)| format!("{total} {reason}")).collect();
    (!reasons.is_empty()).then(|| {
        Finding::warning(
            "dead_letters",
            format!("consumer `{consumer}` has {}", count(counts.letters.values().sum::<u64>(), "dead letter")),
            format!("these are not applied ({}); {} will be retried automatically", reasons.join(", "), counts.retrying),
            format!("Read the errors with `handstamp dlq list {consumer}`, fix the cause, then run `handstamp dlq replay {consumer}`"),
        )
    })
}
