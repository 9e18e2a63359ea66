//! Support code for macro expansions.

use futures_util::future::BoxFuture;

use crate::failure::Failure;
use handstamp_core::error::BoxError;
use handstamp_core::key::{Key, KeyError};
use handstamp_core::message::Argument;

/// Whether an external call took effect, or `None` if the handler has no `check`.
pub type Checked = Option<Result<bool, Failure>>;

/// The return type of a `check = path` function, which reports whether an external call took effect.
#[diagnostic::on_unimplemented(
    message = "a `check` function cannot return `{Self}`",
    label = "expected `Result<bool, E>`, with `true` if the external call took effect"
)]
pub trait Findings: Send {
    fn into_result(self) -> Result<bool, Failure>;
}

#[diagnostic::do_not_recommend]
impl<E: Into<BoxError> + Send + 'static> Findings for Result<bool, E> {
    fn into_result(self) -> Result<bool, Failure> {
        self.map_err(Failure::from_handler)
    }
}

/// Converts the return value of a `check` function.
pub fn checked(found: impl Findings) -> Checked {
    Some(found.into_result())
}

/// The return type of a `key = with(path)` function.
#[diagnostic::on_unimplemented(
    message = "a key function cannot return `{Self}`",
    label = "expected a `fn(&Message) -> Result<Key, KeyError>`"
)]
pub trait ReadKey {
    fn into_result(self) -> Result<Key, KeyError>;
}

impl ReadKey for Result<Key, KeyError> {
    fn into_result(self) -> Self {
        self
    }
}

/// Converts the return value of a key function.
pub fn key(read: impl ReadKey) -> Result<Key, KeyError> {
    read.into_result()
}

/// The return type of a `when = with(path)` function.
#[diagnostic::on_unimplemented(
    message = "a `when` function cannot return `{Self}`",
    label = "expected a `fn(&Message) -> bool`"
)]
pub trait Matches {
    fn into_bool(self) -> bool;
}

impl Matches for bool {
    fn into_bool(self) -> Self {
        self
    }
}

/// Converts the return value of a filter function.
pub fn matches(found: impl Matches) -> bool {
    found.into_bool()
}

/// Implemented once per argument, so that a failed bound points at the user's type. `Place` distinguishes the impls.
pub trait Takes<Place> {
    type Argument: Argument;
}

/// Asserts that a consumer name is unique within `consumers!`.
///
/// # Panics
/// Panics at compile time if an earlier handler has the same name.
#[track_caller]
pub const fn assert_name_is_free(name: &str, taken: &[&str]) {
    let mut index = 0;
    while index < taken.len() {
        assert!(
            !is_same(name, taken[index]),
            "an earlier handler has the same consumer name, so each would skip the other's events; give one a \
             different `consumer`"
        );
        index += 1;
    }
}

const fn is_same(a: &str, b: &str) -> bool {
    let (a, b) = (a.as_bytes(), b.as_bytes());
    let mut index = 0;
    while index < a.len() && index < b.len() && a[index] == b[index] {
        index += 1;
    }
    a.len() == b.len() && index == a.len()
}

/// The return type of an `around = path` function.
#[diagnostic::on_unimplemented(
    message = "an `around` hook cannot return `{Self}`",
    label = "expected an `async fn(&Message, Next<'_, DB>) -> Result<(), E>`"
)]
pub trait HookOutcome {
    fn into_result(self) -> Result<(), Failure>;
}

#[diagnostic::do_not_recommend]
impl<E: Into<BoxError>> HookOutcome for Result<(), E> {
    fn into_result(self) -> Result<(), Failure> {
        self.map_err(Failure::from_handler)
    }
}

/// Erases the type of a hook's future.
pub fn hooked<'a>(hook: impl Future<Output: HookOutcome> + Send + 'a) -> BoxFuture<'a, Result<(), Failure>> {
    Box::pin(async { hook.await.into_result() })
}

/// What one use of a handler requires of it, for [`Handler::require`](super::Handler::require).
pub trait Condition {
    /// The compile error, if the handler does not meet it.
    const VIOLATION: Option<&'static str>;
}

/// Fails to compile unless the condition holds.
#[expect(clippy::missing_panics_doc, reason = "it runs at compile time")]
#[track_caller]
pub const fn assert_condition<C: Condition>() {
    if let Some(violation) = C::VIOLATION {
        panic!("{}", violation);
    }
}
