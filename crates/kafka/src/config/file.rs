//! Parses properties files in kcat's format: `name=value` lines and `#` comments, without escapes.

use std::path::Path;

use super::{Kafka, KafkaConfigError};

/// Adds the properties of a file to `kafka`. Errors never quote a line, which may hold a secret.
pub(super) fn read(path: &Path, kafka: &mut Kafka) -> Result<(), KafkaConfigError> {
    let text = std::fs::read_to_string(path).map_err(|error| {
        KafkaConfigError::Invalid(format!("cannot read properties file {}: {error}", path.display()))
    })?;
    for (number, line) in (1..).zip(text.lines().flat_map(|line| line.split('\r')).map(trim)) {
        if line.is_empty() || ["#", "kcat.", "kafkacat."].iter().any(|prefix| line.starts_with(prefix)) {
            continue;
        }
        let origin = format!("line {number} of {}", path.display());
        // The last line of a pasted key is base64 that ends with `=`, and has no dot.
        let is_base64 = line.ends_with('=') && !line.contains('.');
        let Some((name, value)) = split_property(line).filter(|_| !is_base64) else {
            return Err(KafkaConfigError::Invalid(format!(
                "{origin} is not of the form `property.name=value`"
            )));
        };
        kafka.inherit(name, unquote(value), origin);
    }
    Ok(())
}

/// Splits `name=value`. Returns `None` unless the first part can be a property name, and so is safe to print.
pub fn split_property(text: &str) -> Option<(&str, &str)> {
    let (name, value) = text.split_once('=')?;
    let name = name.trim();
    let is_name =
        !name.is_empty() && name.bytes().all(|byte| matches!(byte, b'a'..=b'z' | b'0'..=b'9' | b'.' | b'_'));
    is_name.then_some((name, value))
}

/// Removes a byte order mark, surrounding whitespace and one pair of quotes.
pub(super) fn unquote(value: &str) -> &str {
    let value = trim(value);
    ['"', '\''].into_iter().find_map(|quote| value.strip_circumfix(quote, quote)).unwrap_or(value)
}

fn trim(text: &str) -> &str {
    text.trim_start_matches('\u{feff}').trim()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(content: impl AsRef<[u8]>) -> Result<Kafka, String> {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&file, content).unwrap();
        Kafka::from_file(file.path()).map_err(|error| error.to_string())
    }

    #[test]
    fn a_file_saved_on_windows_is_read() {
        let text = "\u{feff}metadata.broker.list = 127.0.0.1:1\r\n\r\n# login\r\nsasl.password=\" a=b#c\\ \"\r\nkcat.x=1\r\n";
        let kafka = parse(text).unwrap();
        assert_eq!(kafka.brokers(), "127.0.0.1:1");
        assert_eq!((kafka.get("sasl.password"), kafka.get("kcat.x")), (Some(" a=b#c\\ "), None));
    }

    #[test]
    fn every_kind_of_line_end_counts_once() {
        for end in ["\n", "\r\n", "\r"] {
            let text = ["# test", "bootstrap.servers=127.0.0.1:1", "", "client.id=a", ""].join(end);
            let kafka = parse(&text).unwrap();
            assert_eq!(kafka.brokers(), "127.0.0.1:1");
            assert_eq!(kafka.get("client.id"), Some("a"));
            assert!(parse(text + "wrong").unwrap_err().contains("line 5 of"));
        }
    }

    #[test]
    fn a_malformed_file_is_reported_without_its_content() {
        for line in ["sasl.password canary", "sasl.password: canary=1", "canary=="] {
            let error = parse(format!("bootstrap.servers=127.0.0.1:1\n{line}")).unwrap_err();
            assert!(error.contains("line 2 of") && !error.contains("canary"), "{error}");
        }
        assert!(parse(b"\xff\xfea\0").unwrap_err().contains("UTF-8"));
        assert!(parse("client.id=a").unwrap_err().contains("bootstrap.servers"));
    }
}
