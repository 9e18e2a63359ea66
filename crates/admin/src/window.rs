use std::time::Duration;

use clap::Args;
use serde_json::{Value, json};

use super::error::CliError;
use super::output;
use handstamp_core::duration;
use handstamp_inbox::retention::redelivery;
use handstamp_inbox::retention::{MARGIN, sources};

/// Calculate a handler's `retention` from redelivery time, processing delay and a margin
///
/// Does not need a database. Accepts the same source names as the attribute's `redelivered_by`.
#[derive(Debug, Args)]
pub(super) struct Window {
    /// One or more sources (kafka, stripe, …) or redelivery periods, such as 3d
    #[arg(long, value_name = "SOURCE|DURATION", num_args = 1.., required = true, value_parser = parse_redelivery)]
    redelivery: Vec<Redelivery>,
    /// 99th percentile of the delay between publishing and applying a message
    #[arg(long, value_name = "DURATION", value_parser = duration::parse)]
    p99: Option<Duration>,
    /// Safety margin for outages (default: 1d)
    #[arg(long, value_name = "DURATION", value_parser = duration::parse)]
    margin: Option<Duration>,
    /// Print JSON
    #[arg(long)]
    json: bool,
}

/// A source of redeliveries and its redelivery period.
#[derive(Clone, Debug)]
struct Redelivery {
    /// The source's name, or the duration as the operator entered it.
    name: String,
    period: Duration,
}

/// The terms that add up to a retention window.
struct WindowTerms {
    longest: Redelivery,
    p99: Duration,
    margin: Duration,
    total: Duration,
}

impl Window {
    pub(super) fn run(self) -> Result<(), CliError> {
        let json = self.json;
        let sum = self.sum()?;
        if json { output::json(&sum.document()) } else { output::text(sum.describe()) }
    }

    fn sum(self) -> Result<WindowTerms, CliError> {
        let Self { redelivery, p99, margin, .. } = self;
        let longest = redelivery.into_iter().max_by_key(|source| source.period);
        let longest = longest.ok_or_else(|| CliError::usage("--redelivery is required"))?;
        let (p99, margin) = (p99.unwrap_or_default(), margin.unwrap_or(MARGIN));
        let total = longest.period.checked_add(p99).and_then(|sum| sum.checked_add(margin));
        let total = total.ok_or_else(|| CliError::usage("the total duration is too large"))?;
        Ok(WindowTerms { longest, p99, margin, total })
    }
}

impl WindowTerms {
    fn describe(&self) -> String {
        let Self { longest, p99, margin, total } = self;
        let mut lines = vec![
            format!("longest redelivery  {} ({})", duration::exact(longest.period), longest.name),
            format!("p99                 {}", duration::exact(*p99)),
            format!("margin              {}", duration::exact(*margin)),
            format!("retention = \"{}\"", duration::whole_days(*total)),
        ];
        if longest.name == "kafka" {
            lines.push(
                "If the topic retains records for longer, pass its retention.ms instead of `kafka`; \
                 `handstamp doctor` shows it"
                    .to_owned(),
            );
        }
        lines.join("\n")
    }

    fn document(&self) -> Value {
        let Self { longest, p99, margin, total } = self;
        json!({
            "longest_redelivery": longest.name,
            "longest_redelivery_seconds": longest.period.as_secs_f64(),
            "p99_seconds": p99.as_secs_f64(),
            "margin_seconds": margin.as_secs_f64(),
            "retention": duration::whole_days(*total),
        })
    }
}

fn parse_redelivery(text: &str) -> Result<Redelivery, String> {
    let known = redelivery(text).or_else(|| duration::parse(text).ok());
    known.map(|period| Redelivery { name: text.to_owned(), period }).ok_or_else(|| {
        let known: Vec<_> = sources().collect();
        format!("expected a known source ({}) or a duration such as 30d or 48h", known.join(", "))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn retention(redelivery: &[&str], p99: Option<&str>, margin: Option<&str>) -> String {
        let redelivery = redelivery.iter().map(|text| parse_redelivery(text).unwrap()).collect();
        let [p99, margin] = [p99, margin].map(|text| text.map(|text| duration::parse(text).unwrap()));
        duration::whole_days(Window { redelivery, p99, margin, json: false }.sum().unwrap().total)
    }

    #[test]
    fn a_window_is_the_longest_redelivery_with_p99_and_margin() {
        assert_eq!(retention(&["kafka"], None, None), "8 days");
        assert_eq!(retention(&["kafka", "stripe", "3d"], None, None), "31 days");
        assert_eq!(retention(&["3d"], Some("12h"), Some("12h")), "4 days");
        assert_eq!(retention(&["3d"], Some("12h"), Some("13h")), "5 days");
        assert_eq!(retention(&["4 hours"], None, Some("0s")), "1 day");
    }

    #[test]
    fn an_unknown_source_lists_the_known_ones() {
        let error = parse_redelivery("strype").unwrap_err();
        assert!(error.contains("kafka, stripe, shopify"), "{error}");
    }

    #[test]
    fn an_overflowing_total_is_rejected() {
        let redelivery = vec![Redelivery { name: "ever".to_owned(), period: Duration::MAX }];
        assert!(Window { redelivery, p99: None, margin: None, json: false }.sum().is_err());
    }
}
