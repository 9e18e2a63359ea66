//! Warns before a release build of the launcher is deployed in place of the CLI.

fn main() {
    println!("cargo::rerun-if-changed=build.rs");
    if std::env::var("PROFILE").is_ok_and(|profile| profile == "release") {
        println!(
            "cargo::warning=this `handstamp` only starts Cargo; to deploy the CLI, build `-p handstamp-cli`"
        );
    }
}
