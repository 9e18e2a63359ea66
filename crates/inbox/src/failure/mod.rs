//! Processing failures and their classification.

mod cancel_cause;
mod class;
mod condition;
mod marker;
mod reason;
mod text;

use std::error::Error;
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

#[doc(hidden)]
pub use self::cancel_cause::CancelCause;
#[cfg(feature = "postgres")]
pub(crate) use self::class::sqlstate;
pub(crate) use self::class::{Class, outcome_is_open};
pub(crate) use self::condition::{Condition, unless_denied};
pub use self::marker::{NotSent, Postponed, Rejection, RetryAfter, not_sent, postpone, reject, retry_after};
pub use self::reason::Reason;
pub use self::text::{describe, report};
pub use handstamp_core::error::{BoxError, storable};
use handstamp_core::escape::Escaped;
use handstamp_core::key::Key;
use handstamp_flow::Interruption;

/// An error processing a message. Nothing was committed, unless the kind is `CommitUnknown` or `TransactionEnded`.
#[derive(Clone)]
#[expect(clippy::struct_excessive_bools, reason = "they are independent observations")]
pub struct Failure {
    kind: FailureKind,
    /// Set if the kind is `Cancelled`.
    cancel_cause: Option<CancelCause>,
    error: Arc<dyn Error + Send + Sync>,
    breaks_connection: bool,
    uncertain: bool,
    retry_after: Option<Duration>,
    had_no_effect: bool,
    /// See [`handstamp_flow::CallEnd::needs_breaker`].
    pub(crate) needs_breaker: bool,
    /// See [`handstamp_flow::CallEnd::needs_lookup`].
    pub(crate) needs_lookup: bool,
    /// The reason for a dead letter, where the kind does not imply it.
    reason: Option<Reason>,
    /// The key of the message that was being processed, for the log.
    key: Option<Box<str>>,
}

/// The kind of a [`Failure`], which decides what happens next.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum FailureKind {
    /// The database or the connection failed. A worker retries indefinitely, unless `on_stuck = park` applies.
    Environment,
    /// The connection broke during COMMIT, so the outcome is unknown. Retrying is safe: the inbox detects a duplicate.
    CommitUnknown,
    /// The handler returned an error, panicked, timed out, or swallowed a database error. A worker retries up to
    /// `attempts`, then follows `on_failure`.
    Handler,
    /// The message can never be applied: it has no usable key, or its `when` cannot be evaluated.
    Key,
    /// The message can never be applied: an argument of the handler cannot be read from it.
    Decode,
    /// The handler returned [`reject`]. The message is parked without retries.
    Rejected,
    /// The handler committed or rolled back its inbox transaction. The consumer stops, because the handler's writes may
    /// be committed and a retry could duplicate them.
    TransactionEnded,
    /// The database lost acknowledged progress, after a restore or failover. The partition restarts from
    /// the stored progress.
    WentBack,
    /// The stored progress was reset, or belongs to an earlier topic of the same name.
    Superseded,
    /// The batch was cancelled or postponed, or the message must wait for earlier versions in a `sequence`, for another process's
    /// external call, or for a schema registry. Nothing was committed. Resubmit the message later.
    Cancelled,
    /// The configuration is invalid. The error text says what to change.
    Configuration,
}

impl FailureKind {
    /// Returns its name in metrics.
    #[doc(hidden)]
    pub fn label(self) -> &'static str {
        match self {
            Self::Environment => "environment",
            Self::CommitUnknown => "unknown",
            Self::Handler => "handler",
            Self::Key => "key",
            Self::Decode => "decode",
            Self::Rejected => "rejected",
            Self::TransactionEnded => "transaction_ended",
            Self::WentBack => "went_back",
            Self::Superseded => "superseded",
            Self::Cancelled => "cancelled",
            Self::Configuration => "configuration",
        }
    }
}

impl Failure {
    /// Returns whether a schema registry was unavailable.
    #[doc(hidden)]
    #[must_use]
    pub fn is_registry_outage(&self) -> bool {
        self.cancel_cause == Some(CancelCause::RegistryOutage)
    }

