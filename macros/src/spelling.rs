//! Suggestions for misspelt words.

/// Returns the closest known word within an edit distance of two.
pub fn nearest<'a>(word: &str, known: &[&'a str]) -> Option<&'a str> {
    let (edits, nearest) = known.iter().map(|known| (strsim::levenshtein(word, known), *known)).min()?;
    (edits <= 2 && edits < word.len()).then_some(nearest)
}

/// Formats a hint that lists the known words and suggests the closest.
pub fn suggest(word: &str, known: &[&str]) -> String {
    let listed = known.iter().map(|word| format!("`{word}`")).collect::<Vec<_>>().join(", ");
    match nearest(word, known) {
        Some(suggestion) => format!("did you mean `{suggestion}`? Expected one of {listed}"),
        None => format!("expected one of {listed}"),
    }
}

#[cfg(test)]
mod tests {
    use super::nearest;

    #[test]
    fn a_word_within_two_edits_gets_the_nearest() {
        let known = ["attempts", "key"];
        assert_eq!(["kye", "atempts"].map(|word| nearest(word, &known)), [Some("key"), Some("attempts")]);
    }

    #[test]
    fn a_word_that_is_far_from_all_gets_no_suggestion() {
        assert_eq!(nearest("colour", &["consumer", "key"]), None);
    }
}
