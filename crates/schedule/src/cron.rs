//! Follows a cron expression in a time zone.

use croner::Cron;
use croner::parser::{CronParser, FixedTimeRule, Seconds, Year};
use jiff::tz::{TimeZone, TimeZoneDatabase};
use jiff::{Timestamp, ZonedDateTime};

use crate::InvalidSchedule;

/// The most missed periods that are counted, because each takes a search.
const MAX_MISSED: i64 = 1_000;
/// Stands for a period that never comes. It is in the year 5000, where searches end.
const NEVER: i64 = 95_617_584_000_000;

#[derive(Debug)]
pub(crate) struct ZonedCron {
    cron: Cron,
    zone: TimeZone,
}

impl ZonedCron {
    pub(crate) fn new(expression: &str, zone: &str) -> Result<Self, InvalidSchedule> {
        let invalid = |problem: String| {
            InvalidSchedule(format!(
                "the cron expression {expression:?} {problem}; its five fields are minute, hour, day, month and weekday, as \
                 in \"30 2 * * MON-FRI\""
            ))
        };
        // As in Vixie cron, a time without a wildcard or a step runs once on a day when the clocks change.
        let parser = CronParser::builder().seconds(Seconds::Disallowed).year(Year::Disallowed);
        let parser = parser.fixed_time_rule(FixedTimeRule::NoWildcard).build();
        let cron = parser.parse(expression).map_err(|error| invalid(format!("is invalid ({error})")))?;
        let zone = TimeZoneDatabase::bundled().get(zone).ok().filter(|zone| !zone.is_unknown()).ok_or_else(
            || {
                InvalidSchedule(format!(
                    "unknown time zone {zone:?}; use an IANA name, such as \"Europe/Berlin\" or \"UTC\""
                ))
            },
        )?;
        let this = Self { cron, zone };
        if this.after(0) == NEVER { Err(invalid("matches no date".to_owned())) } else { Ok(this) }
    }

    pub(crate) fn after(&self, time: i64) -> i64 {
        let next = self.zoned(time).and_then(|time| self.cron.find_next_occurrence(&time, false).ok());
        next.map_or(NEVER, |next| next.timestamp().as_millisecond())
    }

    /// Returns the last period from `due` to `now`, and how many precede it.
    pub(crate) fn latest(&self, mut due: i64, now: i64) -> (i64, i64) {
        for missed in 0..MAX_MISSED {
            match self.after(due) {
                next if next <= now => due = next,
                _ => return (due, missed),
            }
        }
        let last = self.zoned(now).and_then(|now| self.cron.find_previous_occurrence(&now, true).ok());
        (last.map_or(due, |last| last.timestamp().as_millisecond().max(due)), MAX_MISSED)
    }

    fn zoned(&self, time: i64) -> Option<ZonedDateTime> {
        Some(Timestamp::from_second(time.div_euclid(1_000)).ok()?.to_zoned_datetime(self.zone.clone()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Firing, Schedule};

    fn at(time: &str) -> i64 {
        format!("{time}:00Z").parse::<Timestamp>().unwrap().as_millisecond()
    }

    #[track_caller]
    fn assert_runs(expression: &str, zone: &str, start: &str, expected: &[&str]) {
        let calendar = Schedule::cron(expression, zone).unwrap().calendar().unwrap();
        let mut due = calendar.after(at(start));
        for time in expected {
            let firing = calendar.fire(due, due + 1_500);
            assert_eq!((firing.due, firing.missed), (at(time), 0), "{expression}: {time}");
            due = firing.next;
        }
    }

    #[test]
    fn a_fixed_time_runs_once_on_the_days_when_the_clocks_change() {
        let spring = ["2027-03-27T01:30", "2027-03-28T01:00", "2027-03-29T00:30"];
        assert_runs("30 2 * * *", "Europe/Berlin", "2027-03-27T00:00", &spring);
        let autumn = ["2027-10-30T00:30", "2027-10-31T00:30", "2027-11-01T01:30"];
        assert_runs("30 2 * * *", "Europe/Berlin", "2027-10-30T00:00", &autumn);
        assert_runs(
            "30 2,14 * * *",
            "Europe/Berlin",
            "2027-10-31T00:00",
            &["2027-10-31T00:30", "2027-10-31T13:30"],
        );
        assert_runs(
            "0 0 * * *",
            "America/Santiago",
            "2027-09-04T12:00",
            &["2027-09-05T04:00", "2027-09-06T03:00"],
        );
    }

    #[test]
    fn a_wildcard_follows_real_time_when_the_clocks_change() {
        for day in ["2027-03-28", "2027-10-31"] {
            let hours = ["00:15", "01:15", "02:15", "03:15"].map(|time| format!("{day}T{time}"));
            assert_runs(
                "15 * * * *",
                "Europe/Berlin",
                &format!("{day}T00:00"),
                &hours.each_ref().map(String::as_str),
            );
        }
    }

    #[test]
    fn days_and_weekdays_are_standard() {
        assert_runs("0 0 13 * 5", "UTC", "2027-01-07T00:00", &["2027-01-08T00:00", "2027-01-13T00:00"]);
        assert_runs("0 0 * * 7", "UTC", "2027-01-01T00:00", &["2027-01-03T00:00"]);
        assert_runs("0 0 29 feb *", "UTC", "2027-01-01T00:00", &["2028-02-29T00:00", "2032-02-29T00:00"]);
    }

    #[test]
    fn only_the_latest_missed_period_runs() {
        let fire = |expression, due, now| {
            Schedule::cron(expression, "UTC").unwrap().calendar().unwrap().fire(at(due), at(now))
        };
        let nightly = Firing { due: at("2027-01-04T02:00"), missed: 3, next: at("2027-01-05T02:00") };
        assert_eq!(fire("0 2 * * *", "2027-01-01T02:00", "2027-01-04T09:00"), nightly);
        let frequent =
            Firing { due: at("2028-01-01T00:05"), missed: MAX_MISSED, next: at("2028-01-01T00:10") };
        assert_eq!(fire("*/5 * * * *", "2027-01-01T00:00", "2028-01-01T00:07"), frequent);
    }

    #[test]
    fn mistakes_are_named() {
        for (expression, zone, problem) in [
            ("0 0 2 * * *", "UTC", "five fields"),
            ("0 2 * *", "UTC", "five fields"),
            ("", "UTC", "is invalid"),
            ("60 2 * * *", "UTC", "is invalid"),
            ("0 0 30 2 *", "UTC", "matches no date"),
            ("0 2 * * *", "Berlin", "unknown time zone"),
            ("0 2 * * *", "Etc/Unknown", "unknown time zone"),
        ] {
            let error = Schedule::cron(expression, zone).unwrap_err().to_string();
            assert!(error.contains(problem), "{error}");
        }
    }
}
