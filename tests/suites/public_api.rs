//! A snapshot of the public API, so that a review sees when it changes.

use std::collections::BTreeSet;
use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;
use std::process::Command;

use expect_test::expect_file;

const INNER: [&str; 17] = [
    "avro",
    "testing",
    "flow",
    "core",
    "schedule",
    "inbox",
    "kafka",
    "rabbitmq",
    "redis",
    "sqs",
    "pubsub",
    "ops",
    "http",
    "cli",
    "service_bus",
    "share_groups",
    "nats",
];

#[test]
fn the_snapshot_matches_the_code() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).parent().unwrap();
    // Only rustdoc gets `RUSTC_BOOTSTRAP`. Setting it for Cargo would rebuild the dependencies.
    let wrapper = root.join("target/rustdoc-unstable");
    let script =
        "#!/bin/sh\nRUSTC_BOOTSTRAP=1 exec rustdoc -Z unstable-options --output-format json \"$@\"\n";
    fs::write(&wrapper, script).unwrap();
    fs::set_permissions(&wrapper, Permissions::from_mode(0o755)).unwrap();
    // Cargo would skip rustdoc if the HTML is up to date.
    let _absent = fs::remove_dir_all(root.join("target/doc"));
    let mut cargo = Command::new(env!("CARGO"));
    cargo.args(["doc", "--locked", "--quiet", "--workspace", "--no-deps", "--lib", "--all-features"]);
    // The test runner sets these. ring's build script reruns when they change, and the workspace is then rebuilt.
    for (name, _) in std::env::vars_os() {
        if ["CARGO_PKG_", "CARGO_MANIFEST_"].iter().any(|prefix| name.to_string_lossy().starts_with(prefix)) {
            cargo.env_remove(name);
        }
    }
    let output = cargo.env("RUSTDOC", &wrapper).current_dir(root).output().unwrap();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    let items = |name: &str| {
        let json = public_api::Builder::from_rustdoc_json(root.join(format!("target/doc/{name}.json")));
        json.omit_auto_derived_impls(true)
            .omit_auto_trait_impls(true)
            .omit_blanket_impls(true)
            .build()
            .unwrap()
            .to_string()
    };

    // Rustdoc's JSON does not expand re-exports from other crates, so add the inner items that they name.
    let (outer, inner) = (items("handstamp"), INNER.map(|name| items(&format!("handstamp_{name}"))).concat());
    let reexports = outer.lines().chain(inner.lines()).filter_map(|line| {
        line.strip_prefix("pub use handstamp::")
            .or(line.strip_prefix("pub use handstamp_inbox::api::handler::"))
    });
    let exported: BTreeSet<_> = reexports.filter_map(|path| path.rsplit("::").next()).collect();
    let lines: Vec<_> =
        outer.lines().chain(inner.lines().filter(|line| is_exported(line, &exported))).collect();
    expect_file!["../public-api.txt"].assert_eq(&(lines.join("\n") + "\n"));
}

/// Returns whether the item that a line declares, or belongs to, is exported.
fn is_exported(line: &str, exported: &BTreeSet<&str>) -> bool {
    let mut words = line.split(|c: char| !(c.is_alphanumeric() || "_:".contains(c)));
    let Some(path) = words.find(|word| word.starts_with("handstamp_")) else { return false };
    let segments = || path.split(':').filter(|segment| !segment.is_empty());
    let item = segments().find(|segment| segment.starts_with(char::is_uppercase)).or(segments().next_back());
    path.starts_with("handstamp_inbox::api::handler") || item.is_some_and(|item| exported.contains(item))
}
