//! Parses and formats durations. The attribute and the CLI accept the same ones.

use std::fmt;
use std::time::Duration;

/// Each unit's length in milliseconds, and its names.
const UNITS: [(u64, &[&str]); 5] = [
    (1, &["ms", "millisecond", "milliseconds"]),
    (1_000, &["s", "second", "seconds"]),
    (60_000, &["min", "minute", "minutes"]),
    (3_600_000, &["h", "hour", "hours"]),
    (86_400_000, &["d", "day", "days"]),
];

/// Why a text is not a duration.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum InvalidDuration {
    /// It is only this number.
    NoUnit(u64),
    TooLong,
    Malformed,
}

impl fmt::Display for InvalidDuration {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::TooLong => "the duration is too long",
            Self::NoUnit(_) | Self::Malformed => "expected a duration such as 30d, 48h, 90min, 30s or 250ms",
        })
    }
}

impl std::error::Error for InvalidDuration {}

/// Parses an integer and a unit, such as `30d` or `7 days`. The result's milliseconds fit a `u64`.
///
/// # Errors
/// Fails on any other text.
pub fn parse(text: &str) -> Result<Duration, InvalidDuration> {
    let text = text.trim();
    let (number, unit) = text.split_at(text.find(|c: char| !c.is_ascii_digit()).unwrap_or(text.len()));
    let number: u64 = number.parse().map_err(|_| InvalidDuration::Malformed)?;
    if unit.is_empty() {
        return Err(InvalidDuration::NoUnit(number));
    }
    let unit = UNITS.iter().find(|(_, names)| names.contains(&unit.trim_start()));
    let (factor, _) = unit.ok_or(InvalidDuration::Malformed)?;
    number.checked_mul(*factor).map(Duration::from_millis).ok_or(InvalidDuration::TooLong)
}

/// Formats a duration in the largest unit that divides it exactly, such as `90 minutes`. [`parse`] accepts the result.
#[must_use]
pub fn exact(duration: Duration) -> String {
    let milliseconds = duration.as_millis();
    let largest = UNITS[1..].iter().rev().find_map(|(unit, names)| {
        let unit = u128::from(*unit);
        (milliseconds >= unit && milliseconds.is_multiple_of(unit)).then_some((milliseconds / unit, *names))
    });
    match largest {
        Some((1, [_, singular, _])) => format!("1 {singular}"),
        Some((count, [_, _, plural])) => format!("{count} {plural}"),
        _ => format!("{milliseconds} ms"),
    }
}

/// Formats an age in seconds, rounded down to the largest unit that fits twice.
#[must_use]
pub fn approximate(seconds: i64) -> String {
    match seconds {
        ..120 => format!("{} s", seconds.max(0)),
        120..7_200 => format!("{} min", seconds / 60),
        7_200..172_800 => format!("{} h", seconds / 3_600),
        _ => format!("{} days", seconds / 86_400),
    }
}

/// Formats a duration for the `retention` option, rounded up to whole days.
#[must_use]
pub fn whole_days(duration: Duration) -> String {
    let seconds = duration.as_secs() + u64::from(duration.subsec_nanos() > 0);
    match seconds.div_ceil(86_400) {
        0 | 1 => "1 day".to_owned(),
        days => format!("{days} days"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_unit_parses_short_and_long_with_or_without_a_space() {
        for (texts, milliseconds) in [
            (["500ms", "500 milliseconds"], 500),
            (["30s", "30 seconds"], 30_000),
            (["1min", "1 minute"], 60_000),
            (["2 h", "2hours"], 7_200_000),
            (["1d", " 1 day "], 86_400_000),
        ] {
            assert_eq!(texts.map(parse), [Ok(Duration::from_millis(milliseconds)); 2], "{texts:?}");
        }
    }

    #[test]
    fn parse_requires_an_integer_and_a_unit() {
        assert_eq!(parse("30"), Err(InvalidDuration::NoUnit(30)));
        assert_eq!(parse("18446744073709551615d"), Err(InvalidDuration::TooLong));
        for text in ["d", "", "-1d", "1w", "1.5d", "99999999999999999999d", "1é"] {
            assert_eq!(parse(text), Err(InvalidDuration::Malformed), "{text:?}");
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
    fn whole_days_rounds_up() {
        for (hours, days) in [(0, "1 day"), (24, "1 day"), (25, "2 days"), (48, "2 days")] {
            assert_eq!(whole_days(Duration::from_hours(hours)), days, "{hours}");
        }
        assert_eq!(whole_days(Duration::from_hours(24) + Duration::from_nanos(1)), "2 days");
    }
}
