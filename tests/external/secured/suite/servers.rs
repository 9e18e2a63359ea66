//! Credentials for the servers of `tests/services --secured`, and superuser access to Kafka.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use handstamp::Kafka;
use rdkafka::ClientConfig;
use rdkafka::admin::{AdminClient, AdminOptions, NewTopic, TopicReplication};
use serde_json::json;
use tokio::process::Command;

pub const PATIENCE: Duration = Duration::from_mins(1);

pub fn variable(name: &str) -> String {
    std::env::var(name)
        .unwrap_or_else(|_| panic!("{name} is not set: run these tests with tests/external/secured/run"))
}

pub fn tls_file(name: &str) -> String {
    format!("{}/{name}", variable("SECURED_TLS_DIR"))
}

fn superuser_properties() -> [(&'static str, String); 5] {
    [
        ("bootstrap.servers", variable("SECURED_MUTUAL_TLS_BROKERS")),
        ("security.protocol", "SSL".to_owned()),
        ("ssl.ca.location", tls_file("ca.pem")),
        ("ssl.certificate.location", tls_file("admin.pem")),
        ("ssl.key.location", tls_file("admin.key")),
    ]
}

pub fn superuser() -> Kafka {
    superuser_properties()
        .into_iter()
        .fold(Kafka::new(""), |kafka, (name, value)| kafka.property(name, value))
}

pub fn admin() -> AdminClient<rdkafka::client::DefaultClientContext> {
    // As handstamp does before its first client; see `exit.rs`.
    openssl_sys::init();
    let properties = superuser_properties().into_iter().map(|(name, value)| (name.to_owned(), value));
    properties.collect::<ClientConfig>().create().unwrap()
}

pub async fn create_topic(name: &str) {
    let topic = NewTopic::new(name, 1, TopicReplication::Fixed(1));
    admin().create_topics([&topic], &AdminOptions::new()).await.unwrap().remove(0).unwrap();
}

/// Runs ACL commands, such as `grant app READ TOPIC orders`.
pub async fn acl(commands: &str) {
    let mut command = Command::new(concat!(env!("CARGO_MANIFEST_DIR"), "/../../services"));
    assert!(command.args(["--secured", "acl", commands]).status().await.unwrap().success());
}

/// Returns an unsigned JWT, which the test broker accepts until it expires.
pub fn jwt(user: &str, expires_at: SystemTime) -> String {
    let claims = json!({ "sub": user, "exp": expires_at.duration_since(UNIX_EPOCH).unwrap().as_secs_f64() });
    format!("{}.{}.", URL_SAFE_NO_PAD.encode(r#"{"alg":"none"}"#), URL_SAFE_NO_PAD.encode(claims.to_string()))
}

#[track_caller]
pub fn assert_no_secrets(text: &str) {
    // The last is the start of every JWT.
    for secret in ["canary", "PRIVATE KEY", "eyJhbGci"] {
        assert!(!text.contains(secret), "`{secret}` leaked: {text}");
    }
}
