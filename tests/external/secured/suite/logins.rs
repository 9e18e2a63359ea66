//! Each way to log in, and the diagnosis of each way to get it wrong.

use std::fs;
use std::time::SystemTime;

use futures_util::future::join_all;
use handstamp::{Kafka, Message, Publisher, Record, apply};
use handstamp_tests::unique;

use crate::cli::Cli;
use crate::fixture::{Fixture, forward};
use crate::servers::{PATIENCE, assert_no_secrets, create_topic, jwt, tls_file, variable};

fn with(name: &'static str, value: impl Into<String>) -> Cli {
    Cli::default().with(name, value)
}

fn mutual_tls() -> Cli {
    with("KAFKA_BROKERS", variable("SECURED_MUTUAL_TLS_BROKERS")).with("KAFKA_SECURITY_PROTOCOL", "SSL")
}

fn token_for(user: &str, expires_at: SystemTime) -> Cli {
    with("HANDSTAMP_KAFKA_TOKEN_COMMAND", format!("echo {}", jwt(user, expires_at)))
}

#[tokio::test]
async fn every_mechanism_works() {
    let topic = unique("output");
    create_topic(&topic).await;
    let pem = |name| fs::read_to_string(tls_file(name)).unwrap();
    let password = variable("KAFKA_SASL_PASSWORD");
    let file = tempfile::NamedTempFile::new().unwrap();
    let brokers = variable("KAFKA_BROKERS");
    fs::write(&file, format!("\u{feff}bootstrap.servers={brokers}\r\nsasl.password={password}\r\n")).unwrap();
    let logins = [
        with("KAFKA_SASL_PASSWORD", format!("\"{password}\"\n")),
        with("KAFKA_SASL_MECHANISM", "SCRAM-SHA-256"),
        with("KAFKA_SASL_MECHANISM", "PLAIN"),
        with("KAFKA_SSL_CA_PEM", pem("bundle.pem")),
        with("HANDSTAMP_KAFKA_CONFIG", file.path().to_str().unwrap())
            .with("KAFKA_BROKERS", "")
            .with("KAFKA_SASL_PASSWORD", ""),
        token_for("app", SystemTime::now() + PATIENCE),
        mutual_tls()
            .with("KAFKA_SSL_CERTIFICATE_PEM", pem("app.pem"))
            .with("KAFKA_SSL_KEY_PEM", pem("app.key")),
        mutual_tls()
            .with("KAFKA_SSL_CERTIFICATE_LOCATION", tls_file("app.pem"))
            .with("KAFKA_SSL_KEY_LOCATION", tls_file("app.key")),
    ];
    let publish = format!("publish {topic} x");
    join_all(logins.iter().map(|cli| cli.run(&publish))).await;
}

#[tokio::test]
async fn the_admin_client_gets_tokens() {
    let cli = token_for("admin", SystemTime::now() + PATIENCE);
    cli.run(&format!("publish {} x --create 1", unique("created"))).await;
    cli.run("publish --help").await;
}

#[tokio::test]
async fn kafka_login_failures_name_their_cause() {
    let wrong_password = with("KAFKA_SASL_PASSWORD", "wrong-canary");
    let cases = [
        (wrong_password.clone(), "authentication failed ("),
        (wrong_password.with("KAFKA_SASL_MECHANISM", "PLAIN"), "authentication failed ("),
        (token_for("app", SystemTime::now() - PATIENCE), "authentication failed ("),
        (with("KAFKA_SSL_CA_LOCATION", tls_file("other-ca.pem")), "certificate is not trusted"),
        (with("KAFKA_SSL_CA_LOCATION", tls_file("missing.pem")), "ssl.ca.location"),
        (with("KAFKA_SSL_KEY_PEM", "canary"), "ssl.key.pem"),
        (with("KAFKA_SECURITY_PROTOCOL", ""), "require TLS"),
        (with("KAFKA_SECURITY_PROTOCOL", "SSL"), "require SASL"),
        (with("KAFKA_SASL_MECHANISM", ""), "KAFKA_SASL_MECHANISM"),
        (with("KAFKA_SASL_MECHANISM", "OAUTHBEARER"), "needs a token source"),
        (with("HANDSTAMP_KAFKA_TOKEN_COMMAND", "echo canary; exit 3"), "exit status: 3"),
        (mutual_tls(), "client certificate"),
    ];
    join_all(cases.iter().map(|(cli, expected)| cli.fails("publish output_none x --create 1", expected)))
        .await;
    Cli::default().fails("publish output_none x -X sasl.password:canary", "NAME=VALUE").await;
    Cli::default().fails("publish output_none x -X sasl.pasword=canary", "sasl.pasword").await;
}

#[tokio::test]
async fn every_kind_of_client_reports_a_wrong_password() {
    const EXPECTED: &str = "authentication failed (";
    let fixture = Fixture::new().await;
    let message =
        Message::builder().header("event_id", "a").payload(format!("\"{}\"", fixture.output)).build();
    apply::<forward>(&fixture.pool, &message).await.unwrap();
    let cli = fixture.cli.clone().with("KAFKA_SASL_PASSWORD", "wrong-canary");
    let kafka = Kafka::from_env().unwrap().property("sasl.password", "wrong-canary");
    let publisher = Publisher::new(&kafka).unwrap();
    let (mut worker, _) = fixture.start(kafka);
    let (ended, delivery, _) = tokio::join!(
        worker.ended(),
        tokio::time::timeout(PATIENCE, publisher.publish(Record::to(&fixture.output))),
        join_all(["doctor", "relay", "relay --once"].map(|command| cli.fails(command, EXPECTED))),
    );
    for result in [format!("{ended:?}"), format!("{delivery:?}")] {
        assert!(result.contains(EXPECTED) && !result.contains("no broker answered"), "{result}");
        assert_no_secrets(&result);
    }
}

#[tokio::test]
async fn postgres_login_failures_name_their_cause() {
    let fixture = Fixture::new().await;
    let cli = || fixture.cli.clone();
    cli().with("PGSSLMODE", "disable").fails("dlq list", "may require TLS").await;
    cli().with("PGPASSWORD", "wrong-canary").fails("dlq list", "user name or the password").await;
    // sqlx reads only the first certificate of this file, so the documentation recommends `SSL_CERT_FILE` for bundles.
    let bundle = cli().with("PGSSLROOTCERT", tls_file("bundle.pem"));
    bundle.fails("dlq list", "SSL_CERT_FILE").await;
    bundle.with("SSL_CERT_FILE", tls_file("bundle.pem")).run("dlq list").await;
}
