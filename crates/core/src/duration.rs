//! Parses and formats durations. The attribute has its own copy, because the macro crate cannot depend on this one.

use std::time::Duration;

/// Each unit's length in milliseconds, and its names.
const UNITS: [(u64, &[&str]); 5] = [
    (1, &["ms"]),
    (1_000, &["s", "second", "seconds"]),
    (60_000, &["min", "minute", "minutes"]),
    (3_600_000, &["h", "hour", "hours"]),
    (86_400_000, &["d", "day", "days"]),
];

/// Parses a duration such as `30d`, `48h` or `7 days`.
pub fn parse(text: &str) -> Result<Duration, &'static str> {
    let invalid = "expected a duration such as 30d, 48h, 90min, 30s or 250ms";
    let (number, unit) = text.split_at(text.find(|char: char| !char.is_ascii_digit()).ok_or(invalid)?);
    let unit = unit.trim_start();
    let (factor, _) = UNITS.iter().find(|(_, names)| names.contains(&unit)).ok_or(invalid)?;
    let number: u64 = number.parse().map_err(|_| invalid)?;
    number.checked_mul(*factor).map(Duration::from_millis).ok_or(invalid)
}

/// Formats a duration in the largest unit that divides it exactly, such as `90 minutes`. [`parse`] accepts the result.
pub fn exact(duration: Duration) -> String {
    let milliseconds = duration.as_millis();
    let largest = UNITS.iter().rev().find_map(|(unit, names)| {
        let unit = u128::from(*unit);
        (milliseconds >= unit && milliseconds.is_multiple_of(unit)).then_some((milliseconds / unit, *names))
    });
    match largest {
        Some((1, [_, singular, _])) => format!("1 {singular}"),
        Some((count, [_, _, plural])) => format!("{count} {plural}"),
        _ => format!("{milliseconds} ms"),
    }
}

/// Formats a duration for the log, such as `30 s` or `14 d`.
pub fn compact(duration: Duration) -> String {
    let milliseconds = duration.as_millis();
    match milliseconds {
        0..1000 => format!("{milliseconds} ms"),
        _ if !milliseconds.is_multiple_of(1000) => format!("{:.1} s", duration.as_secs_f64()),
        _ if milliseconds.is_multiple_of(86_400_000) => format!("{} d", milliseconds / 86_400_000),
        _ if milliseconds.is_multiple_of(60_000) && milliseconds > 60_000 => {
            format!("{} min", milliseconds / 60_000)
        }
        _ => format!("{} s", milliseconds / 1000),
    }
}

/// Formats an age in seconds, rounded down to the largest unit that fits twice.
pub fn approximate(seconds: i64) -> String {
    match seconds {
        ..120 => format!("{} s", seconds.max(0)),
        120..7_200 => format!("{} min", seconds / 60),
        7_200..172_800 => format!("{} h", seconds / 3_600),
        _ => format!("{} days", seconds / 86_400),
    }
}

/// Formats a duration for the `retention` option, rounded up to whole days.
pub fn whole_days(duration: Duration) -> String {
    let seconds = duration.as_secs() + u64::from(duration.subsec_nanos() > 0);
    match seconds.div_ceil(86_400) {
        0 | 1 => "1 day".to_owned(),
        days => format!("{days} days"),
    }
}

/// Formats a retention period in days, or in whole hours if those do not add up to days.
pub fn days_or_hours(duration: Duration) -> String {
    let hours = duration.as_secs() / 3_600;
    if hours.is_multiple_of(24) { whole_days(duration) } else { format!("{hours} hours") }
}

/// Formats a retention period as a command-line argument, such as `30d` or `36h`, rounded up to whole hours.
pub fn argument(duration: Duration) -> String {
    let hours = duration.as_secs().div_ceil(3_600);
    if hours.is_multiple_of(24) { format!("{}d", hours / 24) } else { format!("{hours}h") }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parse_requires_a_number_and_a_unit() {
        assert_eq!(parse("30d"), Ok(Duration::from_hours(30 * 24)));
        assert_eq!(parse("48h"), Ok(Duration::from_hours(48)));
        assert_eq!(parse("90min"), Ok(Duration::from_mins(90)));
        for invalid in
            ["30", "d", "", "-1d", "1w", "1.5d", "99999999999999999999d", "18446744073709551615d", "1é"]
        {
            parse(invalid).unwrap_err();
        }
    }

    #[test]
    fn exact_uses_the_largest_unit_and_round_trips() {
        for (milliseconds, text) in [
            (604_800_000, "7 days"),
            (86_400_000, "1 day"),
            (3_600_000, "1 hour"),
            (5_400_000, "90 minutes"),
            (90_000, "90 seconds"),
            (250, "250 ms"),
            (1, "1 ms"),
            (0, "0 ms"),
        ] {
            assert_eq!(exact(Duration::from_millis(milliseconds)), text);
            assert_eq!(parse(text), Ok(Duration::from_millis(milliseconds)));
        }
    }

    #[test]
    fn compact_abbreviates_units() {
        for (milliseconds, text) in [
            (250, "250 ms"),
            (1500, "1.5 s"),
            (30_000, "30 s"),
            (60_000, "60 s"),
            (300_000, "5 min"),
            (1_209_600_000, "14 d"),
        ] {
            assert_eq!(compact(Duration::from_millis(milliseconds)), text);
        }
    }

    #[test]
    fn whole_days_rounds_up() {
        for (hours, days) in [(0, "1 day"), (24, "1 day"), (25, "2 days"), (48, "2 days")] {
            assert_eq!(whole_days(Duration::from_hours(hours)), days, "{hours}");
        }
        assert_eq!(whole_days(Duration::from_hours(24) + Duration::from_nanos(1)), "2 days");
    }
}
