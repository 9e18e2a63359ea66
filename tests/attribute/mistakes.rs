//! What `#[idempotent]` says to whoever makes a mistake. What it accepts is in `tests/suites/handlers`.

use std::fs;
use std::path::PathBuf;
use std::process::Command;
use std::sync::Once;

use trybuild::TestCases;

#[test]
fn every_mistake_is_reported_once_at_its_own_token() {
    let cases = cases();
    for theme in ["attribute", "key", "filter", "window", "function", "types", "consumers"] {
        cases.compile_fail(format!("ui/{theme}/*.rs"));
    }
}

/// Names are resolved and items are placed before anybody asks an attribute, and nothing can be added to what is said then. The words are
/// explained in `docs::faq`.
#[test]
fn rustc_reports_language_errors() {
    cases().compile_fail("ui/language/*.rs");
}

fn cases() -> TestCases {
    static ONCE: Once = Once::new();
    ONCE.call_once(leave_librdkafka_out);
    TestCases::new()
}

/// What is only checked is linked with nothing, so librdkafka need not be built for it, which takes minutes. Cargo runs no build script
/// of a library that its configuration describes.
fn leave_librdkafka_out() {
    let output = Command::new("rustc").args(["--print", "host-tuple"]).output().expect("rustc runs");
    let host = String::from_utf8(output.stdout).expect("names are text");
    // Where trybuild has its project.
    let folder: PathBuf = [env!("CARGO_TARGET_TMPDIR"), "../tests/trybuild/.cargo"].iter().collect();
    fs::create_dir_all(&folder).expect("a folder in the target directory");
    let described = format!("[target.{}.rdkafka]\nrustc-link-lib = []\n", host.trim());
    fs::write(folder.join("config.toml"), described).expect("a file in the target directory");
}
