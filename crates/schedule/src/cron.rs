//! Follows a cron expression in a time zone.

use croner::parser::{CronParser, FixedTimeRule, Seconds, Year};
use croner::{Cron, JobType};
use jiff::tz::{TimeZone, TimeZoneDatabase};
use jiff::{Timestamp, ZonedDateTime};

use crate::{InvalidSchedule, Occurrence};

/// The most periods that are searched for one at a time.
const MAX_STEPS: i64 = 1_000;
/// Stands for a period that never comes. It is in the year 5000, where searches end.
const NEVER: Occurrence = Occurrence { at: 95_617_584_000_000, local: 0 };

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
        let first = this.following(Occurrence::default());
        if first == NEVER { Err(invalid("matches no date".to_owned())) } else { Ok(this) }
    }

    pub(crate) fn following(&self, last: Occurrence) -> Occurrence {
        let mut next = last;
        loop {
            let found =
                self.zoned(next.at).and_then(|time| self.cron.find_next_occurrence(&time, false).ok());
            next = found.map_or(NEVER, |found| self.occurrence(&found));
            if next.local == 0 || next.local > last.local {
                return next;
            }
        }
    }

    /// Returns the last period from `due` to `now`.
    pub(crate) fn latest(&self, mut due: Occurrence, now: i64) -> Occurrence {
        for _ in 0..MAX_STEPS {
            match self.following(due) {
                next if next.at <= now => due = next,
                _ => return due,
            }
        }
        let last = self.zoned(now).and_then(|now| self.cron.find_previous_occurrence(&now, true).ok());
        last.map(|last| self.occurrence(&last)).filter(|last| last.at > due.at).unwrap_or(due)
    }

    fn occurrence(&self, time: &ZonedDateTime) -> Occurrence {
        let at = time.timestamp().as_millisecond();
        let is_fixed = self.cron.determine_job_type() == JobType::FixedTime;
        Occurrence { at, local: if is_fixed { at + 1_000 * i64::from(time.offset().seconds()) } else { 0 } }
    }

    fn zoned(&self, time: i64) -> Option<ZonedDateTime> {
        Some(Timestamp::from_second(time.div_euclid(1_000)).ok()?.to_zoned_datetime(self.zone.clone()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Schedule;

    fn at(time: &str) -> i64 {
        format!("{time}:00Z").parse::<Timestamp>().unwrap().as_millisecond()
    }

    #[track_caller]
    fn assert_runs(expression: &str, zone: &str, start: &str, expected: &[&str]) {
        let calendar = Schedule::cron(expression, zone).unwrap().calendar().unwrap();
        let mut due = calendar.after(at(start));
        for time in expected {
            let firing = calendar.fire(due, due.at + 1_500);
            assert_eq!(firing.due, at(time), "{expression}: {time}");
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
    fn the_dialect_is_as_documented() {
        for (expression, day) in [
            ("0 0 1-7 * MON", "01-11"),
            ("0 0 */2 * MON", "01-09"),
            ("0 0 1-7 * +MON", "02-01"),
            ("0 0 ? * mon#1", "02-01"),
            ("0 0 * * FRI#L", "01-29"),
            ("0 0 L * *", "01-31"),
            ("0 0 LW * *", "01-29"),
            ("0 0 16W * *", "01-15"),
            ("@weekly", "01-10"),
        ] {
            assert_runs(expression, "UTC", "2027-01-08T00:00", &[&format!("2027-{day}T00:00")]);
        }
        for expression in ["@reboot", "0/15 * * * *", "0 0 * * FRI-MON"] {
            assert!(Schedule::cron(expression, "UTC").is_err(), "{expression}");
        }
    }

    #[test]
    fn only_the_latest_missed_period_runs() {
        for (expression, now, due, next) in [
            ("0 2 * * *", "2027-01-04T09:00", "2027-01-04T02:00", "2027-01-05T02:00"),
            ("*/5 * * * *", "2028-01-01T00:07", "2028-01-01T00:05", "2028-01-01T00:10"),
        ] {
            let calendar = Schedule::cron(expression, "UTC").unwrap().calendar().unwrap();
            let firing = calendar.fire(calendar.after(at("2027-01-01T00:00")), at(now));
            assert_eq!((firing.due, firing.next.at), (at(due), at(next)));
        }
    }

    #[test]
    fn new_zone_rules_do_not_repeat_a_period() {
        // Almaty moved from UTC+6 to UTC+5.
        let [old, new] = ["Etc/GMT-6", "Asia/Almaty"]
            .map(|zone| Schedule::cron("0 9 1 * *", zone).unwrap().calendar().unwrap());
        let due = old.after(at("2024-03-15T00:00"));
        assert_eq!(new.fire(due, due.at).next.at, at("2024-05-01T04:00"));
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
