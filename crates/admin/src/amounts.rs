//! Formats numbers for people.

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
