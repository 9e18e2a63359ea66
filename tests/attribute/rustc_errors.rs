//! Compile errors that include rustc's wording, which changes between releases.
//!
//! The attribute cannot improve those in `ui/language`, so `docs::faq` explains them.

mod cases;

#[test]
fn rustc_reports_the_other_mistakes() {
    cases::check(cases::quotes_rustc);
}
