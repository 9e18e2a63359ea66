use handstamp_core::escape::needs_escape;
use handstamp_core::message::Headers;
use handstamp_inbox::calls::without_doubt;

/// The longest name of a Kafka topic, so that a list prints any of those whole.
pub(super) const TOPIC_WIDTH: usize = 249;

/// Escapes invalid UTF-8 and characters that are unsafe in a terminal. Keeps newlines and tabs.
pub(super) fn printable(bytes: &[u8]) -> String {
    let mut out = String::with_capacity(bytes.len());
    for chunk in bytes.utf8_chunks() {
        for char in chunk.valid().chars() {
            match char {
                '\n' | '\t' => out.push(char),
                char if needs_escape(char) => out.extend(char.escape_default()),
                char => out.push(char),
            }
        }
        out.extend(chunk.invalid().escape_ascii().map(char::from));
    }
    out
}

/// Collapses text to one line and truncates it to `limit` characters.
pub(super) fn one_line(text: &str, limit: usize) -> String {
    let text = printable(text.as_bytes()).split_whitespace().collect::<Vec<_>>().join(" ");
    match text.char_indices().nth(limit) {
        Some((end, _)) => format!("{}…", &text[..end]),
        None => text,
    }
}

/// Escapes text to one line without shortening it, so that an operator can paste it into a filter.
pub(super) fn whole_line(text: &str) -> String {
    printable(text.as_bytes()).replace('\n', "\\n").replace('\t', "\\t")
}

/// Shortens an error for a table. It cuts out the middle, because a chain of errors ends with its cause.
pub(super) fn short_error(error: &str) -> String {
    error_within(error, 100)
}

/// Like [`short_error`], for a column of `width` characters.
pub(super) fn error_within(error: &str, width: usize) -> String {
    let (head, tail) = (width * 3 / 10, width * 7 / 10);
    let mut chars: Vec<_> = one_line(without_doubt(error), usize::MAX).chars().collect();
    if chars.len() > head + tail {
        let end = chars.len() - tail;
        // Backticks come in pairs, which the console shows as code.
        let is_unpaired = chars[head..end].iter().filter(|char| **char == '`').count() % 2 == 1;
        chars.splice(head..end, ['…'].into_iter().chain(is_unpaired.then_some('`')));
    }
    chars.into_iter().collect()
}

/// Converts bytes to JSON losslessly: `{"text": …}` for UTF-8, and `{"hex": …}` otherwise.
pub(super) fn lossless(bytes: &[u8]) -> serde_json::Value {
    match str::from_utf8(bytes) {
        Ok(text) => serde_json::json!({ "text": text }),
        Err(_) => serde_json::json!({ "hex": hex::encode(bytes) }),
    }
}

/// Converts headers to a JSON array of [`lossless`] names and values.
pub(super) fn lossless_headers(headers: &Headers) -> serde_json::Value {
    headers
        .iter()
        .map(|(name, value)| serde_json::json!({ "name": lossless(name), "value": value.map(lossless) }))
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_payload_cannot_drive_the_terminal() {
        assert_eq!(printable("né\n\u{1b}[2J\u{9b}\r".as_bytes()), "né\n\\u{1b}[2J\\u{9b}\\r");
    }

    #[test]
    fn only_invalid_utf_8_is_escaped() {
        assert_eq!(printable(b"a\xff\x00b"), r"a\xff\u{0}b");
    }

    #[test]
    fn an_error_of_many_lines_fits_into_a_table() {
        assert_eq!(one_line("a\n  b\tc", 10), "a b c");
        assert_eq!(one_line("ééééé", 3), "ééé…");
    }

    #[test]
    fn a_long_error_keeps_its_cause() {
        let short = short_error(&format!("charging {}: connection refused", "é".repeat(200)));
        assert!(short.starts_with("charging") && short.ends_with("connection refused"), "{short}");
        assert_eq!(short.chars().count(), 101);
        assert_eq!(short_error(&format!("`{0}` failed: {0}", "x".repeat(90))).matches('`').count(), 2);
        assert_eq!(
            short_error("no `x` (42703) (`failed` after a call that may have taken effect)"),
            "no `x` (42703)"
        );
    }

    #[test]
    fn no_byte_is_lost_in_json() {
        assert_eq!(lossless("é\0".as_bytes()), serde_json::json!({ "text": "é\0" }));
        assert_eq!(lossless(b"a\xff"), serde_json::json!({ "hex": "61ff" }));
    }
}
