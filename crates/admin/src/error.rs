use std::fmt;
use std::process::ExitCode;

use handstamp_inbox::failure::Failure;

/// A command's exit code and a one-sentence error message that says what to do next.
#[derive(Debug)]
pub(super) struct CliError {
    text: String,
    code: u8,
}

impl CliError {
    /// Creates an error for a valid command that failed (exit code 1).
    pub(super) fn failed(text: impl Into<String>) -> Self {
        Self { text: text.into(), code: 1 }
    }

    /// Creates an error for invalid or missing arguments (exit code 2).
    pub(super) fn usage(text: impl Into<String>) -> Self {
        Self { text: text.into(), code: 2 }
    }

    pub(super) fn exit_code(&self) -> ExitCode {
        ExitCode::from(self.code)
    }
}

impl From<Failure> for CliError {
    fn from(failure: Failure) -> Self {
        Self::failed(failure.to_string())
    }
}

impl fmt::Display for CliError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.text)
    }
}
