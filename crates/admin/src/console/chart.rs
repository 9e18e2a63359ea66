//! Time series charts. The plot is an SVG that stretches; the axis labels are HTML, so they keep their size.

use maud::{Html, html};

use super::format::number;
use super::lag::ConsumerLag;
use handstamp_core::duration;
use handstamp_inbox::status::heartbeats::MessageCounts;

/// The width and height of a plot in SVG units.
const SIZE: i64 = 1_200;

/// The period that the charts and message counts cover.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) struct TimeRange {
    /// The value of the `range` query parameter.
    pub(super) id: &'static str,
    pub(super) label: &'static str,
    midpoint: &'static str,
    /// Seconds per bar.
    pub(super) step: u16,
    step_label: &'static str,
    pub(super) intervals: u16,
}

impl TimeRange {
    pub(super) const ALL: [Self; 3] = [
        Self { id: "5m", label: "5 min", midpoint: "2.5 min", step: 10, step_label: "10 s", intervals: 30 },
        Self { id: "1h", label: "1 h", midpoint: "30 min", step: 60, step_label: "minute", intervals: 60 },
        Self { id: "24h", label: "24 h", midpoint: "12 h", step: 1_800, step_label: "30 min", intervals: 48 },
    ];

    /// Defaults to one hour.
    pub(super) fn parse(id: &str) -> Self {
        Self::ALL.into_iter().find(|range| range.id == id).unwrap_or(Self::ALL[1])
    }
}

/// A series of bars: its CSS class, its name and its value.
type Series = (&'static str, &'static str, fn(&MessageCounts) -> i64);

/// Draws applied and duplicate messages.
pub(super) fn messages(activity: &[MessageCounts], totals: MessageCounts, range: TimeRange) -> Html {
    let series: [Series; 2] = [
        ("applied", "applied", |counts| counts.applied),
        ("duplicates", "duplicate", |counts| counts.duplicates),
    ];
    stacked("Messages", series, activity, totals, range)
}

/// Draws failed attempts and parked messages.
pub(super) fn failures(activity: &[MessageCounts], totals: MessageCounts, range: TimeRange) -> Html {
    let series: [Series; 2] =
        [("failed", "failed", |counts| counts.failed), ("parked", "parked", |counts| counts.parked)];
    stacked("Failures", series, activity, totals, range)
}

fn stacked(
    title: &str,
    series: [Series; 2],
    activity: &[MessageCounts],
    totals: MessageCounts,
    range: TimeRange,
) -> Html {
    let [(lower_class, lower_name, lower), (upper_class, upper_name, upper)] = series;
    let sum = |counts: &MessageCounts| lower(counts) + upper(counts);
    let top = axis_top(activity.iter().map(sum).max().unwrap_or(0));
    let slot = SIZE / i64::from(range.intervals);
    let caption = html! {
        @for (class, name, value) in series { span.legend.(class) { (number(value(&totals))) " " (name) } }
    };
    let bars = html! {
        @for (index, counts) in (0..).zip(activity).filter(|(_, counts)| sum(counts) > 0) {
            @let (middle, peak) = (y(lower(counts), top), y(sum(counts), top));
            g {
                title { (number(lower(counts))) " " (lower_name) ", " (number(upper(counts))) " " (upper_name) }
                rect.(lower_class) x=(index * slot) y=(middle) width=(slot * 4 / 5) height=(SIZE - middle) {}
                rect.(upper_class) x=(index * slot) y=(peak) width=(slot * 4 / 5) height=(middle - peak) {}
            }
        }
    };
    figure(&format!("{title} per {}", range.step_label), &caption, top, range, &bars)
}

/// Draws total lag as a line, with gaps where it was unknown.
pub(super) fn lag(lag: &ConsumerLag, range: TimeRange, now: i64) -> Html {
    let seconds = i64::from(range.step) * i64::from(range.intervals);
    let visible = lag.samples.iter().filter(|(at, _)| now - at <= seconds);
    let samples: Vec<_> =
        visible.map(|(at, lag)| (SIZE - (now - at).max(0) * SIZE / seconds, *lag)).collect();
    // Keep the peak of the samples that share an x, and end on the current value.
    let columns = samples.chunk_by(|a, b| a.0 == b.0).filter_map(|column| column.iter().max());
    let mut points: Vec<_> = columns.chain(samples.last()).collect();
    points.dedup();
    let peak = points.iter().filter_map(|(_, lag)| *lag).max();
    let top = axis_top(peak.unwrap_or(0));
    let caption = html! {
        span {
            @if let Some(total) = lag.total() { (number(total)) " now" } @else { "unknown" }
            @if let Some(age) = lag.age { ", oldest " (duration::approximate(age)) }
            @if let Some(peak) = peak { ", peak " (number(peak)) }
        }
    };
    let lines = html! {
        @for run in points.split(|(_, lag)| lag.is_none()).filter(|run| !run.is_empty()) {
            // `h0` makes a single point visible.
            path.line d={ "M" @for (x, lag) in run { (x) "," (y(lag.unwrap_or(0), top)) " " } "h0" } {}
        }
    };
    figure("Lag in messages", &caption, top, range, &lines)
}

fn figure(title: &str, caption: &Html, top: i64, range: TimeRange, plot: &Html) -> Html {
    html! {
        figure {
            figcaption { strong { (title) } (caption) }
            div.y-axis { span { (number(top)) } span { (number(top / 2)) } span { "0" } }
            svg viewBox={ "0 0 " (SIZE) " " (SIZE) } preserveAspectRatio="none" role="img" aria-label=(title) {
                @for level in [0, SIZE / 2, SIZE] { path.grid d={ "M0," (level) " H" (SIZE) } {} }
                (plot)
            }
            div.x-axis { span { "−" (range.label) } span { "−" (range.midpoint) } span { "now" } }
        }
    }
}

/// Returns a round, even number that is at least `peak`.
fn axis_top(peak: i64) -> i64 {
    let mut candidates =
        (0..18).flat_map(|exponent| [2, 3, 4, 5, 6, 8, 10].map(|digit| digit * 10_i64.pow(exponent)));
    candidates.find(|top| *top >= peak && top % 2 == 0).unwrap_or(peak)
}

fn y(value: i64, top: i64) -> i64 {
    SIZE - value.saturating_mul(SIZE) / top
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bars_match_the_axis() {
        let counts = MessageCounts { applied: 20, duplicates: 15, ..MessageCounts::default() };
        let chart = messages(&[counts], counts, TimeRange::parse("1h")).into_string();
        for part in [
            "per minute",
            "<span>40</span><span>20</span>",
            r#"y="600" width="16" height="600""#,
            r#"y="150" width="16" height="450""#,
        ] {
            assert!(chart.contains(part), "no {part} in {chart}");
        }
    }

    #[test]
    fn the_lag_line_has_gaps_and_ends_on_the_current_value() {
        let history = ConsumerLag {
            age: None,
            partitions: [(("topic".to_owned(), 0), Some(50))].into(),
            samples: [(-1, Some(999)), (0, Some(0)), (150, None), (300, Some(100)), (300, Some(50))].into(),
        };
        let chart = lag(&history, TimeRange::parse("5m"), 300).into_string();
        for part in ["50 now, peak 100", "M0,1200 h0", "M1200,0 1200,600 h0"] {
            assert!(chart.contains(part), "no {part} in {chart}");
        }
    }
}
