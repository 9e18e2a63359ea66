//! Computes when a schedule is due. It reads no clock: times are Unix milliseconds that the caller passes in.

mod calendar;
#[cfg(feature = "cron")]
mod cron;
pub mod duration;
pub mod rate;

use std::fmt;
use std::time::Duration;

pub use calendar::{Calendar, Firing, Occurrence};

/// The times at which a repeating timer fires.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Schedule(Rule);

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
        Self(Rule::Every { milliseconds: i64::try_from(interval.as_millis()).unwrap_or(i64::MAX) })
    }

    /// Creates a schedule from a five-field cron expression and an IANA time zone, such as `Europe/Berlin` or `UTC`.
    ///
    /// # Errors
    /// Fails if either is invalid, or no date matches.
    #[cfg(feature = "cron")]
    pub fn cron(expression: &str, zone: &str) -> Result<Self, InvalidSchedule> {
        let expression = expression.split_whitespace().collect::<Vec<_>>().join(" ");
        let schedule = Self(Rule::Cron { expression, zone: zone.to_owned() });
        schedule.calendar().map(|_| schedule)
    }

    /// Returns the text that the database stores.
    #[doc(hidden)]
    #[must_use]
    pub fn encode(&self) -> String {
        match &self.0 {
            Rule::Every { milliseconds } => format!("every {milliseconds}"),
            Rule::Cron { expression, zone } => format!("cron {zone} {expression}"),
        }
    }

    #[doc(hidden)]
    pub fn decode(text: &str) -> Result<Self, InvalidSchedule> {
        let rule = match text.split_once(' ') {
            Some(("every", number)) => number.parse().ok().map(|milliseconds| Rule::Every { milliseconds }),
            Some(("cron", rest)) => rest.split_once(' ').map(|(zone, expression)| Rule::Cron {
                expression: expression.to_owned(),
                zone: zone.to_owned(),
            }),
            _ => None,
        };
        rule.map(Self)
            .ok_or_else(|| InvalidSchedule(format!("this release cannot read the schedule {text:?}")))
    }

    /// Describes it for people, with a function that formats an interval.
    #[doc(hidden)]
    pub fn describe(&self, format: impl FnOnce(Duration) -> String) -> String {
        match &self.0 {
            Rule::Every { milliseconds } => {
                format!("every {}", format(Duration::from_millis(milliseconds.unsigned_abs())))
            }
            Rule::Cron { expression, zone } => format!("at {expression} in {zone}"),
        }
    }

    #[doc(hidden)]
    pub fn calendar(&self) -> Result<Calendar, InvalidSchedule> {
        Calendar::of(&self.0)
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
