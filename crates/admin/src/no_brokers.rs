//! Replaces `brokers.rs` in a build without Kafka.

use std::ffi::OsString;

use clap::Args;

use super::error::CliError;

/// A Kafka configuration, which cannot exist in this build.
#[derive(Clone)]
pub(crate) enum Kafka {}

/// The options that name brokers. Ignoring them would make `doctor` pass without its Kafka checks.
#[derive(Debug, Args)]
pub(super) struct Brokers {
    #[arg(long = "brokers", env = "KAFKA_BROKERS", hide = true)]
    addresses: Option<OsString>,
    #[arg(short = 'F', long, env = "HANDSTAMP_KAFKA_CONFIG", hide = true)]
    kafka_config: Option<OsString>,
}

impl Brokers {
    /// Returns `None`, or an error if the options name brokers.
    pub(super) fn kafka(self) -> Result<Option<Kafka>, CliError> {
        if self.addresses.iter().chain(&self.kafka_config).all(|value| value.is_empty()) {
            return Ok(None);
        }
        Err(CliError::usage(
            "this build has no Kafka client: install handstamp-cli, or run it without --brokers, --kafka-config, \
             KAFKA_BROKERS and HANDSTAMP_KAFKA_CONFIG",
        ))
    }
}
