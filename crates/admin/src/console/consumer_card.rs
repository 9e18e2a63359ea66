//! One consumer's charts and partitions on the overview.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use maud::{Html, html};

use super::chart::{self, TimeRange};
use super::format::{count, number};
use super::snapshot::ConsumerSnapshot;
use super::submission::id_field;
use crate::printable::one_line;
use crate::queues::{TEXT_WIDTH, window};
use handstamp_core::duration;
use handstamp_inbox::consumers::queues::Queue;

#[derive(Default)]
struct PartitionRow<'a> {
    next: Option<i64>,
    lag: Option<i64>,
    host: Option<&'a str>,
    halted: bool,
}

pub(super) fn render(snapshot: &ConsumerSnapshot, range: TimeRange, now: i64) -> Html {
    let ConsumerSnapshot { consumer, stats, .. } = snapshot;
    html! {
        section.card id={ "consumer-" (consumer.id.0) } {
            div.heading {
                h3 { (consumer.name) }
                (snapshot.state)
                span.muted.end {
                    @if let Some(group) = &consumer.group { "group " (group) " · " }
                    @if !stats.counted { "about " }
                    (count(stats.counts.keys, "event key")) ", retained "
                    @if let Some(window) = stats.window() { "for " (duration::exact(window.span())) } @else { "indefinitely" }
                    @if let Some(oldest) = stats.oldest() { ", oldest " (duration::approximate(now - oldest.unix())) }
                    @if stats.counts.jobs > 0 { " · " (count(stats.counts.jobs, "job")) }
                    @if stats.counts.stored > stats.counts.stored_jobs { " · " (count(stats.counts.stored - stats.counts.stored_jobs, "stored message")) }
                }
                @let (action, label) = if snapshot.paused.is_some() { ("resume", "Resume") } else { ("pause", "Pause") };
                form method="post" action={ "/consumers/" (action) } {
                    (id_field())
                    button name="consumer" value=(consumer.name) { (label) }
                }
            }
            div.panels {
                @if let Some(totals) = snapshot.totals() {
                    (chart::messages(&snapshot.activity, totals, range))
                    @if totals.failed + totals.parked > 0 { (chart::failures(&snapshot.activity, totals, range)) }
                }
                @if !snapshot.lag.samples.is_empty() { (chart::lag(&snapshot.lag, range, now)) }
                (partitions(snapshot))
                (queues(&stats.queues, now))
            }
        }
    }
}

fn queues(queues: &[Queue], now: i64) -> Html {
    html! {
        @if !queues.is_empty() {
            div.scroll.partitions tabindex="0" { table {
                thead { tr { @for name in ["Queue", "Broker retention", "Last seen", "Caught up"] { th { (name) } } th.number { "Backlog" } } }
                tbody { @for queue in queues { tr {
                    td { (one_line(&queue.source, TEXT_WIDTH)) }
                    td { (window(queue)) }
                    @for time in [Some(queue.seen_at), queue.caught_up_at] {
                        td { @if let Some(time) = time { (duration::approximate(now - time.unix())) " ago" } @else { "not yet" } }
                    }
                    td.number { @if let Some(messages) = queue.backlog { (number(messages)) } @else { "–" } }
                } } }
            } }
        }
    }
}

/// Lists halted partitions first, then by descending lag.
fn partitions(snapshot: &ConsumerSnapshot) -> Html {
    let mut rows = BTreeMap::<(&str, i32), PartitionRow>::new();
    for (row, _) in &snapshot.stats.progress {
        let tracked = &row.progress.partition;
        if snapshot.consumer.topics.iter().any(|topic| **topic == *tracked.topic) {
            rows.entry((&tracked.topic, tracked.partition)).or_default().next = Some(row.progress.next);
        }
    }
    for ((topic, partition), lag) in &snapshot.lag.partitions {
        rows.entry((topic, *partition)).or_default().lag = *lag;
    }
    for worker in snapshot.live_workers() {
        for assigned in &worker.partitions {
            rows.entry((&assigned.topic, assigned.partition)).or_default().host.get_or_insert(&worker.host);
        }
    }
    for halt in &snapshot.halted {
        rows.entry((&halt.topic, halt.partition)).or_default().halted = true;
    }
    let mut rows = Vec::from_iter(rows);
    rows.sort_by_key(|(_, row)| Reverse((row.halted, row.lag)));
    html! {
        @if !rows.is_empty() {
            div.scroll.partitions tabindex="0" { table {
                thead { tr { th { "Partition" } th { "Worker" } th.number { "Next offset" } th.number { "Lag" } } }
                tbody { @for ((topic, partition), row) in rows { tr {
                    td { (topic) "[" (partition) "]" }
                    td { @if row.halted { strong.error { "halted" } } @else { (row.host.unwrap_or("–")) } }
                    @for value in [row.next, row.lag] {
                        td.number { @if let Some(value) = value { (number(value)) } @else { "–" } }
                    }
                } } }
            } }
        }
    }
}
