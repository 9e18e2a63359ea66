//! A warning about a handler's option.

use std::fmt;

use serde::{Deserialize, Serialize};

/// What an option does that its user may not expect. Heartbeats store it as JSON.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Deserialize, Serialize)]
pub struct Caveat {
    pub option: String,
    pub impact: String,
    pub remedy: String,
}

impl Caveat {
    pub(crate) fn new(option: &str, impact: &str, remedy: &str) -> Self {
        Self { option: option.to_owned(), impact: format!("`{option}` {impact}"), remedy: remedy.to_owned() }
    }
}

impl fmt::Display for Caveat {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}. {}", self.impact, self.remedy)
    }
}
