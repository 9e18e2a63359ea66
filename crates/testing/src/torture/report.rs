use std::fmt;

/// The error returned by `torture`. Its message lists each trial that the handler failed.
#[derive(Clone, PartialEq, Eq)]
pub struct TortureError {
    pub(super) handler: &'static str,
    pub(super) faults: Vec<Fault>,
    pub(super) verdict: Verdict,
}

/// What the failed trials say about the handler.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Verdict {
    Unsafe,
    /// The trials stopped because the test's setup is incomplete.
    Misconfigured,
    /// No message changed what the closure reads.
    Unseen,
}

/// A failed trial.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Fault {
    /// The index of the message in the slice passed to `torture`.
    pub message: usize,
    /// The trial that failed.
    pub trial: Trial,
    /// The result and its likely cause.
    pub why: String,
}

/// A scenario in which `torture` runs a message.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum Trial {
    /// The handler was cancelled, as on a partition revocation or a timeout.
    CalledOff {
        /// The number of awaits before the cancellation.
        after: usize,
    },
    /// The handler had returned `Ok`, and its transaction was rolled back, as when the process or the connection dies
    /// before COMMIT.
    RolledBack,
    /// The message was first delivered, twice concurrently.
    Applied,
    /// The message was redelivered, as when the process dies before the offset is committed.
    Again,
    /// The message was redelivered in a final pass over all messages in reverse order.
    Backwards,
    /// The message ran in one transaction with all later messages, as under a backlog.
    Batched,
}

impl TortureError {
    /// Returns the failed trials in the order in which they ran.
    #[must_use]
    pub fn faults(&self) -> &[Fault] {
        &self.faults
    }
}

impl std::error::Error for TortureError {}

impl fmt::Display for TortureError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let verdict = match self.verdict {
            Verdict::Unsafe => "is not safe",
            Verdict::Misconfigured => {
                "could not be tested; if it submits a job, first call `register` for that job's handler"
            }
            Verdict::Unseen => "could not be tested",
        };
        write!(f, "the handler {} {verdict}:", self.handler)?;
        for Fault { message, trial, why } in &self.faults {
            write!(f, "\n- message {message}, {trial}: {why}")?;
        }
        Ok(())
    }
}

/// Matches `Display`, so that `unwrap` in a test prints a readable report.
impl fmt::Debug for TortureError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{self}")
    }
}

impl fmt::Display for Trial {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::CalledOff { after } => write!(f, "cancelled after {after} awaits"),
            Self::RolledBack => f.write_str("rolled back after the handler had returned"),
            Self::Applied => f.write_str("delivered twice concurrently"),
            Self::Batched => f.write_str("in one batch with the later messages"),
            Self::Again => f.write_str("redelivered"),
            Self::Backwards => f.write_str("redelivered after all other messages"),
        }
    }
}
