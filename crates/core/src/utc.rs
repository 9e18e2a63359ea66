//! Formats and parses times for operators.

use time::OffsetDateTime;
use time::format_description::well_known::Rfc3339;

/// Formats Unix seconds as an RFC 3339 timestamp.
#[must_use]
pub fn utc(seconds: i64) -> String {
    rfc3339(i128::from(seconds) * 1_000_000_000).unwrap_or_else(|| format!("{seconds} s"))
}

/// Formats Unix nanoseconds. Returns `None` outside the years 0 to 9999.
#[must_use]
pub fn rfc3339(nanoseconds: i128) -> Option<String> {
    OffsetDateTime::from_unix_timestamp_nanos(nanoseconds).ok()?.format(&Rfc3339).ok()
}

/// Parses an RFC 3339 timestamp to Unix seconds.
pub fn parse(text: &str) -> Result<i64, String> {
    let time = OffsetDateTime::parse(text.trim(), &Rfc3339);
    time.map(OffsetDateTime::unix_timestamp).map_err(|_| {
        "expected a time with its zone, such as 2027-01-08T02:30:00Z or 2027-01-08T03:30:00+01:00".to_owned()
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unix_seconds_format_as_rfc_3339() {
        for (seconds, text) in [
            (0, "1970-01-01T00:00:00Z"),
            (-1, "1969-12-31T23:59:59Z"),
            (951_782_399, "2000-02-28T23:59:59Z"),
            (951_782_400, "2000-02-29T00:00:00Z"),
            (951_868_800, "2000-03-01T00:00:00Z"),
            (1_577_836_800, "2020-01-01T00:00:00Z"),
            (1_709_209_845, "2024-02-29T12:30:45Z"),
            (4_107_542_400, "2100-03-01T00:00:00Z"),
        ] {
            assert_eq!(utc(seconds), text);
        }
    }
}
