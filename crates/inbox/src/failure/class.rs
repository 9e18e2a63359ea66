//! Classifies errors by SQLSTATE and type. The server localises the text of all but its internal errors.

use std::borrow::Cow;
use std::error::Error;
use std::io;
use std::time::Duration;

use sqlx::error::DatabaseError;

use super::marker::{Instruction, Marker};
use super::text::chain;
use super::{Failure, FailureKind, LockConflict, UnexpectedRows};
use crate::failure;
use handstamp_core::error::BoxError;
use handstamp_flow::Interruption;

/// The classification of an error chain.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Class {
    pub kind: FailureKind,
    /// Whether the connection must be discarded.
    pub(crate) breaks_connection: bool,
    /// The retry delay that the handler requested.
    pub retry_after: Option<Duration>,
    /// Whether the handler gave an instruction, which says that its external call had no effect.
    pub had_no_effect: bool,
}

impl Class {
    const HANDLER: Self = Self::new(FailureKind::Handler);
    const NOT_SENT: Self = Self { had_no_effect: true, ..Self::HANDLER };
    const REJECTED: Self = Self { kind: FailureKind::Rejected, ..Self::NOT_SENT };
    const CONTENTION: Self = Self::new(FailureKind::Environment);
    const BROKEN: Self = Self { breaks_connection: true, ..Self::CONTENTION };

    const fn new(kind: FailureKind) -> Self {
        Self { kind, breaks_connection: false, retry_after: None, had_no_effect: false }
    }

