//! Publishes at a fixed rate, regardless of the consumer's progress.
//!
//! It uses Java's producer. librdkafka sends one request per partition, which saturates a broker that shares its CPUs
//! with the consumer.

use std::ops::Range;
use std::path::Path;

use anyhow::{Context, Result, ensure};
use tokio::process::Command;

use super::{Load, SendTimes};
use crate::benchmarks::feed::{ACCOUNTS, AMOUNT};

/// Publishes the deposits with these numbers.
pub(super) async fn publish(topic: &str, load: Load, numbers: Range<u64>) -> Result<SendTimes> {
    let lab = Path::new(env!("CARGO_MANIFEST_DIR"));
    let output = Command::new(lab.join("../services"))
        .arg("java")
        .arg(lab.join("Publisher.java"))
        .args([&*handstamp_tests::kafka_brokers(), topic])
        .args([load.messages_per_second, numbers.start, numbers.end].map(|number| number.to_string()))
        .args([ACCOUNTS, AMOUNT].map(|number| number.to_string()))
        .kill_on_drop(true)
        .output()
        .await?;
    ensure!(output.status.success(), "Java's producer failed: {}", String::from_utf8_lossy(&output.stderr));
    let parse = |line: &str| {
        let mut words = line.split(' ');
        Some(((words.next()?.parse().ok()?, words.next()?.parse().ok()?), words.next()?.parse().ok()?))
    };
    let output = String::from_utf8(output.stdout)?;
    output
        .lines()
        .map(|line| parse(line).with_context(|| format!("Java's producer printed `{line}`")))
        .collect()
}
