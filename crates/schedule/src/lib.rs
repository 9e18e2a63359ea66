//! Computes when a schedule is due. It reads no clock: times are Unix milliseconds that the caller passes in.

mod calendar;
#[cfg(feature = "cron")]
mod cron;
pub mod duration;

use std::fmt;
use std::time::Duration;

pub use calendar::{Calendar, Firing, Occurrence};

/// The times at which a repeating timer fires.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Schedule(Definition);

#[derive(Clone, Debug, PartialEq, Eq)]
struct Definition {
    rule: Rule,
    overlap: Overlap,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Overlap {
    Allow,
    Skip,
}

impl Overlap {
    /// Ends a schedule's text. A release that cannot skip fails to read that text, and leaves the timer to other workers.
    fn suffix(self) -> &'static str {
        match self {
            Self::Allow => "",
            Self::Skip => " without overlap",
        }
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
enum Rule {
    Every { milliseconds: i64 },
    Cron { expression: String, zone: String },
}

impl Schedule {
    /// Creates a schedule that is first due one `interval` after it is set, and keeps that phase however late a run is.
    ///
    /// Setting it fails unless the interval is between a second and ten years.
    #[must_use]
    pub fn every(interval: Duration) -> Self {
        Self(Definition {
            rule: Rule::Every { milliseconds: i64::try_from(interval.as_millis()).unwrap_or(i64::MAX) },
            overlap: Overlap::Allow,
        })
    }

    /// Creates a schedule from a five-field cron expression and an IANA time zone, such as `Europe/Berlin` or `UTC`.
    ///
    /// # Errors
    /// Fails if either is invalid, or no date matches.
    #[cfg(feature = "cron")]
    pub fn cron(expression: &str, zone: &str) -> Result<Self, InvalidSchedule> {
        let expression = expression.split_whitespace().collect::<Vec<_>>().join(" ");
        let schedule = Self(Definition {
            rule: Rule::Cron { expression, zone: zone.to_owned() },
            overlap: Overlap::Allow,
        });
        schedule.calendar().map(|_| schedule)
    }

    /// Skips a period while an earlier run is waiting, running, retrying or postponed, but not once it has failed
    /// permanently. A skipped period counts as missed.
    #[must_use]
    pub fn without_overlap(self) -> Self {
        Self(Definition { overlap: Overlap::Skip, ..self.0 })
    }

    #[doc(hidden)]
    #[must_use]
    pub fn skips_overlap(&self) -> bool {
        self.0.overlap == Overlap::Skip
    }

    /// Returns the text that the database stores.
    #[doc(hidden)]
    #[must_use]
    pub fn encode(&self) -> String {
        let suffix = self.0.overlap.suffix();
        match &self.0.rule {
            Rule::Every { milliseconds } => format!("every {milliseconds}{suffix}"),
            Rule::Cron { expression, zone } => format!("cron {zone} {expression}{suffix}"),
        }
    }

    #[doc(hidden)]
    pub fn decode(text: &str) -> Result<Self, InvalidSchedule> {
        let (rule, overlap) = text
            .strip_suffix(Overlap::Skip.suffix())
            .map_or((text, Overlap::Allow), |rule| (rule, Overlap::Skip));
        let rule = match rule.split_once(' ') {
            Some(("every", number)) => number.parse().ok().map(|milliseconds| Rule::Every { milliseconds }),
            Some(("cron", rest)) => rest.split_once(' ').map(|(zone, expression)| Rule::Cron {
                expression: expression.to_owned(),
                zone: zone.to_owned(),
            }),
            _ => None,
        };
        rule.map(|rule| Self(Definition { rule, overlap }))
            .ok_or_else(|| InvalidSchedule(format!("this release cannot read the schedule {text:?}")))
    }

    /// Describes it for people, with a function that formats an interval.
    #[doc(hidden)]
    pub fn describe(&self, format: impl FnOnce(Duration) -> String) -> String {
        let suffix = self.0.overlap.suffix();
        match &self.0.rule {
            Rule::Every { milliseconds } => {
                format!("every {}{suffix}", format(Duration::from_millis(milliseconds.unsigned_abs())))
            }
            Rule::Cron { expression, zone } => format!("at {expression} in {zone}{suffix}"),
        }
    }

    #[doc(hidden)]
    pub fn calendar(&self) -> Result<Calendar, InvalidSchedule> {
        Calendar::of(&self.0.rule)
    }
}

/// Why a [`Schedule`] cannot be followed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct InvalidSchedule(String);

impl fmt::Display for InvalidSchedule {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl std::error::Error for InvalidSchedule {}