    #[doc(hidden)]
    pub fn cancelled(cause: CancelCause, error: impl Into<BoxError>) -> Self {
        Self { cancel_cause: Some(cause), ..Self::new(FailureKind::Cancelled, error) }
    }

    #[doc(hidden)]
    #[must_use]
    pub fn cancel_cause(&self) -> Option<CancelCause> {
        self.cancel_cause
    }

    /// See [`CancelCause::is_behind_waiting`].
    #[doc(hidden)]
    #[must_use]
    pub fn is_behind_waiting(&self) -> bool {
        self.cancel_cause.is_some_and(CancelCause::is_behind_waiting)
    }

    #[doc(hidden)]
    pub fn new(kind: FailureKind, error: impl Into<BoxError>) -> Self {
        Self {
            kind,
            cancel_cause: (kind == FailureKind::Cancelled).then_some(CancelCause::Interrupted),
            error: error.into().into(),
            breaks_connection: false,
            uncertain: false,
            retry_after: None,
            had_no_effect: false,
            needs_breaker: false,
            needs_lookup: false,
            reason: None,
            key: None,
        }
    }

    /// Wraps a database error from one of the inbox's own statements. It is never attributed to the message.
    #[doc(hidden)]
    pub fn environment(step: &'static str, error: sqlx::Error) -> Self {
        Self::at(FailureKind::Environment, step, error)
    }

    /// Reports a pool's timeout by its cause. The timeout remains the source, for callers that look for it.
    pub(crate) fn cannot_connect(step: &'static str, cause: &sqlx::Error) -> Self {
        let error = CannotConnect { step, cause: describe(cause), source: sqlx::Error::PoolTimedOut };
        Self { error: Arc::new(error), ..Self::environment(step, sqlx::Error::PoolTimedOut) }
    }

    pub(crate) fn at(kind: FailureKind, step: &'static str, source: sqlx::Error) -> Self {
        // An unrecognised error may mean a lost response, which would leave the connection out of sync.
        let class = Class::of_sqlx(&source);
        let breaks_connection = class.is_none_or(|class| class.breaks_connection);
        if kind == FailureKind::Environment
            && class.is_some_and(|class| class.kind == FailureKind::Configuration)
        {
            let error = WrongStatement(AtStep { step, source }.into());
            return Self { breaks_connection, ..Self::new(FailureKind::Configuration, error) };
        }
        let uncertain = false;
        Self {
            kind,
            cancel_cause: None,
            error: Arc::new(AtStep { step, source }),
            breaks_connection,
            uncertain,
            retry_after: None,
            had_no_effect: false,
            needs_breaker: false,
            needs_lookup: false,
            reason: None,
            key: None,
        }
    }

    pub(crate) fn with_reason(self, reason: Reason) -> Self {
        Self { reason: Some(reason), ..self }
    }

    pub(crate) fn with_retry_after(self, delay: Duration) -> Self {
        Self { retry_after: Some(delay), ..self }
    }

    pub(crate) fn with_key(self, key: Option<&Key>) -> Self {
        Self { key: key.map(|key| Escaped(key).to_string().into()), ..self }
    }

    /// Returns the key of the message that failed, escaped for the log.
    #[doc(hidden)]
    pub fn key(&self) -> Option<&str> {
        self.key.as_deref()
    }

    /// Returns the reason that a message is parked with after this failure. `None` if the message is not at fault.
    #[doc(hidden)]
    pub fn reason(&self) -> Option<Reason> {
        self.reason.or(match self.kind {
            FailureKind::Handler => Some(Reason::Failed),
            FailureKind::Key => Some(Reason::Key),
            FailureKind::Decode => Some(Reason::Decode),
            FailureKind::Rejected => Some(Reason::Rejected),
            FailureKind::TransactionEnded => Some(Reason::TransactionEnded),
            _ => None,
        })
    }

    /// Returns whether the connection must be discarded.
    pub(crate) fn breaks_connection(&self) -> bool {
        self.breaks_connection
    }

