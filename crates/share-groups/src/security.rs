//! Translates the librdkafka security properties of a [`Kafka`] configuration for krafka.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use handstamp_kafka::Kafka;
use krafka::KrafkaError;
use krafka::auth::{AuthConfig, OAuthBearerToken, TlsConfig};

/// How long before a token's expiry krafka stops using it.
const EXPIRY_MARGIN: Duration = Duration::from_secs(30);

/// Properties that krafka lacks. Ignoring one would weaken a check or change the client's identity.
const UNSUPPORTED: [(&str, &str); 3] = [
    ("ssl.crl.location", "remove it"),
    ("ssl.keystore.location", "set ssl.certificate.location and ssl.key.location to PEM files"),
    ("sasl.oauthbearer.method", "call `Kafka::token_provider` or set HANDSTAMP_KAFKA_TOKEN_COMMAND"),
];

/// Returns the TLS and SASL settings, or why they cannot work. The reason contains no secret.
pub(crate) fn translate(kafka: &Kafka) -> Result<AuthConfig, String> {
    kafka.validate().map_err(|error| error.to_string())?;
    if let Some((name, remedy)) = UNSUPPORTED.into_iter().find(|(name, _)| kafka.setting(name).is_some()) {
        return Err(format!("a share group does not support {name}; {remedy}"));
    }
    match kafka.setting("security.protocol").unwrap_or("plaintext").to_uppercase().as_str() {
        "PLAINTEXT" => Ok(AuthConfig::plaintext()),
        "SSL" => Ok(AuthConfig::ssl(tls(kafka)?)),
        "SASL_PLAINTEXT" => sasl(kafka),
        "SASL_SSL" => Ok(sasl(kafka)?.with_tls(tls(kafka)?)),
        _ => Err(
            "set security.protocol (KAFKA_SECURITY_PROTOCOL) to PLAINTEXT, SSL, SASL_PLAINTEXT or SASL_SSL"
                .into(),
        ),
    }
}

fn sasl(kafka: &Kafka) -> Result<AuthConfig, String> {
    let login = || {
        let login = kafka.setting("sasl.username").zip(kafka.setting("sasl.password"));
        login.ok_or("set sasl.username and sasl.password (KAFKA_SASL_USERNAME, KAFKA_SASL_PASSWORD)")
    };
    Ok(match kafka.setting("sasl.mechanism").unwrap_or_default().to_uppercase().as_str() {
        "PLAIN" => login().map(|(user, password)| AuthConfig::sasl_plain(user, password))?,
        "SCRAM-SHA-256" => login().map(|(user, password)| AuthConfig::sasl_scram_sha256(user, password))?,
        "SCRAM-SHA-512" => login().map(|(user, password)| AuthConfig::sasl_scram_sha512(user, password))?,
        "OAUTHBEARER" => {
            let kafka = kafka.clone();
            AuthConfig::sasl_oauthbearer_provider(move || token(kafka.clone()))
        }
        _ => {
            return Err(
                "set sasl.mechanism (KAFKA_SASL_MECHANISM) to PLAIN, SCRAM-SHA-256, SCRAM-SHA-512 or OAUTHBEARER"
                    .into(),
            );
        }
    })
}

async fn token(kafka: Kafka) -> Result<OAuthBearerToken, KrafkaError> {
    let (value, expires_at, extensions) = kafka.current_token().await.map_err(KrafkaError::auth)?;
    // krafka caches a token until a margin before this time, and refuses it afterwards. The provider has a newer token
    // after half of the remaining time, however short that is.
    let now = SystemTime::now();
    let stale_at = now + expires_at.duration_since(now).unwrap_or_default() / 2 + EXPIRY_MARGIN;
    let expiry = stale_at.duration_since(UNIX_EPOCH).unwrap_or_default().as_millis();
    // Despite its name, krafka's lifetime is a Unix time.
    let token = OAuthBearerToken::new(value).with_lifetime_ms(expiry.try_into().unwrap_or(i64::MAX));
    Ok(extensions.into_iter().fold(token, |token, (name, value)| token.with_extension(name, value)))
}

fn tls(kafka: &Kafka) -> Result<TlsConfig, String> {
    // librdkafka's `probe` selects the system's certificates.
    let authority =
        if kafka.setting("ssl.ca.location") == Some("probe") { None } else { pem(kafka, "ssl.ca")? };
    let tls = match authority {
        Some(authority) => TlsConfig::new().with_ca_cert_pem(authority),
        None => TlsConfig::new().with_native_roots(),
    };
    let tls = match (pem(kafka, "ssl.certificate")?, pem(kafka, "ssl.key")?) {
        (Some(certificate), Some(key)) => tls.with_client_cert_pem(certificate, key),
        (None, None) => return Ok(tls),
        _ => {
            return Err(
                "a client certificate needs both ssl.certificate.location and ssl.key.location".into()
            );
        }
    };
    Ok(match kafka.setting("ssl.key.password") {
        Some(password) => tls.with_client_key_password(password),
        None => tls,
    })
}

/// Returns the text in `STEM.pem`, or the contents of the file in `STEM.location`.
fn pem(kafka: &Kafka, stem: &str) -> Result<Option<Vec<u8>>, String> {
    if let Some(text) = kafka.setting(&format!("{stem}.pem")) {
        return Ok(Some(text.into()));
    }
    let read = kafka.setting(&format!("{stem}.location")).map(std::fs::read).transpose();
    read.map_err(|error| format!("cannot read {stem}.location: {error}; set it to a PEM file"))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(variables: &[(&str, &str)]) -> Result<AuthConfig, String> {
        let variables = [variables, &[("KAFKA_BROKERS", "127.0.0.1:1")]].concat();
        let lookup =
            |name: &str| variables.iter().find(|(set, _)| *set == name).map(|(_, value)| value.into());
        translate(&Kafka::from_variables(lookup).unwrap())
    }

    #[test]
    fn the_variables_of_the_kafka_source_select_scram_over_tls() {
        let auth = read(&[
            ("KAFKA_SECURITY_PROTOCOL", "sasl_ssl"),
            ("KAFKA_SASL_MECHANISM", "scram-sha-512"),
            ("KAFKA_SASL_USERNAME", "app"),
            ("KAFKA_SASL_PASSWORD", "secret"),
        ])
        .unwrap();
        assert!(auth.requires_tls());
        assert_eq!(auth.scram_credentials().unwrap().username, "app");
    }

    #[test]
    fn a_revocation_list_is_refused_only_with_tls() {
        let list = ("KAFKA_SSL_CRL_LOCATION", "revoked.pem");
        assert!(!read(&[list]).unwrap().requires_tls());
        let error = read(&[list, ("KAFKA_SECURITY_PROTOCOL", "SSL")]).unwrap_err();
        assert!(error.contains("ssl.crl.location"), "{error}");
    }
}
