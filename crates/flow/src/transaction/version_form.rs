//! Detects versions of one entity that are written in different forms, and so cannot be compared as numbers.

use std::cmp::Ordering;
use std::ops::Range;

use crate::ClaimDecision;

/// 1973 to 2100 in Unix seconds. The span is less than a factor of 1,000, so a number falls in it in at most one unit.
pub const PLAUSIBLE_TIMES: Range<i64> = 100_000_000..4_102_444_800;
/// A second, a millisecond, a microsecond and a nanosecond, in nanoseconds.
const UNITS: [i64; 4] = [SECOND, 1_000_000, 1_000, 1];
const SECOND: i64 = 1_000_000_000;
/// In seconds.
const DAY: i64 = 86_400;

/// How a version is written. An entity has one stored version for dates, and one for the other forms.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum VersionForm {
    /// An integer that is never a time.
    Counter,
    /// An integer that may be a Unix time in seconds, milliseconds, microseconds or nanoseconds.
    Number,
    /// A date, converted to Unix nanoseconds.
    Date,
    /// A Unix time with a fraction. It is stored as a date.
    Fraction,
}

impl VersionForm {
    /// Returns whether it is stored as a date.
    #[must_use]
    pub fn is_date(self) -> bool {
        matches!(self, Self::Date | Self::Fraction)
    }
}

/// A version and its form.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct WrittenVersion {
    /// The form.
    pub form: VersionForm,
    /// The version.
    pub number: i64,
}

impl WrittenVersion {
    /// Returns the form of the entity's other stored version.
    pub(crate) fn other_form(self) -> VersionForm {
        if self.form.is_date() { VersionForm::Number } else { VersionForm::Date }
    }

    /// Returns its unit in nanoseconds, if it is a time.
    fn unit(self) -> Option<i64> {
        match self.form {
            VersionForm::Counter => None,
            VersionForm::Number => {
                UNITS.into_iter().find(|unit| PLAUSIBLE_TIMES.contains(&(self.number / (SECOND / unit))))
            }
            VersionForm::Date | VersionForm::Fraction => Some(1),
        }
    }

    /// Compares it with `last` if one of them is a whole number of seconds, because JavaScript and Go omit a fraction that is
    /// zero. A whole number says nothing about a date in the same second, and one that is long before it may be a counter.
    fn cmp_whole_second(self, last: Self) -> Option<Ordering> {
        match (self.form, self.unit(), last.unit()) {
            (VersionForm::Number, Some(SECOND), _) => {
                let ahead = self.number - last.number / SECOND;
                (ahead != 0 && ahead > -DAY).then_some(ahead.cmp(&0))
            }
            (VersionForm::Fraction, _, Some(SECOND)) => Some(self.number.cmp(&(last.number * SECOND))),
            _ => None,
        }
    }

    /// Compares two times at the coarser of their precisions, because either may have dropped a fraction.
    fn cmp_times(self, other: Self) -> Option<Ordering> {
        let (own, other) = (self.number * self.unit()?, other.number * other.unit()?);
        let precision = UNITS.into_iter().find(|unit| own % unit == 0 || other % unit == 0)?;
        Some((own / precision).cmp(&(other / precision)))
    }
}

/// An entity's last applied versions, as a new event sees them.
#[derive(Clone, Copy, Debug)]
pub(crate) struct LastVersions {
    /// The version that the event replaces if it is applied.
    pub(crate) own: Option<WrittenVersion>,
    /// The date if the event has a number, and the number if it has a date.
    pub(crate) other: Option<WrittenVersion>,
}

impl LastVersions {
    /// Checks `decision`, which compared the event with [`Self::own`] as numbers. If the event cannot be parked, as in a
    /// replay, its time decides wherever that is beyond doubt.
    ///
    /// # Errors
    /// Returns the version that the event cannot be compared with.
    pub(crate) fn check(
        self,
        event: WrittenVersion,
        mut decision: ClaimDecision,
        can_park: bool,
    ) -> Result<ClaimDecision, WrittenVersion> {
        use ClaimDecision::{Fresh, Stale};
        if let Some(own) = self.own.filter(|own| own.unit() != event.unit())
            && let Some(order) = event.cmp_times(own)
        {
            decision = match (order, decision) {
                (Ordering::Less, Stale) | (Ordering::Greater, Fresh) => decision,
                (Ordering::Greater, _) if !can_park => Fresh,
                // A larger number that is an earlier time may be a counter, so it is never skipped.
                _ => return Err(own),
            };
        }
        let Some(other) = self.other.filter(|_| decision == Fresh) else { return Ok(decision) };
        match (event.cmp_times(other), self.own) {
            _ if event.cmp_whole_second(other) == Some(Ordering::Greater) => Ok(Fresh),
            _ if event.cmp_whole_second(other) == Some(Ordering::Less) => Ok(Stale),
            (Some(Ordering::Greater), own) if own.is_some() || !can_park => Ok(Fresh),
            (Some(Ordering::Less), _) if !can_park => Ok(Stale),
            // Earlier releases stored both a counter and a date. Each then remains comparable with its own kind.
            (None, Some(own)) if own.cmp_times(other).is_none() => Ok(Fresh),
            _ => Err(other),
        }
    }
}