    /// Returns whether this is a handler error with no recognised cause in its chain.
    pub(crate) fn is_uncertain(&self) -> bool {
        self.uncertain
    }

    /// Returns whether the handler said that its external call had no effect, as with [`not_sent`].
    pub(crate) fn had_no_effect(&self) -> bool {
        self.had_no_effect
    }

    /// Returns the delay that the handler requested with [`retry_after`] or [`postpone`], up to a day.
    #[must_use]
    pub fn retry_after(&self) -> Option<Duration> {
        self.retry_after.map(|delay| delay.min(marker::MAX_DELAY))
    }

    /// Returns the whole delay of a [`postpone`].
    #[doc(hidden)]
    pub fn postponed_for(&self) -> Option<Duration> {
        self.retry_after.filter(|_| self.cancel_cause == Some(CancelCause::Postponed))
    }

    /// Turns a [`postpone`] into a [`retry_after`].
    pub(crate) fn count_postponement(&mut self) {
        if self.postponed_for().is_some() {
            (self.kind, self.cancel_cause) = (FailureKind::Handler, None);
        }
    }

    /// Returns the first error of this type among its causes.
    pub(crate) fn find<E: Error + 'static>(&self) -> Option<&E> {
        text::chain(&*self.error).find_map(<dyn Error>::downcast_ref)
    }

    /// Returns the text that the handler passed to [`reject`].
    pub(crate) fn rejection(&self) -> Option<String> {
        self.find::<marker::Marker>().map(ToString::to_string)
    }

    /// Returns the underlying error. After a handler has failed, that is the error it returned.
    #[must_use]
    pub fn get_ref(&self) -> &(dyn Error + Send + Sync + 'static) {
        &*self.error
    }

    /// Returns the kind of failure.
    #[must_use]
    pub fn kind(&self) -> FailureKind {
        self.kind
    }

    /// Returns whether retrying the message can succeed.
    #[must_use]
    pub fn is_retryable(&self) -> bool {
        use FailureKind::{Cancelled, CommitUnknown, Environment, Handler, Superseded, WentBack};
        matches!(self.kind, Environment | CommitUnknown | Handler | WentBack | Superseded | Cancelled)
    }
}

/// Prints the whole chain of causes.
impl fmt::Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(&report(&*self.error))
    }
}

/// Prints the message, because a `main` that returns an error shows its `Debug` form.
impl fmt::Debug for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", Escaped(self))
    }
}

impl Error for Failure {
    fn source(&self) -> Option<&(dyn Error + 'static)> {
        self.error.source()
    }
}

#[derive(Debug, thiserror::Error)]
#[error("{step}: {source}")]
struct AtStep {
    step: &'static str,
    source: sqlx::Error,
}

#[derive(Debug, thiserror::Error)]
#[error("{step}: cannot connect: {cause}")]
struct CannotConnect {
    step: &'static str,
    cause: String,
    source: sqlx::Error,
}

/// How sqlx's names for prepared statements begin.
#[cfg(feature = "postgres")]
pub(crate) const NAME_PREFIX: &str = "sqlx_s_";

#[derive(Debug, thiserror::Error)]
#[error(
    "the server has lost or confused this connection's prepared statements, so the wrong one could run: use PgBouncer \
     1.21 or newer with `max_prepared_statements` above 0, and do not run `DEALLOCATE` or `DISCARD` on the pool ({0})"
)]
struct WrongStatement(#[source] BoxError);

/// The worker rolled back a handler call because of its lock waits.
#[derive(Debug, thiserror::Error)]
#[error("{}", match .0 {
    Interruption::LockWait => "the handler waited too long for a lock that another transaction holds",
    Interruption::Unobserved => "no second connection could confirm that the handler met no lock timeout",
})]
pub(crate) struct LockConflict(pub(crate) Interruption);

/// A recorded statement affected another number of rows than its handler expected.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub(crate) struct UnexpectedRows(pub(crate) String);

/// The handler panicked.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub(crate) struct Panicked(pub(crate) String);
