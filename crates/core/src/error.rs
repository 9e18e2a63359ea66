//! Boxed errors, and their formatting for storage.

use std::error::Error;

/// A type-erased error. Handler errors are converted to this type.
pub type BoxError = Box<dyn Error + Send + Sync>;

/// The maximum length of a dead letter's error text, in bytes.
const MAX_ERROR_BYTES: usize = 8 * 1024;

/// Formats an error and its sources for storage. See `storable`.
pub fn report(error: &(dyn Error + 'static)) -> String {
    let mut text = error.to_string();
    let mut cause = error.source();
    while let Some(error) = cause {
        let next = error.to_string();
        // Many errors print their cause themselves.
        if !text.contains(&next) {
            text.push_str(": ");
            text.push_str(&next);
        }
        cause = error.source();
    }
    storable(&text)
}

/// Truncates the text and replaces NUL, which PostgreSQL's `text` type cannot hold.
pub fn storable(text: &str) -> String {
    let mut text = text.replace('\0', "\u{fffd}");
    text.truncate(text.floor_char_boundary(MAX_ERROR_BYTES));
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn causes_are_reported_once() {
        let error = anyhow::anyhow!("disk full").context("writing").context("crediting");
        assert_eq!(report(&*error), "crediting: writing: disk full");
        let error = sqlx::Error::Io(std::io::Error::other("reset"));
        assert_eq!(report(&error), "error communicating with database: reset");
    }

    #[test]
    fn any_error_can_be_stored() {
        let text = storable(&format!("a\0b{}", "é".repeat(MAX_ERROR_BYTES)));
        assert!(text.starts_with("a\u{fffd}b") && text.len() <= MAX_ERROR_BYTES);
    }
}
