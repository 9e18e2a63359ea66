//! Compile errors that `#[idempotent]` words itself. `tests/suites/handlers` has the programs that it accepts.

mod cases;

#[test]
fn every_mistake_is_reported_once_at_its_own_token() {
    cases::check(|stderr| !cases::quotes_rustc(stderr));
}
