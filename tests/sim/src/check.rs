//! Reports violated invariants.

use crate::report::Invariant;

/// The error is a violated invariant and its details.
pub(crate) type Checked<T = ()> = Result<T, (Invariant, String)>;

pub(crate) fn ensure(holds: bool, invariant: Invariant, details: impl FnOnce() -> String) -> Checked {
    if holds { Ok(()) } else { Err((invariant, details())) }
}
