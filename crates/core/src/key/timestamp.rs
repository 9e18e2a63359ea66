//! Timestamps as producers write them. All results are nanoseconds since 1970.

use handstamp_flow::PLAUSIBLE_TIMES;
use time::OffsetDateTime;
use time::format_description::well_known::{Iso8601, Rfc2822, Rfc3339};

use super::canonical_number;

const SECOND: i128 = 1_000_000_000;
/// .NET counts ticks of 100 nanoseconds from the year 1.
const TICKS_IN_1970: i128 = 621_355_968_000_000_000;

/// Parses any spelling of a time that means one instant.
pub(crate) fn read(text: &str) -> Option<i128> {
    unix(text).or_else(|| zoned(text)).or_else(|| zoned(&standard_layout(text)?)).or_else(|| microsoft(text))
}

/// Parses a date and time with a zone: RFC 3339, RFC 2822, or ISO 8601, also with a space for `T` or
/// `UTC` or `GMT` for `Z`.
fn zoned(text: &str) -> Option<i128> {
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

/// Rewrites the layouts of Java's `Date`, Go's `Time`, NServiceBus and Wolverine for [`zoned`].
fn standard_layout(text: &str) -> Option<String> {
    Some(match text.split(' ').collect::<Vec<_>>()[..] {
        // Other abbreviations, such as CST, have several meanings.
        [_, month, day, time, "UTC" | "GMT", year] => format!("{day} {month} {year} {time} +0000"),
        // Go appends the zone's name and a monotonic reading.
        [date, time, offset, _, ..] if offset.starts_with(['+', '-']) => format!("{date} {time}{offset}"),
        [date, time, zone] => {
            let (seconds, fraction) = time.split_at_checked("hh:mm:ss".len())?;
            format!("{date} {seconds}.{}{zone}", fraction.strip_prefix(':')?)
        }
        _ => return None,
    })
}

/// Parses `/Date(1738166400000+0100)/`, whose milliseconds are in UTC whatever the offset.
fn microsoft(text: &str) -> Option<i128> {
    unix(text.strip_circumfix("/Date(", ")/")?.split(['+', '-']).next()?)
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

/// Parses .NET's ticks, or a Unix time in seconds, milliseconds, microseconds or nanoseconds, with any fraction.
///
/// As nanoseconds, ticks would be a time around 1990, which no producer writes in that unit.
pub(super) fn unix(text: &str) -> Option<i128> {
    let decimal = decimal(text)?;
    let (whole, fraction) = decimal.split_once('.').unwrap_or((&decimal, ""));
    let whole = i128::from(whole.parse::<i64>().ok()?);
    let billionths: i128 = format!("{fraction:0<9.9}").parse().ok()?;
    let ticks = (whole - TICKS_IN_1970) * 100;
    let units = [SECOND, 1_000_000, 1_000, 1].map(|unit| whole * unit + billionths * unit / SECOND);
    let is_plausible =
        |time: &i128| i64::try_from(time / SECOND).is_ok_and(|seconds| PLAUSIBLE_TIMES.contains(&seconds));
    std::iter::once(ticks).chain(units).find(is_plausible)
}

/// Returns the shortest exact spelling of a number, such as `2` for `2.0`, or `None` if `text` is no number.
pub(crate) fn decimal(text: &str) -> Option<String> {
    let text = text.trim_prefix('+');
    let is_number = text.starts_with(|first: char| first.is_ascii_digit()) && text.parse::<f64>().is_ok();
    is_number.then(|| canonical_number(text)).flatten()
}
