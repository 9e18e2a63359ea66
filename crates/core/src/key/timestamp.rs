//! Timestamps as producers write them. All results are nanoseconds since 1970.

use handstamp_flow::PLAUSIBLE_TIMES;
use time::OffsetDateTime;
use time::format_description::well_known::{Iso8601, Rfc2822, Rfc3339};

const SECOND: i128 = 1_000_000_000;

/// Parses a date and time with a zone: RFC 3339, RFC 2822, or ISO 8601, also with a space for `T` or
/// `UTC` or `GMT` for `Z`.
pub(crate) fn zoned(text: &str) -> Option<i128> {
    let iso = || {
        // Java appends the region to the offset: `+01:00[Europe/Paris]`.
        let text = text.split_once('[').map_or(text, |(time, _)| time);
        let text = text.replace("UTC", "Z").replace("GMT", "Z").replace("Z+", "+").replace("Z-", "-");
        let text = if text.contains('T') { text } else { text.replacen(' ', "T", 1) };
        OffsetDateTime::parse(&with_offset_colon(text.replace(' ', "")), &Iso8601::DEFAULT)
    };
    let time = OffsetDateTime::parse(text, &Rfc3339)
        .or_else(|_| iso())
        .or_else(|_| OffsetDateTime::parse(text, &Rfc2822));
    time.ok().map(OffsetDateTime::unix_timestamp_nanos)
}

/// Rewrites `12:00:00+0100` to `12:00:00+01:00`: ISO 8601 does not allow the basic and extended formats to mix.
fn with_offset_colon(mut text: String) -> String {
    if text.contains(':') && matches!(text.as_bytes(), [.., b'+' | b'-', _, _, b'0'..=b'9', b'0'..=b'9']) {
        text.insert(text.len() - 2, ':');
    }
    text
}

/// Parses a date or time without a zone, and returns the earliest instant that it can mean.
pub(super) fn earliest_local(text: &str) -> Option<i128> {
    zoned(&format!("{text}+14:00")).or_else(|| zoned(&format!("{text}T00:00:00+14:00")))
}

/// Parses a Unix time in seconds, milliseconds, microseconds or nanoseconds. A fraction is dropped.
pub(super) fn unix(text: &str) -> Option<i128> {
    #[expect(clippy::cast_possible_truncation, reason = "the cast saturates, and the range is checked below")]
    let number = text.parse().or_else(|_| text.parse::<f64>().map(|number| number as i128)).ok()?;
    let units = [SECOND, 1_000_000, 1_000, 1].into_iter();
    let is_plausible =
        |time: &i128| i64::try_from(time / SECOND).is_ok_and(|seconds| PLAUSIBLE_TIMES.contains(&seconds));
    units.filter_map(|unit| number.checked_mul(unit)).find(is_plausible)
}
