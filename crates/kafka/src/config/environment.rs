//! Reads a [`Kafka`] configuration from environment variables.

use std::ffi::OsString;
use std::path::Path;

use super::{Kafka, KafkaConfigError, file};
use crate::oauth::{TokenSource, command};

/// The properties that have a variable, such as `KAFKA_SASL_USERNAME` for `sasl.username`.
///
/// The list is closed because other software shares the prefix: Kubernetes sets `KAFKA_PORT`, and Java clients
/// use `KAFKA_SSL_KEYSTORE_LOCATION` for a format that librdkafka cannot read.
const PROPERTIES: [&str; 14] = [
    "security.protocol",
    "sasl.mechanisms",
    "sasl.mechanism",
    "sasl.username",
    "sasl.password",
    "ssl.ca.location",
    "ssl.ca.pem",
    "ssl.certificate.location",
    "ssl.certificate.pem",
    "ssl.key.location",
    "ssl.key.pem",
    "ssl.key.password",
    "ssl.crl.location",
    "ssl.endpoint.identification.algorithm",
];

impl Kafka {
    #[doc(hidden)]
    pub const BROKERS_VARIABLE: &str = "KAFKA_BROKERS";
    #[doc(hidden)]
    pub const FILE_VARIABLE: &str = "HANDSTAMP_KAFKA_CONFIG";
    #[doc(hidden)]
    pub const TOKEN_COMMAND_VARIABLE: &str = "HANDSTAMP_KAFKA_TOKEN_COMMAND";

    /// Reads the configuration from the variables that `lookup` returns.
    ///
    /// Values are validated only when a client is created, because the caller may still override them.
    #[doc(hidden)]
    pub fn from_variables(lookup: impl Fn(&str) -> Option<OsString>) -> Result<Self, KafkaConfigError> {
        let raw = |name: &str| {
            let value = lookup(name).unwrap_or_default().into_string();
            value.map_err(|_| KafkaConfigError::Invalid(format!("{name} is not valid UTF-8")))
        };
        let mut kafka = Self::new("");
        match file::unquote(&raw(Self::FILE_VARIABLE)?) {
            "" => {}
            path => file::read(Path::new(path), &mut kafka)?,
        }
        let security =
            PROPERTIES.map(|name| (name, format!("KAFKA_{}", name.to_uppercase().replace('.', "_"))));
        let others = [
            ("bootstrap.servers", Self::BROKERS_VARIABLE.to_owned()),
            ("partitioner", "HANDSTAMP_KAFKA_PARTITIONER".to_owned()),
        ];
        for (name, variable) in security.into_iter().chain(others) {
            match file::unquote(&raw(&variable)?) {
                "" => {}
                value => kafka.inherit(name, value, variable),
            }
        }
        // Quotes in a command belong to the shell.
        let command = raw(Self::TOKEN_COMMAND_VARIABLE)?.trim().to_owned();
        if !command.is_empty() {
            kafka.use_tokens(TokenSource::new(move || command::run(command.clone())));
        }
        if kafka.brokers().is_empty() { Err(KafkaConfigError::NoBrokers) } else { Ok(kafka) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Publisher;

    fn read(variables: &[(&str, &str)]) -> Kafka {
        let variables = [variables, &[("KAFKA_BROKERS", "127.0.0.1:1")]].concat();
        let lookup =
            |name: &str| variables.iter().find(|(set, _)| *set == name).map(|(_, value)| value.into());
        Kafka::from_variables(lookup).unwrap()
    }

    #[test]
    fn code_overrides_variables_and_variables_override_the_file() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let text = "security.protocol=SASL_SSL\nclient.id=file\nsasl.username=file\nsasl.password=file";
        std::fs::write(&file, text).unwrap();
        let kafka = read(&[
            ("HANDSTAMP_KAFKA_CONFIG", file.path().to_str().unwrap()),
            ("KAFKA_SASL_USERNAME", "variable"),
            ("KAFKA_SASL_PASSWORD", "variable"),
            ("KAFKA_SSL_CA_LOCATION", "variable"),
        ]);
        let config = kafka.property("sasl.password", "code").property("ssl.ca.pem", "code").client();
        let values =
            ["client.id", "sasl.username", "sasl.password", "ssl.ca.location"].map(|name| config.get(name));
        assert_eq!(values, [Some("file"), Some("variable"), Some("code"), None]);
    }

    #[test]
    fn unrelated_variables_do_not_affect_a_plaintext_client() {
        let kafka = read(&[
            ("KAFKA_PORT", "tcp://127.0.0.1:1"),
            ("KAFKA_GROUP_ID", "other"),
            ("KAFKA_PARTITIONER", "random"),
            ("KAFKA_SSL_KEYSTORE_LOCATION", "client.jks"),
            ("KAFKA_SSL_CA_LOCATION", "missing.pem"),
            ("KAFKA_SASL_MECHANISM", "AWS_MSK_IAM"),
            ("KAFKA_SECURITY_PROTOCOL", ""),
        ]);
        assert_eq!(kafka.client().config_map(), read(&[]).client().config_map());
    }

    #[test]
    fn values_are_normalised() {
        for value in ["PLAIN\n", "PLAIN\r\n", "\u{feff}PLAIN", "\"PLAIN\"\r", " 'PLAIN' ", "plain"] {
            assert_eq!(
                read(&[("KAFKA_SASL_MECHANISM", value)]).get("sasl.mechanism"),
                Some("PLAIN"),
                "{value:?}"
            );
        }
    }

    #[test]
    fn an_invalid_value_is_reported_with_its_variable_unless_overridden() {
        let kafka = read(&[("KAFKA_SECURITY_PROTOCOL", "TLS")]);
        let error = Publisher::new(&kafka).unwrap_err().to_string();
        assert!(error.contains("set by KAFKA_SECURITY_PROTOCOL"), "{error}");
        Publisher::new(&kafka.property("security.protocol", "plaintext")).unwrap();
    }
}