    /// Classifies a chain of errors. The outermost recognised link decides the kind, and any link can add a delay or
    /// say that the call had no effect.
    fn of(error: &(dyn Error + 'static)) -> Option<Self> {
        chain(error).filter_map(Self::of_link).reduce(|outer, inner| Self {
            retry_after: outer.retry_after.or(inner.retry_after),
            had_no_effect: outer.had_no_effect || inner.had_no_effect,
            ..outer
        })
    }

    /// Returns whether an error is neither an outage nor one of the instructions in [`super::marker`].
    #[cfg(feature = "axum")]
    pub(crate) fn is_plain(error: &(dyn Error + 'static)) -> bool {
        Self::of(error).is_none_or(|class| class == Self::HANDLER)
    }

    fn of_link(error: &(dyn Error + 'static)) -> Option<Self> {
        if let Some(marker) = error.downcast_ref::<Marker>() {
            return Some(match marker.instruction {
                Instruction::Reject => Self::REJECTED,
                Instruction::RetryAfter(delay) => Self { retry_after: Some(delay), ..Self::NOT_SENT },
                Instruction::Postpone(delay) => {
                    Self { kind: FailureKind::Cancelled, retry_after: Some(delay), ..Self::NOT_SENT }
                }
                Instruction::NotSent => Self::NOT_SENT,
            });
        }
        if let Some(error) = error.downcast_ref::<sqlx::Error>() {
            return Self::of_sqlx(error);
        }
        // The source of an `sqlx::Error::Database` that a transparent wrapper hides.
        if let Some(error) = error.downcast_ref::<Box<dyn DatabaseError>>() {
            return Some(Self::of_database(&**error));
        }
        #[cfg(feature = "postgres")]
        if let Some(error) = error.downcast_ref::<sqlx::postgres::PgDatabaseError>() {
            return Some(Self::of_database(error));
        }
        #[cfg(feature = "sqlite")]
        if let Some(error) = error.downcast_ref::<sqlx::sqlite::SqliteError>() {
            return Some(Self::of_database(error));
        }
        is_hidden_connection_error(error).then_some(Self::BROKEN)
    }

    pub(crate) fn of_sqlx(error: &sqlx::Error) -> Option<Self> {
        use sqlx::Error::{BeginFailed, Io, PoolClosed, PoolTimedOut, Tls, WorkerCrashed};
        match error {
            sqlx::Error::Database(error) => Some(Self::of_database(&**error)),
            Io(_) | Tls(_) | PoolTimedOut | PoolClosed | WorkerCrashed | BeginFailed => Some(Self::BROKEN),
            _ => None,
        }
    }

    fn of_database(error: &dyn DatabaseError) -> Self {
        #[cfg(feature = "sqlite")]
        if error.try_downcast_ref::<sqlx::sqlite::SqliteError>().is_some() {
            let code = error.code().and_then(|code| code.parse().ok());
            return code.map_or(Self::HANDLER, Self::of_sqlite_code);
        }
        #[cfg(feature = "postgres")]
        if let Some(error) = error.try_downcast_ref::<sqlx::postgres::PgDatabaseError>() {
            match (error.code(), error.routine()) {
                // A schema change invalidated a statement that this connection has prepared.
                (_, Some("RevalidateCachedQuery")) => return Self::BROKEN,
                // It dropped a type whose id this connection remembers. Extensions use the same code for bad data.
                ("XX000", _) if error.message().starts_with("cache lookup failed for type") => {
                    return Self::BROKEN;
                }
                // The backend's statements are not those that this connection prepared, so the next may be another's.
                ("26000" | "42P05", _) if error.message().contains(failure::NAME_PREFIX) => {
                    return Self { breaks_connection: true, ..Self::new(FailureKind::Configuration) };
                }
                // Parameters of the wrong number or encoding. PgBouncer reports outages with this code, but no routine.
                ("08P01", Some(routine)) if routine == "exec_bind_message" || routine.starts_with("pq_") => {
                    return Self::HANDLER;
                }
                _ => {}
            }
        }
        error.code().map_or(Self::HANDLER, |code| Self::of_sqlstate(&code))
    }

    fn of_sqlstate(code: &str) -> Self {
        match code {
            // Serialization failure, deadlock, lock not available: contention with another transaction.
            "40001" | "40P01" | "55P03" => Self::CONTENTION,
            // Shutdown, cannot connect now, idle session timeout, or read-only: after a failover, an existing
            // connection may point to a standby.
            "57P01" | "57P02" | "57P03" | "57P04" | "57P05" | "25006" => Self::BROKEN,
            _ => match code.get(..2) {
                // Connection, resources, system.
                Some("08" | "53" | "58") => Self::BROKEN,
                _ => Self::HANDLER,
            },
        }
    }

    #[cfg(feature = "sqlite")]
    fn of_sqlite_code(extended: u32) -> Self {
        match extended & 0xff {
            // BUSY, LOCKED, PROTOCOL (the locking protocol of WAL).
            5 | 6 | 15 => Self::CONTENTION,
            // NOMEM, READONLY, IOERR, FULL, CANTOPEN: SQLite may have rolled back by itself.
            7 | 8 | 10 | 13 | 14 => Self::BROKEN,
            _ => Self::HANDLER,
        }
    }
}

/// Returns whether this is a transparent wrapper around one of sqlx's connection errors.
///
/// These have no source of a distinctive type. Only their text is left, so this compares it with the text that sqlx
/// gives each of them for the same source.
fn is_hidden_connection_error(error: &dyn Error) -> bool {
    use sqlx::Error::{BeginFailed, Io, PoolClosed, PoolTimedOut, Tls, WorkerCrashed};
    let candidates = match error.source().map(ToString::to_string) {
        Some(source) => vec![Io(io::Error::other(source.clone())), Tls(source.into())],
        None => vec![PoolTimedOut, PoolClosed, WorkerCrashed, BeginFailed],
    };
    let text = error.to_string();
    candidates.iter().any(|candidate| candidate.to_string() == text)
}

/// Returns whether a COMMIT error leaves the outcome unknown. A transaction-level error from the server, such as a
/// deferred constraint violation or a deadlock, means that it rolled back.
pub(crate) fn outcome_is_open(error: &sqlx::Error) -> bool {
    let sqlx::Error::Database(error) = error else {
        return true;
    };
    #[cfg(feature = "sqlite")]
    if error.try_downcast_ref::<sqlx::sqlite::SqliteError>().is_some() {
        return Class::of_database(&**error).breaks_connection;
    }
    let code = error.code().unwrap_or_default();
    code.is_empty() || ["08", "57P", "58", "XX"].iter().any(|class| code.starts_with(class))
}

/// Returns the code of the first database error in a chain.
pub(crate) fn sqlstate<'a>(error: &'a (dyn Error + 'static)) -> Option<Cow<'a, str>> {
    chain(error).find_map(|error| {
        #[cfg(feature = "postgres")]
        if let Some(error) = error.downcast_ref::<sqlx::postgres::PgDatabaseError>() {
            return Some(error.code().into());
        }
        error.downcast_ref::<Box<dyn DatabaseError>>()?.code()
    })
}

impl Failure {
    pub(super) fn sqlstate(&self) -> Option<Cow<'_, str>> {
        sqlstate(&*self.error)
    }

    pub(crate) fn is_serialization_failure(&self) -> bool {
        self.kind == FailureKind::Environment && self.sqlstate().as_deref() == Some("40001")
    }

    /// Returns whether a schema change has invalidated a statement or a type that the connection had cached.
    pub(crate) fn is_stale_statement(&self) -> bool {
        self.kind == FailureKind::Environment
            && self.breaks_connection
            && matches!(self.sqlstate().as_deref(), Some("0A000" | "XX000"))
    }

    /// Returns whether the connection's cached types could have caused a handler's error. A handler can hide a statement's
    /// error, but not that it `was_aborted`.
    pub(crate) fn may_be_stale(&self, was_aborted: bool) -> bool {
        self.kind == FailureKind::Handler
            && (was_aborted || self.sqlstate().is_some())
            && !self.describes_data()
    }

    /// Returns whether a statement failed as it does when it binds a type that has lost its name to another.
    pub(crate) fn is_type_mismatch(&self) -> bool {
        matches!(self.sqlstate().as_deref(), Some("42804" | "42846" | "42883"))
    }

    /// Returns whether this is a serialization failure, a deadlock or a lock wait.
    pub(crate) fn is_conflict(&self) -> bool {
        self.kind == FailureKind::Environment
            && (self.error.is::<LockConflict>()
                || self.sqlstate().is_some_and(|code| Class::of_sqlstate(&code) == Class::CONTENTION))
    }

    /// Returns whether the error describes the message or the rows that it needs, and so says nothing about an outage.
    pub(crate) fn describes_data(&self) -> bool {
        let error: &(dyn Error + 'static) = &*self.error;
        let is_missing_row = chain(error).any(|error| {
            #[cfg(feature = "sea-orm")]
            if let Some(
                sea_orm::DbErr::RecordNotFound(_)
                | sea_orm::DbErr::RecordNotUpdated
                | sea_orm::DbErr::RecordNotInserted,
            ) = error.downcast_ref()
            {
                return true;
            }
            matches!(error.downcast_ref(), Some(sqlx::Error::RowNotFound)) || error.is::<UnexpectedRows>()
        });
        is_missing_row
            || self.sqlstate().is_some_and(|code| match code.get(..2).filter(|_| code.len() == 5) {
                // Cardinality, data exception, constraint, triggered change, check option, and PL/pgSQL's RAISE.
                Some(class) => ["21", "22", "23", "27", "44", "P0"].contains(&class),
                // SQLite's TOOBIG, CONSTRAINT and MISMATCH.
                None => code.parse::<u32>().is_ok_and(|extended| (18..=20).contains(&(extended & 0xff))),
            })
    }

    /// Returns whether the worker could not watch the handler's lock waits.
    pub(crate) fn is_unobserved(&self) -> bool {
        matches!(self.error.downcast_ref(), Some(LockConflict(Interruption::Unobserved)))
    }

    /// Classifies the error that a handler returned.
    pub(crate) fn from_handler(error: impl Into<BoxError>) -> Self {
        let error = error.into();
        let class = Class::of(&*error);
        let Class { kind, breaks_connection, retry_after, had_no_effect } = class.unwrap_or(Class::HANDLER);
        Self {
            kind,
            cancel_cause: (kind == FailureKind::Cancelled).then_some(failure::CancelCause::Postponed),
            error: if kind == FailureKind::Configuration {
                std::sync::Arc::new(failure::WrongStatement(error))
            } else {
                error.into()
            },
            breaks_connection,
            uncertain: class.is_none(),
            retry_after,
            had_no_effect,
            needs_breaker: false,
            needs_lookup: false,
            reason: None,
            key: None,
        }
    }
}

#[cfg(test)]
mod tests {
    use std::borrow::Cow;
    use std::fmt;

    use sqlx::error::ErrorKind;

    use super::*;
    use crate::failure::{Rejection, not_sent, reject, retry_after};

    /// An error from a server with a non-English locale.
    #[derive(Debug)]
    struct Localised(&'static str);

    impl fmt::Display for Localised {
        fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
            f.write_str("Verklemmung entdeckt")
        }
    }

    impl Error for Localised {}

    impl DatabaseError for Localised {
        fn message(&self) -> &'static str {
            "Verklemmung entdeckt"
        }

        fn code(&self) -> Option<Cow<'_, str>> {
            Some(self.0.into())
        }

        fn as_error(&self) -> &(dyn Error + Send + Sync + 'static) {
            self
        }

        fn as_error_mut(&mut self) -> &mut (dyn Error + Send + Sync + 'static) {
            self
        }

        fn into_error(self: Box<Self>) -> Box<dyn Error + Send + Sync + 'static> {
            self
        }

        fn kind(&self) -> ErrorKind {
            ErrorKind::Other
        }
    }

    fn database(code: &'static str) -> sqlx::Error {
        sqlx::Error::Database(Box::new(Localised(code)))
    }

    #[derive(Debug, thiserror::Error)]
    enum Wrapped {
        #[error("could not credit")]
        Database(#[from] sqlx::Error),
        #[error("not a deposit")]
        Rejected(#[from] Rejection),
    }

    fn io() -> sqlx::Error {
        sqlx::Error::Io(io::ErrorKind::ConnectionReset.into())
    }

    #[test]
    fn c22_errors_are_classified_by_sqlstate() {
        let environment = [
            "08000", "08003", "08006", "08P01", "25006", "40001", "40P01", "53100", "53200", "53300",
            "55P03", "57P01", "57P02", "57P03", "57P04", "57P05", "58000", "58030",
        ];
        for code in environment {
            assert_eq!(
                Failure::from_handler(database(code)).kind(),
                FailureKind::Environment,
                "SQLSTATE {code}"
            );
        }
        let message = [
            "22001", "22P02", "23502", "23505", "25P02", "25P03", "42501", "42P01", "57014", "P0001", "XX000",
        ];
        for code in message {
            assert_eq!(Failure::from_handler(database(code)).kind(), FailureKind::Handler, "SQLSTATE {code}");
        }
    }

    #[test]
    fn pool_and_connection_errors_are_environment_failures() {
        use sqlx::Error::{BeginFailed, PoolClosed, PoolTimedOut, RowNotFound, WorkerCrashed};
        for error in [PoolTimedOut, PoolClosed, WorkerCrashed, BeginFailed, io()] {
            assert_eq!(Failure::from_handler(error).kind(), FailureKind::Environment);
        }
        assert_eq!(Failure::from_handler(RowNotFound).kind(), FailureKind::Handler);
    }

    #[test]
    fn wrapping_hides_no_environment_error() {
        let wrapped = [
            Failure::from_handler(Wrapped::from(database("40P01"))),
            Failure::from_handler(anyhow::Error::from(database("40P01"))),
            Failure::from_handler(anyhow::Error::from(database("40P01")).context("crediting")),
            Failure::from_handler(anyhow::Error::from(Wrapped::from(database("40P01")))),
            Failure::from_handler(BoxError::from(database("40P01"))),
            Failure::from_handler(BoxError::from(anyhow::Error::from(database("40P01")))),
            Failure::from_handler(anyhow::Error::from(io())),
        ];
        for failure in wrapped {
            assert_eq!(failure.kind(), FailureKind::Environment, "{failure:?}");
        }
    }

    #[derive(Debug, thiserror::Error)]
    #[error(transparent)]
    struct Transparent<E: Error>(E);

    #[derive(Debug, thiserror::Error)]
    #[error(transparent)]
    struct Opaque(anyhow::Error);

    #[derive(Debug, thiserror::Error)]
    #[error("charging failed")]
    struct Caused(#[source] BoxError);

    fn assert_survives_wrapping<E: Error + Send + Sync + 'static>(error: impl Fn() -> E, expected: Class) {
        let wrapped = || -> [BoxError; 10] {
            [
                error().into(),
                Transparent(error()).into(),
                Transparent(Box::new(error())).into(),
                std::sync::Arc::new(error()).into(),
                io::Error::other(error()).into(),
                Opaque(error().into()).into(),
                anyhow::Error::from(error()).into(),
                anyhow::Error::from(Transparent(error())).context("charging").into(),
                eyre::Report::from(error()).into(),
                eyre::Report::from(error()).wrap_err("charging").into(),
            ]
        };
        let nested = wrapped().map(|inner| BoxError::from(Caused(inner)));
        let reboxed = wrapped().map(|inner| BoxError::from(Opaque(anyhow::Error::from_boxed(inner))));
        for (index, error) in wrapped().iter().chain(&nested).chain(&reboxed).enumerate() {
            assert_eq!(Class::of(&**error), Some(expected), "wrapper {index}: {error}");
        }
    }

    #[test]
    fn every_class_survives_every_wrapper() {
        let delay = Duration::from_secs(9);
        let delayed = Class { retry_after: Some(delay), ..Class::NOT_SENT };
        assert_survives_wrapping(|| not_sent("refused"), Class::NOT_SENT);
        assert_survives_wrapping(|| not_sent(io()), Class::NOT_SENT);
        assert_survives_wrapping(|| retry_after(delay, "busy"), delayed);
        assert_survives_wrapping(|| not_sent(retry_after(delay, "busy")), delayed);
        assert_survives_wrapping(|| reject("negative"), Class::REJECTED);
        assert_survives_wrapping(|| database("40P01"), Class::CONTENTION);
        assert_survives_wrapping(io, Class::BROKEN);
        assert_survives_wrapping(|| sqlx::Error::Tls("alert".into()), Class::BROKEN);
        assert_survives_wrapping(|| sqlx::Error::PoolTimedOut, Class::BROKEN);
        assert_eq!(Class::of(&Caused(io::Error::other("an HTTP error").into())), None);
    }

    #[test]
    fn rejection_is_found_anywhere_in_the_chain() {
        let rejections = [
            Failure::from_handler(reject("negative")),
            Failure::from_handler(BoxError::from(reject("negative"))),
            Failure::from_handler(Wrapped::from(reject("negative"))),
            Failure::from_handler(anyhow::Error::from(reject("negative")).context("crediting")),
            Failure::from_handler(reject(database("40P01"))),
        ];
        for failure in rejections {
            assert_eq!(failure.kind(), FailureKind::Rejected, "{failure:?}");
        }
    }

    #[test]
    fn retry_after_is_found_anywhere_in_the_chain() {
        let delay = Duration::from_secs(30);
        let asks = || retry_after(delay, database("40P01"));
        let failures = [
            Failure::from_handler(asks()),
            Failure::from_handler(BoxError::from(asks())),
            Failure::from_handler(anyhow::Error::from(asks()).context("crediting")),
        ];
        for failure in failures {
            assert_eq!((failure.kind(), failure.retry_after()), (FailureKind::Handler, Some(delay)));
        }
        let endless = Failure::from_handler(retry_after(Duration::MAX, "later"));
        assert_eq!(endless.retry_after(), Some(Duration::from_hours(24)));
        assert_eq!(Failure::from_handler(database("23505")).retry_after(), None);
    }

    #[test]
    fn connection_and_server_errors_break_the_connection() {
        for code in ["08006", "57P01", "25006", "53300", "58030"] {
            assert!(Failure::from_handler(database(code)).breaks_connection, "SQLSTATE {code}");
        }
        for code in ["40001", "40P01", "55P03", "23505"] {
            assert!(!Failure::from_handler(database(code)).breaks_connection, "SQLSTATE {code}");
        }
    }

    #[test]
    fn only_connection_errors_leave_a_commit_unknown() {
        for code in ["08006", "57P01", "57P02", "58030", "XX000"] {
            assert!(outcome_is_open(&database(code)), "SQLSTATE {code}");
        }
        assert!(outcome_is_open(&io()));
        for code in ["23505", "23503", "40001", "40P01", "P0001", "57014", "53100"] {
            assert!(!outcome_is_open(&database(code)), "SQLSTATE {code}");
        }
    }

    #[cfg(feature = "sqlite")]
    #[test]
    fn sqlite_codes_are_classified_by_their_primary_code() {
        let kind = |code| Class::of_sqlite_code(code).kind;
        // BUSY, BUSY_SNAPSHOT, LOCKED, IOERR_WRITE, FULL.
        for code in [5, 517, 6, 778, 13] {
            assert_eq!(kind(code), FailureKind::Environment, "code {code}");
        }
        // CONSTRAINT_UNIQUE, CONSTRAINT_FOREIGNKEY, ERROR, INTERRUPT.
        for code in [2067, 787, 1, 9] {
            assert_eq!(kind(code), FailureKind::Handler, "code {code}");
        }
    }
}
