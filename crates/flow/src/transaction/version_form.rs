//! Detects versions of one entity that are written in different forms, and so cannot be compared as numbers.

use std::ops::Range;

use crate::ClaimDecision;

/// 2001 to 2100 in Unix seconds. The span is less than a factor of 1,000, so a number falls in it in at most one unit.
const PLAUSIBLE: Range<i64> = 1_000_000_000..4_102_444_800;
const NANOSECONDS: i64 = 1_000_000_000;

/// How a version is written. An entity has one stored version for dates, and one for the other forms.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum VersionForm {
    /// An integer that is never a time.
    Counter,
    /// An integer that may be a Unix time in seconds, milliseconds, microseconds or nanoseconds.
    Number,
    /// A date, converted to Unix nanoseconds.
    Date,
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
        if self.form == VersionForm::Date { VersionForm::Number } else { VersionForm::Date }
    }

    /// Returns how many of its units make a second, if it is a time.
    fn per_second(self) -> Option<i64> {
        match self.form {
            VersionForm::Counter => None,
            VersionForm::Number => [1, 1_000, 1_000_000, NANOSECONDS]
                .into_iter()
                .find(|unit| PLAUSIBLE.contains(&(self.number / unit))),
            VersionForm::Date => Some(NANOSECONDS),
        }
    }

    /// Returns whole Unix seconds, because one of two forms may have dropped the fraction.
    fn seconds(self) -> Option<i64> {
        Some(self.number / self.per_second()?)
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
    /// Checks `decision`, which compared the event with [`Self::own`] as numbers. A replay can change an entity's form
    /// if the event is later as a time.
    ///
    /// # Errors
    /// Returns the version that the event cannot be compared with.
    pub(crate) fn check(
        self,
        event: WrittenVersion,
        mut decision: ClaimDecision,
        is_replay: bool,
    ) -> Result<ClaimDecision, WrittenVersion> {
        if let Some(own) = self.own
            && let (Some(now), Some(last)) = (event.seconds(), own.seconds())
            && event.per_second() != own.per_second()
        {
            decision = match decision {
                ClaimDecision::Stale if now < last => ClaimDecision::Stale,
                _ if now > last && (decision == ClaimDecision::Fresh || is_replay) => ClaimDecision::Fresh,
                _ => return Err(own),
            };
        }
        let Some(other) = self.other.filter(|_| decision == ClaimDecision::Fresh) else {
            return Ok(decision);
        };
        let is_later = match (event.seconds(), other.seconds()) {
            (Some(now), Some(last)) => now > last && (self.own.is_some() || is_replay),
            // Earlier releases stored both a counter and a date. Each then remains comparable with its own kind.
            _ => self.own.is_some_and(|own| own.seconds().is_none() || other.seconds().is_none()),
        };
        if is_later { Ok(decision) } else { Err(other) }
    }
}
