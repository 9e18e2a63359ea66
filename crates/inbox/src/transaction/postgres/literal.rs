//! Formats values for the text queries, which have no parameters. No result contains a byte of its input but letters and
//! digits, and none depends on `standard_conforming_strings`.

use std::fmt::Write as _;

pub(super) const NULL: &str = "NULL";

pub(super) fn text(value: &str) -> String {
    let mut literal = String::with_capacity(4 * value.len() + 3) + "E'";
    for byte in value.bytes() {
        if byte.is_ascii_alphanumeric() {
            literal.push(byte.into());
        } else {
            let _ = write!(literal, r"\x{byte:02x}");
        }
    }
    literal + "'"
}

pub(super) fn bytes(value: Option<&[u8]>) -> String {
    value.map_or_else(|| NULL.to_owned(), |value| format!(r"E'\\x{}'", hex::encode(value)))
}

/// Formats bytes for an array in an escape string. The backslash is doubled once for each.
pub(super) fn element(value: &[u8]) -> String {
    format!(r"\\\\x{}", hex::encode(value))
}

/// The quotes give every number the parameter's type, and so every call one entry in `pg_stat_statements`.
pub(super) fn number(value: Option<i64>) -> String {
    value.map_or_else(|| NULL.to_owned(), |value| format!("'{value}'"))
}

pub(super) fn numbers(values: &[i64]) -> String {
    format!("'{{{}}}'", values.iter().map(i64::to_string).collect::<Vec<_>>().join(","))
}
