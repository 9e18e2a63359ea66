//! Reports current incidents: stopped, paused and failing consumers, dead letters and abandoned calls.

use std::collections::BTreeSet;

use super::{Evidence, Finding, Severity};
use crate::amounts::{count, number};
use crate::consumer_state::ConsumerState;
use crate::consumers::pause::DIRECT_CALLS;
use crate::stats::StatsReport;
use crate::status::ConsumerStatus;
use handstamp_inbox::db::consumer::HEARTBEAT_TIMEOUT;
use handstamp_inbox::failure::Failure;
use handstamp_inbox::status::heartbeats::Heartbeat;

const CHECK: &str = "consumer";
/// For this long, an orderly shutdown counts as part of a deployment.
const DEPLOYMENT_SECONDS: i64 = 300;

/// Checks the consumers that read a topic or queue in `only`, or all consumers if that is empty.
pub(super) fn evaluate(
    consumers: Result<&[ConsumerStatus], &Failure>,
    only: &[String],
    now: i64,
) -> Vec<Finding> {
    let is_selected = |ConsumerStatus { consumer, stats, .. }: &&ConsumerStatus| {
        let mut sources = consumer.topics.iter().chain(stats.queues.iter().map(|queue| &queue.source));
        only.is_empty() || sources.any(|source| only.contains(source))
    };
    match consumers {
        Ok(all) => {
            let selected: Vec<_> = all.iter().filter(is_selected).collect();
            let mut findings = stopped_workers(&selected, now);
            findings.extend(selected.into_iter().flat_map(|status| consumer(status, now)));
            findings
        }
        Err(failure) => vec![Finding::unchecked(CHECK, "consumers", failure)],
    }
}

/// Returns one finding for each worker that was the last to run some consumers.
fn stopped_workers(consumers: &[&ConsumerStatus], now: i64) -> Vec<Finding> {
    let mut stopped: Vec<(&Heartbeat, String, BTreeSet<&str>)> = Vec::new();
    for status in consumers {
        let (ConsumerState::Stopped, reason) = status.state(0, now) else { continue };
        let Some(last) = status.heartbeats.first() else { continue };
        let name = status.consumer.name.as_str();
        if let Some((.., names)) = stopped.iter_mut().find(|(other, ..)| is_same_stop(last, other)) {
            names.insert(name);
        } else {
            stopped.push((last, reason, BTreeSet::from([name])));
        }
    }
    stopped
        .into_iter()
        .map(|(last, reason, names)| stopped_worker(last, &reason, &Vec::from_iter(names)))
        .collect()
}

fn is_same_stop(a: &Heartbeat, b: &Heartbeat) -> bool {
    (&a.status.host, a.status.exited, &a.status.error) == (&b.status.host, b.status.exited, &b.status.error)
        && (a.age - b.age).abs() < HEARTBEAT_TIMEOUT
}

fn stopped_worker(Heartbeat { status: last, age, .. }: &Heartbeat, reason: &str, names: &[&str]) -> Finding {
    let error = last.error.as_ref().map_or_default(|error| format!(": {error}"));
    let is_deploying = last.exited && last.error.is_none() && *age < DEPLOYMENT_SECONDS;
    let finding = if is_deploying { Finding::warning } else { Finding::danger };
    let start =
        if last.exited { "Start a worker" } else { "Check that a worker runs and can reach this database" };
    let (subject, retire) = match names {
        [name] => (
            format!("consumer `{name}` has"),
            format!("the consumer with `handstamp consumers release {name}`"),
        ),
        _ => (
            format!("consumers `{}` have", names.join("`, `")),
            "each with `handstamp consumers release`".to_owned(),
        ),
    };
    finding(
        CHECK,
        format!("{subject} no running worker"),
        format!("the last worker, on {}, {reason}{error}", last.host),
        format!("{start}, or retire {retire}"),
    )
}

