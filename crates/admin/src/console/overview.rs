//! The first page: what needs attention, then every consumer.

use axum::extract::{Query, State};
use maud::{Html, html};
use serde::Deserialize;

use super::chart::TimeRange;
use super::context::SharedContext;
use super::format::{count, now, number, url};
use super::layout::Page;
use super::snapshot::{self, ConsumerSnapshot};
use super::{alerts, consumer_card};
use crate::utc::utc;
use handstamp_core::duration;
use handstamp_inbox::api::Store;

#[derive(Default, Deserialize)]
#[serde(default)]
pub(super) struct OverviewQuery {
    range: String,
    refresh: String,
}

pub(super) async fn show<DB: Store>(
    State(context): SharedContext<DB>,
    Query(query): Query<OverviewQuery>,
) -> Page {
    let (range, refresh, now) =
        (TimeRange::parse(&query.range), !matches!(&*query.refresh, "" | "0" | "false"), now());
    let (snapshots, findings) = match snapshot::load(&context, range, now).await {
        Ok(loaded) => loaded,
        Err(failure) => return Page::from(failure).with_refresh(refresh),
    };
    let alerts = alerts::render(findings);
    let headline = match alerts.len() {
        0 if snapshots.is_empty() => "No consumers yet".to_owned(),
        0 => "No problems found".to_owned(),
        problems => count(problems, "problem"),
    };
    let link = |range: TimeRange, refresh: bool| format!("/?range={}&refresh={refresh}", range.id);
    let body = html! {
        div.heading {
            h1 { (headline) }
            span.muted { "as of " (utc(now)) }
            a.end href=(link(range, !refresh)) { @if refresh { "Stop auto-refresh" } @else { "Auto-refresh" } }
        }
        @if !alerts.is_empty() { ul.card.alerts { @for alert in &alerts { (alert) } } }
        @if snapshots.is_empty() {
            p.card { "A worker registers its consumers when it starts. Check that it uses the database named above." }
        } @else {
            div.heading {
                h2 { "Consumers" }
                @if context.kafka.is_none() && snapshots.iter().any(|snapshot| snapshot.consumer.group.is_some()) {
                    span.muted { "Start the console with " code { "--brokers" } " to see lag." }
                }
                nav.end aria-label="Time range" {
                    @for option in TimeRange::ALL {
                        a href=(link(option, refresh)) aria-current=[(option == range).then_some("true")] { (option.label) }
                    }
                }
            }
            (summary(&snapshots, range))
            @for snapshot in &snapshots { (consumer_card::render(snapshot, range, now)) }
        }
    };
    Page::new("/", headline, body).with_refresh(refresh)
}

fn summary(snapshots: &[ConsumerSnapshot], range: TimeRange) -> Html {
    let cell = |label: &str, value: Option<i64>| html! { td.number data-label=(label) { @if let Some(value) = value { (number(value)) } @else { "–" } } };
    html! {
        div.card.scroll { table.stacked {
            thead { tr {
                th { "Consumer" } th { "State" } th.number { "Lag age" } th.number { "Lag" }
                th.number { "Applied, " (range.label) } th.number { "Duplicates, " (range.label) }
                th.number { "Filtered, " (range.label) } th.number { "Dead letters" } th.number { "Outbox" }
            } }
            tbody { @for snapshot in snapshots { tr {
                @let name = &snapshot.consumer.name;
                td { a href={ "#consumer-" (snapshot.consumer.id.0) } { (name) } }
                td data-label="State" {
                    (snapshot.state) " " span.muted { (snapshot.reason) }
                    @if let Some(rows) = snapshot.stats.blocked() { " " span.badge.warning { (rows) " blocked" } }
                }
                td.number data-label="Lag age" { @if let Some(age) = snapshot.lag.age.max(snapshot.stats.waiting.age) { (duration::approximate(age)) } @else { "–" } }
                (cell("Lag", snapshot.stats.total_lag(snapshot.lag.total())))
                (cell("Applied", snapshot.totals().map(|totals| totals.applied)))
                (cell("Duplicates", snapshot.totals().map(|totals| totals.duplicates)))
                td.number data-label="Filtered" {
                    @if let Some(totals) = snapshot.totals() {
                        (number(totals.filtered))
                        @if totals.tombstones > 0 { " " span.muted { "+ " (count(totals.tombstones, "tombstone")) } }
                    } @else { "–" }
                }
                @for (label, path, total) in [("Dead letters", "/letters", snapshot.dead_letters()), ("Outbox", "/outbox", snapshot.unpublished())] {
                    td.number data-label=(label) {
                        @if total == 0 { "0" } @else { a href=(url(path, &[("consumer", name)])) { (number(total)) } }
                    }
                }
            } } }
        } }
    }
}
