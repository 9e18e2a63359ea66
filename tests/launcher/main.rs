//! Forwards `cargo run --bin handstamp` to the package `handstamp-cli`.
//!
//! Cargo looks for a binary only among the default members, and builds them all with the same features. The CLI has TLS,
//! so as a default member it would make `cargo test` need OpenSSL's headers.

use std::env;
use std::process::{Command, ExitCode};

fn main() -> ExitCode {
    let mut cargo = Command::new(env!("CARGO"));
    let manifest = concat!(env!("CARGO_MANIFEST_DIR"), "/../../crates/cli/Cargo.toml");
    cargo.args(["run", "--manifest-path", manifest]);
    if !cfg!(debug_assertions) {
        cargo.arg("--release");
    }
    cargo.arg("--").args(env::args_os().skip(1));
    run(&mut cargo).unwrap_or_else(|error| {
        eprintln!("failed to start Cargo: {error}");
        eprintln!("this launcher works only in its checkout; build the CLI with `--package handstamp-cli`");
        ExitCode::FAILURE
    })
}

/// Replaces this process, so that signals reach the CLI.
#[cfg(unix)]
fn run(command: &mut Command) -> std::io::Result<ExitCode> {
    Err(std::os::unix::process::CommandExt::exec(command))
}

#[cfg(not(unix))]
fn run(command: &mut Command) -> std::io::Result<ExitCode> {
    std::process::exit(command.status()?.code().unwrap_or(1))
}
