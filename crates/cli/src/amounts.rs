//! Formats numbers and durations for people.

use std::fmt::Display;

/// Formats a non-negative integer with thousands separators.
pub(crate) fn number(value: impl Display) -> String {
    let mut text = value.to_string();
    for index in (1..text.len().saturating_sub(2)).rev().step_by(3) {
        text.insert(index, ',');
    }
    text
}

/// Formats a count and a noun that has a regular plural.
pub(crate) fn count(value: impl Display, noun: &str) -> String {
    let value = number(value);
    format!("{value} {noun}{}", if value == "1" { "" } else { "s" })
}

/// Formats seconds in the largest unit that fits twice.
pub(crate) fn duration(seconds: i64) -> String {
    match seconds {
        ..120 => format!("{} s", seconds.max(0)),
        120..7_200 => format!("{} min", seconds / 60),
        7_200..172_800 => format!("{} h", seconds / 3_600),
        _ => format!("{} days", seconds / 86_400),
    }
}
