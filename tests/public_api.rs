//! What users can name, so that a review sees when it changes.

use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;
use std::process::Command;

use expect_test::expect_file;

#[test]
fn the_list_of_what_is_public_is_that_of_the_code() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).parent().expect("it has a parent");
    // The form of the list is that of the compiler which `rust-toolchain.toml` names, so its unstable output will do. Only rustdoc is told
    // that it may: told to cargo, it would change how dependencies are built, under the other tests.
    let allowed = root.join("target/rustdoc-unstable");
    fs::write(&allowed, "#!/bin/sh\nRUSTC_BOOTSTRAP=1 exec rustdoc \"$@\"\n")
        .expect("target can be written to");
    fs::set_permissions(&allowed, Permissions::from_mode(0o755)).expect("it is ours");
    let mut rustdoc = Command::new(std::env::var_os("CARGO").unwrap_or_else(|| "cargo".into()));
    rustdoc.args(["rustdoc", "--locked", "--quiet", "--package", "handstamp", "--lib", "--all-features"]);
    rustdoc.args(["--", "-Z", "unstable-options", "--output-format", "json"]);
    rustdoc.env("RUSTDOC", &allowed).current_dir(root);
    let output = rustdoc.output().expect("cargo runs");
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    let api = public_api::Builder::from_rustdoc_json(root.join("target/doc/handstamp.json"))
        .omit_auto_derived_impls(true)
        .omit_auto_trait_impls(true)
        .omit_blanket_impls(true)
        .build()
        .expect("the compiler's output is understood");
    expect_file!["public-api.txt"].assert_eq(&api.to_string());
}
