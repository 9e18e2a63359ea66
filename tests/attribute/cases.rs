//! Selects cases in `ui/` by their recorded errors, and compiles them.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use trybuild::TestCases;

/// Checks, in one Cargo run, the cases whose recorded errors are selected. A new case has an empty record.
pub fn check(is_selected: impl Fn(&str) -> bool) {
    skip_native_builds();
    let mut sources = sources(Path::new("ui"));
    sources.retain(|source| {
        is_selected(&fs::read_to_string(source.with_extension("stderr")).unwrap_or_default())
    });
    sources.sort();
    assert!(!sources.is_empty(), "no case is selected");
    let cases = TestCases::new();
    for source in sources {
        cases.compile_fail(source);
    }
}

/// Returns whether errors have more than `compile_error!` produces, or a source line that rustc has shortened.
pub fn quotes_rustc(stderr: &str) -> bool {
    stderr.lines().map(str::trim_start).any(|line| {
        let is_label = line.starts_with('|') && line.contains(char::is_alphabetic);
        let is_remark =
            ["error[", "warning", "note:", "help:", "= "].iter().any(|start| line.starts_with(start));
        is_label || is_remark || line.contains("...")
    })
}

fn sources(folder: &Path) -> Vec<PathBuf> {
    let mut found = Vec::new();
    for entry in fs::read_dir(folder).expect("a folder of cases") {
        let path = entry.expect("a readable entry").path();
        if path.is_dir() {
            found.extend(sources(&path));
        } else if path.extension().is_some_and(|extension| extension == "rs") {
            found.push(path);
        }
    }
    found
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
    let config = overrides.concat() + "[env]\nCFLAGS = { value = '-O0 -g0', force = true }\n";
    fs::write(folder.join("config.toml"), config).expect("a file in the target directory");
}
