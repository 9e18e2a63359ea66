//! Reports violated invariants.

use crate::report::Promise;

/// The error is a violated invariant and its details.
pub(crate) type Checked<T = ()> = Result<T, (Promise, String)>;

pub(super) fn ensure(holds: bool, promise: Promise, facts: impl FnOnce() -> String) -> Checked {
    if holds { Ok(()) } else { Err((promise, facts())) }
}
