//! Errors that a handler returns to control retries and parking.

use std::error::Error;
use std::fmt;
use std::time::Duration;

use handstamp_core::error::BoxError;

/// The `source()` of each public error here, and the link that the runtime looks for.
///
/// `#[error(transparent)]`, `io::Error` and a boxed `anyhow::Error` or `eyre::Report` hide the error that they wrap,
/// but they all forward its `source()`.
#[derive(Debug, thiserror::Error)]
#[error("{source}")]
pub(super) struct Marker {
    pub(super) instruction: Instruction,
    source: BoxError,
}

#[derive(Clone, Copy, Debug)]
pub(super) enum Instruction {
    Reject,
    RetryAfter(Duration),
    Postpone(Duration),
    NotSent,
}

/// Creates an error that parks the message immediately instead of retrying it.
///
/// ```
/// # fn check(amount: i64) -> Result<(), handstamp::BoxError> {
/// if amount <= 0 {
///     return Err(handstamp::reject("the amount must be positive").into());
/// }
/// # Ok(()) }
/// # assert!(check(0).is_err());
/// ```
pub fn reject(error: impl Into<BoxError>) -> Rejection {
    Rejection(Marker { instruction: Instruction::Reject, source: error.into() })
}

/// The maximum delay for [`retry_after`].
pub(super) const MAX_DELAY: Duration = Duration::from_hours(24);

/// Creates an error that retries the message after `delay`, capped at one day, instead of the usual backoff.
///
/// The failure counts as an attempt. Messages ordered after this one also wait.
///
/// ```
/// # use std::time::Duration;
/// # fn check(busy: bool) -> Result<(), handstamp::BoxError> {
/// if busy {
///     return Err(handstamp::retry_after(Duration::from_secs(30), "the books are being closed").into());
/// }
/// # Ok(()) }
/// # assert!(check(true).is_err());
/// ```
pub fn retry_after(delay: Duration, error: impl Into<BoxError>) -> RetryAfter {
    RetryAfter {
        marker: Marker { instruction: Instruction::RetryAfter(delay.min(MAX_DELAY)), source: error.into() },
    }
}

/// Creates an error that rolls the handler back and calls it again after `delay`, without using an attempt or logging a
/// failure. The delay is at least a second.
///
/// A job waits as a timer. Any other message waits in its place for at most a day at a time, and so do those ordered after
/// it. For a dead letter, this acts as [`retry_after`].
///
/// ```
/// # use std::time::Duration;
/// # fn check(is_pending: bool) -> Result<(), handstamp::BoxError> {
/// if is_pending {
///     return Err(handstamp::postpone(Duration::from_secs(600)).into());
/// }
/// # Ok(()) }
/// # assert!(check(true).is_err());
/// ```
pub fn postpone(delay: Duration) -> Postponed {
    let instruction = Instruction::Postpone(delay.max(Duration::from_secs(1)));
    Postponed(Marker { instruction, source: "the handler postponed the message".into() })
}

/// The error returned by [`postpone`].
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub struct Postponed(#[source] Marker);

/// The error returned by [`retry_after`].
#[derive(Debug)]
pub struct RetryAfter {
    marker: Marker,
}

impl fmt::Display for RetryAfter {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(&self.marker, f)
    }
}

impl Error for RetryAfter {
    fn source(&self) -> Option<&(dyn Error + 'static)> {
        Some(&self.marker)
    }
}

/// Creates an error for an external call that certainly had no effect, such as a refused connection.
///
/// With `effect = lease(…)`, the worker then retries the message whatever `on_unknown` says. It takes every other error for
/// a call that may have acted, except [`reject`], [`retry_after`] and [`postpone`].
///
/// ```
/// # fn connect() -> Result<(), std::io::Error> { Err(std::io::ErrorKind::ConnectionRefused.into()) }
/// # fn charge() -> Result<(), handstamp::BoxError> {
/// connect().map_err(handstamp::not_sent)?;
/// # Ok(()) }
/// # assert!(charge().is_err());
/// ```
pub fn not_sent(error: impl Into<BoxError>) -> NotSent {
    NotSent(Marker { instruction: Instruction::NotSent, source: error.into() })
}

/// The error returned by [`not_sent`].
#[derive(Debug)]
pub struct NotSent(Marker);

impl fmt::Display for NotSent {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(&self.0, f)
    }
}

impl Error for NotSent {
    fn source(&self) -> Option<&(dyn Error + 'static)> {
        Some(&self.0)
    }
}

/// The error returned by [`reject`].
#[derive(Debug)]
pub struct Rejection(Marker);

impl fmt::Display for Rejection {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(&self.0, f)
    }
}

impl Error for Rejection {
    fn source(&self) -> Option<&(dyn Error + 'static)> {
        Some(&self.0)
    }
}
