use std::time::Duration;

/// Each unit's length in milliseconds, and its names.
const UNITS: [(u64, &[&str]); 5] = [
    (1, &["ms"]),
    (1_000, &["s", "second", "seconds"]),
    (60_000, &["min", "minute", "minutes"]),
    (3_600_000, &["h", "hour", "hours"]),
    (86_400_000, &["d", "day", "days"]),
];

/// Parses a duration argument such as `30d`, `48h` or `"7 days"`.
pub(super) fn parse_duration(text: &str) -> Result<Duration, &'static str> {
    let wrong = "expected a duration such as 30d, 48h, 90min, 30s or 250ms";
    let (number, unit) = text.split_at(text.find(|char: char| !char.is_ascii_digit()).ok_or(wrong)?);
    let unit = unit.trim_start();
    let (factor, _) = UNITS.iter().find(|(_, names)| names.contains(&unit)).ok_or(wrong)?;
    let number: u64 = number.parse().map_err(|_| wrong)?;
    number.checked_mul(*factor).map(Duration::from_millis).ok_or(wrong)
}

#[cfg(test)]
mod tests {
    use super::*;
    use handstamp_inbox::retention::spelled;

    #[test]
    fn durations_are_numbers_with_a_unit() {
        assert_eq!(parse_duration("30d"), Ok(Duration::from_hours(30 * 24)));
        assert_eq!(parse_duration("48h"), Ok(Duration::from_hours(48)));
        assert_eq!(parse_duration("90min"), Ok(Duration::from_mins(90)));
        for wrong in
            ["30", "d", "", "-1d", "1w", "1.5d", "99999999999999999999d", "18446744073709551615d", "1é"]
        {
            parse_duration(wrong).unwrap_err();
        }
    }

    /// The CLI accepts the durations that it prints.
    #[test]
    fn printed_durations_can_be_parsed() {
        for text in ["1 day", "14 days", "1 hour", "90 minutes", "45 seconds", "250 ms"] {
            assert_eq!(spelled(parse_duration(text).unwrap()), text);
        }
    }
}
