//! Checks a consumer's queues, from what its workers last reported.

use std::collections::BTreeMap;

use super::Finding;
use crate::queues::window;
use crate::stats::StatsReport;
use crate::utc::utc;
use handstamp_core::duration;
use handstamp_inbox::consumers::in_shell;
use handstamp_inbox::consumers::queues::{Queue, UNREAD_AFTER};
use handstamp_inbox::retention::Window;

/// `now` is in Unix seconds. A non-empty `only` selects queues and topics.
pub(super) fn evaluate(report: &StatsReport, only: &[String], now: i64) -> Vec<Finding> {
    let is_selected = |name: &str| only.is_empty() || only.iter().any(|wanted| wanted == name);
    let (consumer, mut findings) = (&report.consumer, Vec::new());
    for queue in report.queues.iter().filter(|queue| is_selected(&queue.source)) {
        let subject = format!("queue `{}` of `{consumer}`", queue.source);
        if now - queue.seen_at.unix() >= UNREAD_AFTER {
            findings.push(unread("queue", &subject, consumer, &queue.source, queue.seen_at.unix()));
        } else {
            findings.push(catch_up(&subject, queue, report.window(), now));
        }
        findings.push(retention(&subject, queue, report.window()));
        findings.extend(queue.warnings.iter().map(|warning| {
            Finding::warning(
                "queue_settings",
                &subject,
                warning,
                "Change the setting, then restart the worker",
            )
        }));
    }
    for (topic, read_at) in stale_topics(report).filter(|(topic, _)| is_selected(topic)) {
        findings.push(unread(
            "stale_topic",
            &format!("topic `{topic}` of `{consumer}`"),
            consumer,
            topic,
            read_at,
        ));
    }
    findings
}

/// Finds queues that two consumers have both read recently. Workers refuse that only if both know the same address.
pub(super) fn shared<'a>(
    reports: impl Iterator<Item = &'a StatsReport>,
    only: &[String],
    now: i64,
) -> Vec<Finding> {
    let mut readers = BTreeMap::<_, Vec<_>>::new();
    for (report, queue) in reports.flat_map(|report| report.queues.iter().map(move |queue| (report, queue))) {
        if now - queue.seen_at.unix() < UNREAD_AFTER && (only.is_empty() || only.contains(&queue.source)) {
            readers.entry((&queue.source, &queue.group)).or_default().push(format!("`{}`", report.consumer));
        }
    }
    let finding = |((source, _), consumers): (_, Vec<_>)| {
        Finding::warning(
            "queue_readers",
            format!("consumers {} read queue `{source}`", consumers.join(" and ")),
            "unless these are different servers, each consumer gets only some of the messages",
            "Give each consumer its own queue, subscription or group",
        )
    };
    readers.into_iter().filter(|(_, consumers)| consumers.len() > 1).map(finding).collect()
}

/// Returns the topics that went unread while the consumer kept reading a queue, and when each was last read.
fn stale_topics(report: &StatsReport) -> impl Iterator<Item = (&str, i64)> {
    let mut topics = BTreeMap::new();
    for (row, _) in &report.progress {
        let read_at = topics.entry(&*row.progress.partition.topic).or_insert(row.updated_at);
        *read_at = row.updated_at.max(*read_at);
    }
    let seen_at = report.queues.iter().map(|queue| queue.seen_at.unix()).max();
    topics
        .into_iter()
        .filter(move |(_, read_at)| seen_at.is_some_and(|seen_at| seen_at - read_at >= UNREAD_AFTER))
}

fn unread(check: &'static str, subject: &str, consumer: &str, name: &str, since: i64) -> Finding {
    let name = in_shell(name);
    Finding::warning(
        check,
        format!("{subject} has not been read since {}", utc(since)),
        "its messages are not processed, and the retention cutoff cannot advance",
        format!(
            "Check its worker or, if it is retired, run `handstamp progress drop {consumer} --topic {name}`"
        ),
    )
}

fn catch_up(subject: &str, queue: &Queue, keys: Option<Window>, now: i64) -> Finding {
    let since = queue.caught_up_at.unwrap_or(queue.added_at).unix();
    if keys.is_none_or(|keys| now - since <= keys.seconds()) {
        return Finding::ok("queue", subject, format!("a worker read it at {}", utc(queue.seen_at.unix())));
    }
    Finding::warning(
        "queue",
        format!("{subject} has not caught up since {}", utc(since)),
        "the retention cutoff cannot advance, so the inbox grows",
        "Add workers if the queue has a backlog; otherwise check the worker's log",
    )
}

fn retention(subject: &str, queue: &Queue, keys: Option<Window>) -> Finding {
    const CHECK: &str = "queue_window";
    let Some(keys) = keys else { return Finding::ok(CHECK, subject, "event keys are retained indefinitely") };
    let subject = format!(
        "{subject} (key retention: {}, broker retention: {})",
        duration::exact(keys.span()),
        window(queue)
    );
    match queue.window_seconds {
        Some(messages) if messages > keys.seconds() => Finding::danger(
            CHECK,
            subject,
            "the broker can redeliver a message after its event key is pruned",
            "Raise the handler's `retention` or lower the broker's; workers refuse to read the queue until then",
        ),
        Some(_) => Finding::ok(CHECK, subject, "event keys are retained at least as long as messages"),
        None => Finding::ok(CHECK, subject, "pruning waits until the queue has caught up"),
    }
}
