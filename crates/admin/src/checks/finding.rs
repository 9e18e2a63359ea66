use std::fmt;

use handstamp_inbox::calls::AbandonedCall;
use handstamp_inbox::failure::Failure;

/// How a finding affects the exactly-once guarantee.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) enum Severity {
    /// The guarantee holds.
    Ok,
    /// The guarantee holds, but there is an avoidable risk to this service or others.
    Warning,
    /// Messages can be lost, applied twice or never applied.
    Danger,
}

/// The result of one check.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Finding {
    /// How serious the finding is.
    pub(crate) severity: Severity,
    /// The check's stable, machine-readable name.
    pub(crate) check: &'static str,
    /// The object that was checked and its observed state.
    pub(crate) subject: String,
    /// The impact of that state.
    pub(crate) meaning: String,
    /// The suggested fix, or `None` if no action is needed.
    pub(crate) remedy: Option<String>,
    /// The records behind the finding.
    pub(crate) evidence: Option<Evidence>,
}

/// Identifies the records behind a finding, so that the console can link to them or list them.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Evidence {
    DeadLetters { consumer: String, blocks_messages: bool },
    RefusedEvents { consumer: String },
    Halt { consumer: String },
    Pause { consumer: String },
    AbandonedCalls(Vec<AbandonedCall>),
}

impl Severity {
    pub(crate) const fn as_str(self) -> &'static str {
        match self {
            Self::Ok => "ok",
            Self::Warning => "warning",
            Self::Danger => "danger",
        }
    }
}

impl fmt::Display for Severity {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(self.as_str())
    }
}

impl Finding {
    /// Creates a finding for a check that passed.
    pub(crate) fn ok(check: &'static str, subject: impl Into<String>, meaning: impl Into<String>) -> Self {
        Self {
            severity: Severity::Ok,
            check,
            subject: subject.into(),
            meaning: meaning.into(),
            remedy: None,
            evidence: None,
        }
    }

    /// Creates a finding that needs attention.
    pub(crate) fn warning(
        check: &'static str,
        subject: impl Into<String>,
        meaning: impl Into<String>,
        remedy: impl Into<String>,
    ) -> Self {
        Self { severity: Severity::Warning, remedy: Some(remedy.into()), ..Self::ok(check, subject, meaning) }
    }

    /// Creates a finding that needs immediate action.
    pub(crate) fn danger(
        check: &'static str,
        subject: impl Into<String>,
        meaning: impl Into<String>,
        remedy: impl Into<String>,
    ) -> Self {
        Self { severity: Severity::Danger, ..Self::warning(check, subject, meaning, remedy) }
    }

    /// Creates a warning for a check whose facts could not be loaded.
    pub(super) fn unchecked(check: &'static str, objects: &str, failure: &Failure) -> Self {
        let remedy = "Check the role's privileges and run `handstamp doctor` again";
        Self::warning(check, format!("the {objects} could not be checked"), failure.to_string(), remedy)
    }

    pub(super) fn with_evidence(self, evidence: Evidence) -> Self {
        Self { evidence: Some(evidence), ..self }
    }
}
