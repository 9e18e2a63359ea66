//! The result of the checks in `citus`, which a build without PostgreSQL also names.

use std::fmt;

/// A Citus setup that workers refuse.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CitusRefusal {
    /// The setup.
    pub subject: String,
    /// Why it cannot work.
    pub reason: &'static str,
    /// The fix, as a sentence.
    pub remedy: String,
}

impl fmt::Display for CitusRefusal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}. {}", self.subject, self.reason, self.remedy)
    }
}
