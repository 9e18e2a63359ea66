//! Suggestions for misspelt words.

/// Returns the closest known word within an edit distance of two.
pub fn nearest<'a>(word: &str, known: &[&'a str]) -> Option<&'a str> {
    let (edits, nearest) = known.iter().map(|known| (distance(word, known), *known)).min()?;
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

/// Returns the Levenshtein distance between two words.
fn distance(a: &str, b: &str) -> usize {
    let mut row: Vec<usize> = (0..=b.len()).collect();
    for (i, from) in a.bytes().enumerate() {
        let mut diagonal = std::mem::replace(&mut row[0], i + 1);
        for (j, to) in b.bytes().enumerate() {
            let changed = diagonal + usize::from(from != to);
            diagonal = row[j + 1];
            row[j + 1] = changed.min(row[j] + 1).min(diagonal + 1);
        }
    }
    row[b.len()]
}

#[cfg(test)]
mod tests {
    use super::{distance, nearest};

    #[test]
    fn distance_counts_edits() {
        let distances = [("", "key"), ("key", "key"), ("kye", "key"), ("atempts", "attempts")];
        assert_eq!(distances.map(|(a, b)| distance(a, b)), [3, 0, 2, 1]);
    }

    #[test]
    fn a_word_that_is_far_from_all_gets_no_suggestion() {
        assert_eq!(nearest("colour", &["consumer", "key"]), None);
    }
}
