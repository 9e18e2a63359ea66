use std::ffi::OsString;
use std::{env, fmt};

use clap::Args;

use super::error::CliError;
pub(crate) use handstamp_kafka::Kafka;
use handstamp_kafka::{KafkaConfigError, split_property};

/// The Kafka connection options.
#[derive(Args)]
pub(super) struct Brokers {
    /// Kafka brokers as host:port, separated by commas
    ///
    /// TLS and SASL settings come from --kafka-config and from variables such as `KAFKA_SECURITY_PROTOCOL`,
    /// `KAFKA_SASL_MECHANISM`, `KAFKA_SASL_USERNAME`, `KAFKA_SASL_PASSWORD` and `KAFKA_SSL_CA_LOCATION`.
    #[arg(long = "brokers", env = Kafka::BROKERS_VARIABLE, hide_env_values = true, value_name = "BROKERS")]
    addresses: Option<OsString>,
    /// Read librdkafka properties from a file of NAME=VALUE lines, as kcat does
    #[arg(short = 'F', long, env = Kafka::FILE_VARIABLE, value_name = "FILE")]
    kafka_config: Option<OsString>,
    /// Run this shell command to get OAUTHBEARER tokens
    #[arg(long, env = Kafka::TOKEN_COMMAND_VARIABLE, hide_env_values = true, value_name = "COMMAND")]
    kafka_token_command: Option<OsString>,
    /// Set a librdkafka property, overriding the file and the environment; can be repeated
    // Not parsed by clap, whose errors quote the value.
    #[arg(short = 'X', long, value_name = "NAME=VALUE")]
    property: Vec<String>,
}

impl Brokers {
    /// Returns the configuration, or `None` if it names no brokers.
    pub(super) fn kafka(self) -> Result<Option<Kafka>, CliError> {
        let properties: Option<Vec<_>> = self.property.iter().map(|text| split_property(text)).collect();
        let properties = properties.ok_or_else(|| {
            CliError::usage("invalid -X argument: write it as NAME=VALUE, such as client.id=ops")
        })?;
        let kafka = Kafka::from_variables(|name| match name {
            Kafka::BROKERS_VARIABLE => self.addresses.clone(),
            Kafka::FILE_VARIABLE => self.kafka_config.clone(),
            Kafka::TOKEN_COMMAND_VARIABLE => self.kafka_token_command.clone(),
            _ => env::var_os(name),
        });
        match kafka {
            Ok(kafka) => Ok(Some(
                properties.into_iter().fold(kafka, |kafka, (name, value)| kafka.property(name, value)),
            )),
            Err(KafkaConfigError::NoBrokers) => Ok(None),
            Err(error) => Err(CliError::usage(error.to_string())),
        }
    }

    /// Returns the configuration for a command that needs Kafka.
    pub(super) fn required(self) -> Result<Kafka, CliError> {
        self.kafka()?.ok_or_else(missing)
    }
}

/// The error of a command that needs Kafka, and has no brokers.
pub(super) fn missing() -> CliError {
    CliError::usage(
        "no Kafka brokers are configured: set KAFKA_BROKERS or pass --brokers (host:port, separated by commas)",
    )
}

impl fmt::Debug for Brokers {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Brokers").finish_non_exhaustive()
    }
}
