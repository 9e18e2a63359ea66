//! Builds `lab-queues`, which holds the broker clients so that the workspace's default build has none.

use std::env;
use std::path::PathBuf;
use std::process::{Command, Stdio};

use anyhow::{Context, Result, ensure};
use serde_json::Value;

/// Builds it with every client, unoptimised.
pub fn for_kills() -> Result<PathBuf> {
    // `--examples` enables the dev-dependencies' features, so this shares artifacts with `tests/external/brokers/run`.
    build(&["--package=handstamp-brokers", "--all-features", "--examples"])
}

/// Builds it with the clients that `lab queues` measures, in the lab's own profile.
pub fn for_benchmarks() -> Result<PathBuf> {
    let profile = if cfg!(debug_assertions) { "--profile=dev" } else { "--profile=release" };
    // The workspace without `tls` shares the most artifacts with the lab's build.
    build(&[
        profile,
        "--workspace",
        "--exclude=handstamp-secured",
        "--no-default-features",
        "--features=handstamp-brokers/rabbitmq,handstamp-brokers/redis,handstamp-brokers/nats",
        "--features=handstamp-brokers/share-groups,handstamp-brokers/service-bus",
    ])
}

fn build(selection: &[&str]) -> Result<PathBuf> {
    if let Some(path) = env::var_os("LAB_QUEUES_BIN") {
        return Ok(path.into());
    }
    let mut cargo = Command::new("cargo");
    cargo.args(["build", "--locked", "--bin=lab-queues", "--message-format=json-render-diagnostics"]);
    cargo.args(selection).current_dir(concat!(env!("CARGO_MANIFEST_DIR"), "/../..")).stderr(Stdio::inherit());
    // `cargo run` sets these, and ring's build script reruns when they change.
    for (name, _) in env::vars_os() {
        if ["CARGO_PKG_", "CARGO_MANIFEST_"].iter().any(|prefix| name.to_string_lossy().starts_with(prefix)) {
            cargo.env_remove(name);
        }
    }
    let output =
        cargo.output().context("failed to start Cargo; set LAB_QUEUES_BIN to a built `lab-queues`")?;
    ensure!(output.status.success(), "failed to build `lab-queues`");
    String::from_utf8(output.stdout)?
        .lines()
        .filter_map(|line| serde_json::from_str::<Value>(line).ok())
        .filter(|artifact| artifact["target"]["name"] == "lab-queues")
        .find_map(|artifact| artifact["executable"].as_str().map(PathBuf::from))
        .context("Cargo did not report the path of `lab-queues`")
}
