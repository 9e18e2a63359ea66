//! Starts the servers that an experiment needs.

use std::env;
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::Command;

use anyhow::{Context, Result};

/// Each source, its name in `tests/services`, and the variable with its address.
const SOURCES: [(&str, &str, &str); 8] = [
    ("kafka", "kafka", "KAFKA_BROKERS"),
    ("rabbitmq", "rabbitmq", "RABBITMQ_URL"),
    ("redis", "redis", "REDIS_URL"),
    ("sqs", "elasticmq", "ELASTICMQ_URL"),
    ("pubsub", "pubsub", "PUBSUB_EMULATOR_HOST"),
    ("service-bus", "servicebus", "SERVICE_BUS_CONNECTION_STRING"),
    ("share-groups", "kafka", "KAFKA_BROKERS"),
    ("nats", "nats", "NATS_URL"),
];

/// Returns the variable with a source's address.
pub fn address_variable(source: &str) -> Option<&'static str> {
    SOURCES.into_iter().find(|(name, ..)| *name == source).map(|(.., variable)| variable)
}

/// Requires PostgreSQL and Kafka. See [`require_for`].
pub fn require() -> Result<()> {
    require_for(&["kafka"])
}

/// Returns if the environment has the addresses of PostgreSQL and these sources. Otherwise, this process restarts as a
/// child of `tests/services run`, which starts the servers and stops them afterwards.
pub fn require_for(sources: &[impl AsRef<str>]) -> Result<()> {
    let (services, variables): (Vec<_>, Vec<_>) = SOURCES
        .into_iter()
        .filter(|(name, ..)| sources.iter().any(|source| source.as_ref() == *name))
        .map(|(_, service, variable)| (service, variable))
        .chain([("postgres", "DATABASE_URL")])
        .unzip();
    if variables.iter().all(|name| env::var(name).is_ok_and(|value| !value.is_empty())) {
        return Ok(());
    }
    let script = Path::new(concat!(env!("CARGO_MANIFEST_DIR"), "/../services"));
    let lab = env::current_exe().context("failed to find the lab's executable")?;
    let error = Command::new(script)
        .args(["--only", &services.join(","), "run"])
        .arg(lab)
        .args(env::args_os().skip(1))
        .exec();
    Err(error).with_context(|| {
        format!(
            "failed to start `tests/services`; run the lab in a checkout, or set {}",
            variables.join(" and ")
        )
    })
}
