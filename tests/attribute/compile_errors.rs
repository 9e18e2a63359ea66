//! Compiles every case in `ui/` against handstamp. Some errors include rustc's wording, which changes between releases.
//!
//! The attribute cannot improve those in `ui/language`, so `docs::faq` explains them. `tests/suites/handlers` has the
//! programs that it accepts.

use std::fs;
use std::path::PathBuf;
use std::process::Command;

#[test]
fn every_mistake_is_reported_once_at_its_own_token() {
    skip_native_builds();
    trybuild::TestCases::new().compile_fail("ui/**/*.rs");
}

/// The cases are never linked, so they need no C libraries, which take minutes to build. Cargo skips the build script of
/// a library that its configuration overrides. SQLite's must run, because it also writes the bindings, but need
/// not optimise.
fn skip_native_builds() {
    let output = Command::new("rustc").args(["--print", "host-tuple"]).output().expect("rustc runs");
    let host = String::from_utf8(output.stdout).expect("a UTF-8 host tuple");
    // This configures trybuild's project, which is in a sibling folder.
    let folder: PathBuf = [env!("CARGO_TARGET_TMPDIR"), "../tests/trybuild/.cargo"].iter().collect();
    fs::create_dir_all(&folder).expect("a folder in the target directory");
    let overrides = ["rdkafka", "zstd"]
        .map(|library| format!("[target.{}.{library}]\nrustc-link-lib = []\n", host.trim()));
    let config = overrides.concat() + "[env]\nHOST_CFLAGS = '-O0'\n";
    fs::write(folder.join("config.toml"), config).expect("a file in the target directory");
}
