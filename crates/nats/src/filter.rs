//! Compares subject filters.

use serde::{Deserialize, Serialize};

/// The subjects that match any of some patterns.
#[derive(Clone, Deserialize, Serialize)]
pub(crate) struct Filter(pub Vec<String>);

impl Filter {
    /// Reads a consumer's patterns. Without any, it receives every subject.
    pub fn of<'a>(patterns: impl IntoIterator<Item = &'a String>) -> Self {
        let patterns: Vec<String> = patterns.into_iter().cloned().collect();
        Self(if patterns.is_empty() { vec![">".to_owned()] } else { patterns })
    }

    pub fn covers(&self, other: &Self) -> bool {
        other.0.iter().all(|theirs| self.0.iter().any(|own| intersect(own, theirs).as_ref() == Some(theirs)))
    }

    /// Returns each pattern as a filter of its own.
    pub fn patterns(&self) -> impl Iterator<Item = Self> {
        self.0.iter().map(|pattern| Self(vec![pattern.clone()]))
    }

    pub fn matches(&self, subject: &[u8]) -> bool {
        self.0.iter().any(|pattern| {
            let mut tokens = subject.split(|&byte| byte == b'.');
            for expected in pattern.split('.') {
                match tokens.next() {
                    Some(_) if expected == ">" => return true,
                    Some(token) if expected == "*" || expected.as_bytes() == token => {}
                    _ => return false,
                }
            }
            tokens.next().is_none()
        })
    }

    pub fn intersection(&self, other: &Self) -> Self {
        Self(
            self.0
                .iter()
                .flat_map(|own| other.0.iter().filter_map(move |theirs| intersect(own, theirs)))
                .collect(),
        )
    }
}

fn intersect(left: &str, right: &str) -> Option<String> {
    match (left.split_once('.'), right.split_once('.')) {
        _ if left == ">" => Some(right.to_owned()),
        _ if right == ">" => Some(left.to_owned()),
        (Some(left), Some(right)) => {
            Some(format!("{}.{}", intersect(left.0, right.0)?, intersect(left.1, right.1)?))
        }
        (None, None) if left == "*" => Some(right.to_owned()),
        (None, None) if right == "*" || left == right => Some(left.to_owned()),
        _ => None,
    }
}