fn consumer(status: &ConsumerStatus, now: i64) -> impl Iterator<Item = Finding> {
    let ConsumerStatus { consumer, stats, heartbeats, paused } = status;
    let name = &consumer.name;
    let pause = paused.as_ref().map(|reason| {
        let remedy = format!("Fix the cause, then run `handstamp consumers resume {name}`");
        let meaning = format!("{reason}. {}", DIRECT_CALLS.trim_end_matches('.'));
        Finding::danger(CHECK, format!("consumer `{name}` is paused"), meaning, remedy)
            .with_evidence(Evidence::Pause { consumer: name.clone() })
    });
    let (state, reason) = status.state(0, now);
    let workers = workers(name, heartbeats, state, &reason)
        .filter(|finding| pause.is_none() || finding.severity != Severity::Ok);
    // The error for a silent worker already says why nothing runs.
    let is_silent =
        state == ConsumerState::Stopped && heartbeats.first().is_some_and(|last| !last.status.exited);
    let mut outcomes = super::outcomes::evaluate(stats, heartbeats);
    outcomes.retain(|finding| !is_silent || finding.check != super::outcomes::DUE_WORK);
    [pause, workers, dead_letters(stats), abandoned_calls(stats)]
        .into_iter()
        .flatten()
        .chain(worker_reports(name, heartbeats, state))
        .chain(outcomes)
        .chain(options(name, heartbeats))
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

/// Returns each distinct warning of a running worker, and each error of a worker that others have outlived.
fn worker_reports(
    name: &str,
    heartbeats: &[Heartbeat],
    state: ConsumerState,
) -> impl Iterator<Item = Finding> {
    let mut reports = BTreeSet::new();
    for heartbeat in heartbeats {
        if heartbeat.is_live() {
            reports.extend(heartbeat.status.warnings.iter().map(|text| ("reports a warning", text)));
        } else if !matches!(state, ConsumerState::Stopped | ConsumerState::NoWorker) {
            reports.extend(heartbeat.status.error.iter().map(|text| ("has a failed worker", text)));
        }
    }
    reports.into_iter().map(move |(event, text)| {
        Finding::warning(
            "worker",
            format!("consumer `{name}` {event}"),
            text,
            "Read the worker's log, and fix the cause",
        )
    })
}

fn workers(name: &str, heartbeats: &[Heartbeat], state: ConsumerState, reason: &str) -> Option<Finding> {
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
        ConsumerState::Unknown => Some(Finding::warning(
            CHECK,
            format!("consumer `{name}` sends no heartbeats"),
            "no worker is running",
            "Start its workers",
        )),
        _ => None,
    }
}

fn dead_letters(stats: &StatsReport) -> Option<Finding> {
    let StatsReport { consumer, counts, .. } = stats;
    let reasons: Vec<_> = counts.letters.iter().map(|(reason, total)| format!("{total} {reason}")).collect();
    let blocked = counts.worst_blocker.map(|(rows, id)| {
        let others = match counts.blocked_messages - rows {
            0 => String::new(),
            rest => format!(", and others block {}", number(rest)),
        };
        format!("; dead letter {id} blocks {}{others}", stats.format_waiting(rows))
    });
    let total = counts.letters.values().sum::<u64>();
    let replay = format!("fix the cause, then run `handstamp dlq replay {consumer} --yes`");
    let decide = "were rejected, may have taken effect or have a failure job, so check each, then drop it or replay it by ID";
    let remedy = match counts.undecided {
        0 => replay,
        // A blocked message follows its dead letter.
        all if all + counts.letters.get("blocked").unwrap_or(&0) == total => {
            format!("and decide: they {decide}")
        }
        some => format!("{replay}. That skips the {} that {decide}", number(some)),
    };
    let held = counts
        .worst_blocker
        .map(|_| format!(". `handstamp dlq held {consumer}` lists the held message keys"));
    let holder =
        counts.holder.map(|id| format!("; dead letter {id} holds its key, and has no retry scheduled"));
    let finding = if holder.is_some() { Finding::danger } else { Finding::warning };
    (!reasons.is_empty()).then(|| {
        finding(
            "dead_letters",
            format!("consumer `{consumer}` has {}", count(total, "dead letter")),
            format!(
                "these are not applied ({}); {} will be retried automatically{}{}",
                reasons.join(", "),
                counts.retrying,
                blocked.unwrap_or_default(),
                holder.unwrap_or_default()
            ),
            format!(
                "Read the errors with `handstamp dlq list {consumer}`, {remedy}{}",
                held.unwrap_or_default()
            ),
        )
        .with_evidence(Evidence::DeadLetters {
            consumer: consumer.clone(),
            blocks_messages: counts.worst_blocker.is_some(),
        })
    })
}

fn abandoned_calls(StatsReport { consumer, calls, .. }: &StatsReport) -> Option<Finding> {
    (!calls.is_empty()).then(|| {
        Finding::warning(
            "abandoned_calls",
            format!("consumer `{consumer}` has {}", count(calls.len(), "unanswered external call")),
            "the outcome is unknown",
            format!(
                "List the idempotency keys with `handstamp stats {consumer}`, and check with the provider before you replay"
            ),
        )
        .with_evidence(Evidence::AbandonedCalls(calls.clone()))
    })
}
