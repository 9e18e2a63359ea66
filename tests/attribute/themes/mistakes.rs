//! Compiles one case of each theme that the macros word themselves, and the cases that need `macro_rules!` expanded.
//!
//! The macros check only tokens, so these cases declare the types that they name.

#[test]
fn the_compiler_reports_a_mistake_once_at_its_own_token() {
    trybuild::TestCases::new().compile_fail("ui/*.rs");
}
