//! Decides which period of a schedule runs, and which is next.

use crate::{InvalidSchedule, Rule};

const MIN_INTERVAL: i64 = 1_000;
const MAX_INTERVAL: i64 = 3_653 * 86_400_000;

/// A valid schedule, ready for searches.
#[derive(Debug)]
pub struct Calendar(Periods);

#[derive(Debug)]
enum Periods {
    Every(i64),
    #[cfg(feature = "cron")]
    Cron(Box<crate::cron::ZonedCron>),
}

/// The time of a period.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct Occurrence {
    pub at: i64,
    /// For a fixed time of day, the same on its zone's clock, and otherwise 0. A program with newer zone rules may put that
    /// time at another instant, and must not run it again.
    pub local: i64,
}

/// What a due schedule does.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Firing {
    /// The period that runs.
    pub due: i64,
    pub next: Occurrence,
}

impl Calendar {
    pub(crate) fn of(rule: &Rule) -> Result<Self, InvalidSchedule> {
        match *rule {
            Rule::Every { milliseconds: interval @ MIN_INTERVAL..=MAX_INTERVAL } => {
                Ok(Self(Periods::Every(interval)))
            }
            Rule::Every { .. } => {
                Err(InvalidSchedule("a schedule's interval must be between 1 second and 10 years".to_owned()))
            }
            #[cfg(feature = "cron")]
            Rule::Cron { ref expression, ref zone } => {
                Ok(Self(Periods::Cron(crate::cron::ZonedCron::new(expression, zone)?.into())))
            }
            #[cfg(not(feature = "cron"))]
            Rule::Cron { .. } => {
                Err(InvalidSchedule("a cron schedule needs handstamp's feature `cron`".to_owned()))
            }
        }
    }

    /// Returns the first period of a schedule that is set at this time.
    #[must_use]
    pub fn after(&self, time: i64) -> Occurrence {
        self.following(Occurrence { at: time, local: 0 })
    }

    /// Returns the first period at or after `time`, for a schedule that has one at `known`.
    #[must_use]
    pub fn first_from(&self, time: i64, known: i64) -> i64 {
        self.interval()
            .map_or_else(|| self.after(time - 1).at, |interval| time + (known - time).rem_euclid(interval))
    }

    /// Returns the milliseconds between two periods, unless a cron expression decides.
    #[must_use]
    pub fn interval(&self) -> Option<i64> {
        match self.0 {
            Periods::Every(interval) => Some(interval),
            #[cfg(feature = "cron")]
            Periods::Cron(_) => None,
        }
    }

    fn following(&self, last: Occurrence) -> Occurrence {
        match &self.0 {
            Periods::Every(interval) => Occurrence { at: last.at + interval, local: 0 },
            #[cfg(feature = "cron")]
            Periods::Cron(cron) => cron.following(last),
        }
    }

    /// Fires the period at `due`, however many later ones are due.
    #[must_use]
    pub fn fire_first(&self, due: Occurrence) -> Firing {
        Firing { due: due.at, next: self.following(due) }
    }

    /// Fires the periods from `due` until `now` as one, the latest.
    #[must_use]
    pub fn fire(&self, due: Occurrence, now: i64) -> Firing {
        self.fire_first(match &self.0 {
            Periods::Every(interval) => {
                Occurrence { at: due.at + (now - due.at).max(0) / interval * interval, local: 0 }
            }
            #[cfg(feature = "cron")]
            Periods::Cron(cron) => cron.latest(due, now),
        })
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::Schedule;

    #[test]
    fn an_interval_keeps_its_phase_and_runs_only_its_latest_period() {
        let calendar = Schedule::every(Duration::from_secs(10)).calendar().unwrap();
        for (now, due) in [(3_000, 3_000), (12_999, 3_000), (13_000, 13_000), (47_000, 43_000)] {
            assert_eq!(
                calendar.fire(calendar.after(-7_000), now),
                Firing { due, next: Occurrence { at: due + 10_000, local: 0 } }
            );
        }
    }

    #[test]
    fn an_interval_must_be_usable() {
        for interval in [Duration::ZERO, Duration::from_millis(999), Duration::MAX] {
            assert!(Schedule::every(interval).calendar().is_err());
        }
    }

    #[test]
    fn stored_schedules_stay_readable() {
        for text in ["every 60000", "cron Europe/Berlin 0 2 * * MON-FRI"] {
            assert_eq!(Schedule::decode(text).unwrap().encode(), text);
        }
        assert!(Schedule::decode("solar dawn").is_err());
    }
}
