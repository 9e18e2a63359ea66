//! Groups dead letters that failed in the same way.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use crate::printable::one_line;
use handstamp_inbox::waiting::{STOPPED, WaitingRow};

/// How many characters of an error are compared and shown.
const ERROR_WIDTH: usize = 300;

pub(super) struct ErrorGroup<'a> {
    pub(super) consumer: &'a str,
    pub(super) reason: &'a str,
    /// The error, with IDs and numbers masked if they differ within the group.
    pub(super) error: String,
    pub(super) letters: Vec<&'a WaitingRow>,
}

/// Groups by consumer, reason and most recent error. The largest group comes first, and those that only wait last.
pub(super) fn group(letters: &[WaitingRow]) -> Vec<ErrorGroup<'_>> {
    let mut groups = BTreeMap::new();
    for letter in letters {
        let (consumer, reason) = (&*letter.consumer, &*letter.reason);
        let text = letter.replay_error.as_ref().filter(|error| *error != STOPPED).unwrap_or(&letter.error);
        let (error, masked) = (one_line(text, ERROR_WIDTH), one_line(&mask(text), ERROR_WIDTH));
        let group = groups.entry((consumer, reason, masked.clone())).or_insert_with(|| ErrorGroup {
            consumer,
            reason,
            error: error.clone(),
            letters: Vec::new(),
        });
        if group.error != error {
            group.error = masked;
        }
        group.letters.push(letter);
    }
    let mut groups: Vec<_> = groups.into_values().collect();
    groups.sort_by_key(|group| {
        Reverse((group.letters.iter().any(|letter| letter.has_failed()), group.letters.len()))
    });
    groups
}

/// Replaces each word that contains a digit with `#`, unless it is a status code.
fn mask(error: &str) -> String {
    let is_separator = |char: char| !char.is_alphanumeric() && !matches!(char, '-' | '_');
    let (mut masked, mut is_code) = (String::new(), false);
    for piece in error.split_inclusive(is_separator) {
        let word = piece.trim_end_matches(is_separator);
        is_code |= word.len() == 3 && word.parse().is_ok_and(|code: u16| (400..600).contains(&code));
        masked.push_str(if !is_code && word.bytes().any(|byte| byte.is_ascii_digit()) { "#" } else { word });
        masked.push_str(&piece[word.len()..]);
        if !word.is_empty() {
            is_code = ["status", "code", "http"].iter().any(|label| word.eq_ignore_ascii_case(label));
        }
    }
    masked
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ids_are_masked_and_status_codes_are_kept() {
        assert_eq!(mask("order 0199aaaa-beef-7000 (é→17) is closed"), "order # (é→#) is closed");
        assert_eq!(mask("status: 503 for acct_12"), "status: 503 for #");
        assert_eq!(mask("order 17: the bank answered 404"), "order #: the bank answered 404");
    }
}
