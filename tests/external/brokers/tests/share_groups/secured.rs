//! TLS, logins and ACLs on a private broker.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use anyhow::Result;
use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use handstamp::source::Settle;
use handstamp::{Kafka, OAuthToken, ShareGroup, Source};
use handstamp_brokers::Queue;
use handstamp_brokers::share_groups::{LOCK, ShareTopic};
use krafka::auth::{AuthConfig, TlsConfig};
use tokio::time::sleep;

use crate::calls::{demand, eventually, numbered, numbers, refuses, settle, take};
use crate::server::Server;
use crate::{LIMIT, WAIT};

/// The rights that the manual asks for.
const GRANTS: &str = "grant app READ TOPIC test-* grant app DESCRIBE_CONFIGS TOPIC test-* \
                      grant app READ GROUP test-* grant app DESCRIBE_CONFIGS GROUP test-*";

struct Secured {
    server: Server,
    topic: ShareTopic,
    tls_dir: String,
}

impl Secured {
    async fn start() -> Result<Self> {
        let server = Server::start(&["--secured"], Vec::new())?;
        let tls_dir = server.variable("SECURED_TLS_DIR")?;
        let read = |name: &str| std::fs::read(format!("{tls_dir}/{name}"));
        let tls = TlsConfig::new().with_ca_cert_pem(read("ca.pem")?);
        let admin = AuthConfig::ssl(tls.with_client_cert_pem(read("admin.pem")?, read("admin.key")?));
        let topic =
            ShareTopic::create_at(&server.variable("SECURED_MUTUAL_TLS_BROKERS")?, admin, 1, LIMIT).await?;
        // The source may not alter its group.
        topic.configure("share.isolation.level", "read_committed").await?;
        Ok(Self { server, topic, tls_dir })
    }

    /// Returns the configuration from the broker's `KAFKA_*` variables, with these replaced.
    fn kafka(&self, changes: &[(&str, &str)]) -> Result<Kafka> {
        let exports = self.server.run(&["env"])?;
        let exported = exports.lines().filter_map(|line| line.strip_prefix("export ")?.split_once('='));
        let variables: Vec<_> = changes.iter().copied().chain(exported).collect();
        let lookup =
            |name: &str| variables.iter().find(|(set, _)| *set == name).map(|(_, value)| value.into());
        Ok(Kafka::from_variables(lookup)?)
    }

    fn source(&self, kafka: Kafka) -> ShareGroup {
        ShareGroup::new(kafka, &self.topic.name).group(&self.topic.name)
    }

    fn file(&self, name: &str) -> String {
        format!("{}/{name}", self.tls_dir)
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn each_login_reads_and_each_mistake_has_a_remedy() -> Result<()> {
    let secured = Secured::start().await?;
    refuses(secured.source(secured.kafka(&[])?), &demand(), "grant Read and DescribeConfigs on the topic")
        .await?;
    secured.server.run(&["acl", GRANTS])?;
    let logins: [&[(&str, &str)]; 4] = [
        &[],
        &[("KAFKA_SASL_MECHANISM", "SCRAM-SHA-256")],
        &[("KAFKA_SASL_MECHANISM", "PLAIN"), ("KAFKA_SSL_CA_LOCATION", &secured.file("bundle.pem"))],
        &[
            ("KAFKA_BROKERS", &secured.topic.brokers),
            ("KAFKA_SECURITY_PROTOCOL", "SSL"),
            ("KAFKA_SSL_CERTIFICATE_LOCATION", &secured.file("app.pem")),
            ("KAFKA_SSL_KEY_LOCATION", &secured.file("app.key")),
        ],
    ];
    for (number, login) in (0..).zip(logins) {
        secured.topic.publish(&numbered(number..number + 1)).await?;
        let source = secured.source(secured.kafka(login)?);
        source.open(&demand()).await?;
        let deliveries = take(&source, 1).await?;
        assert_eq!(numbers(&deliveries), [number]);
        assert_eq!(settle(&source, &deliveries, Settle::Ack).await, "Done");
        assert_eq!(source.backlog().await?.messages, Some(0));
        source.close().await;
    }

    let mistakes: [&[(&str, &str)]; 3] = [
        &[("KAFKA_SASL_PASSWORD", "wrong-canary")],
        &[("KAFKA_SASL_PASSWORD", "wrong-canary"), ("KAFKA_SASL_MECHANISM", "PLAIN")],
        &[("KAFKA_SSL_CA_LOCATION", &secured.file("other-ca.pem"))],
    ];
    for mistake in mistakes {
        refuses(secured.source(secured.kafka(mistake)?), &demand(), "KAFKA_SASL_* and KAFKA_SSL_*").await?;
    }
    let source = || anyhow::Ok(secured.source(secured.kafka(&[])?));
    refuses(source()?.group("forbidden"), &demand(), "grant Read and DescribeConfigs on the group").await?;
    // Without AlterConfigs, the source cannot replace a new group's defaults.
    refuses(source()?.group("test-new"), &demand(), "share.auto.offset.reset=earliest").await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_lock_outlasts_the_tokens_of_its_connection() -> Result<()> {
    const LIFETIME: Duration = Duration::from_secs(6);
    let (secured, issued) = (Secured::start().await?, Arc::new(AtomicUsize::new(0)));
    secured.server.run(&["acl", GRANTS])?;
    secured.topic.configure("share.record.lock.duration.ms", "15000").await?;
    secured.topic.publish(&numbered(0..1)).await?;
    let counter = Arc::clone(&issued);
    let source = secured.source(secured.kafka(&[])?.token_provider(move || {
        counter.fetch_add(1, Ordering::Relaxed);
        async {
            let expires_at = SystemTime::now() + LIFETIME;
            let expiry = expires_at.duration_since(UNIX_EPOCH)?.as_secs_f64();
            let parts = [r#"{"alg":"none"}"#.to_owned(), format!(r#"{{"sub":"app","exp":{expiry}}}"#)];
            Ok(OAuthToken::new(parts.map(|part| URL_SAFE_NO_PAD.encode(part) + ".").concat(), expires_at))
        }
    }));
    source.open(&demand()).await?;
    let held = take(&source, 1).await?;
    while issued.load(Ordering::Relaxed) < 7 {
        assert_eq!(settle(&source, &held, Settle::Extend(LOCK)).await, "Done");
        assert!(source.receive(1, WAIT).await?.is_empty());
        sleep(WAIT).await;
    }
    assert_eq!(settle(&source, &held, Settle::Ack).await, "Done");
    assert_eq!(source.backlog().await?.messages, Some(0));
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn reading_resumes_when_a_revoked_permission_returns() -> Result<()> {
    let secured = Secured::start().await?;
    secured.server.run(&["acl", GRANTS])?;
    let source = secured.source(secured.kafka(&[])?);
    source.open(&demand()).await?;
    secured.server.run(&["acl", "revoke app READ GROUP test-*"])?;
    eventually(async || Ok(source.receive(1, WAIT).await.is_err() || source.backlog().await.is_err()))
        .await?;
    source.close().await;
    secured.topic.publish(&numbered(0..1)).await?;
    refuses(secured.source(secured.kafka(&[])?), &demand(), "on the group").await?;
    secured.server.run(&["acl", GRANTS])?;
    eventually(async || Ok(source.open(&demand()).await.is_ok())).await?;
    assert_eq!(numbers(&take(&source, 1).await?), [0]);
    Ok(())
}
