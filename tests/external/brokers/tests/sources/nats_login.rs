//! Each way to log in, on a server that accepts no other.

use anyhow::Result;
use async_nats::ConnectOptions;
use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use handstamp::source::Settle;
use handstamp::{NatsEndpoint, NatsSink, NatsStream, Record, Source};
use handstamp_brokers::nats::{call, install_crypto_provider};
use handstamp_brokers::variable;
use nkeys::KeyPair;
use serde_json::{Value, json};

use crate::calls::{demand, numbers, refuses, settle, take};
use crate::nats_node::Node;
use crate::sinks::send;

fn start(settings: &str) -> Result<Node> {
    install_crypto_provider();
    Node::start("NATS_SETTINGS", settings)
}

/// Creates a stream as `admin`, and sends a message through it with `endpoint`.
async fn round_trip(node: &Node, admin: ConnectOptions, endpoint: NatsEndpoint) -> Result<()> {
    let client = Box::pin(admin.connect(node.url())).await?;
    call(&client, "STREAM.CREATE.events", Some(json!({ "name": "events" }))).await?;
    assert_eq!(
        send(&mut NatsSink::new(endpoint.clone()), [Record::to("events").payload("7")]).await?,
        "sent"
    );
    let source = NatsStream::new(endpoint, "events");
    source.open(&demand()).await?;
    let received = take(&source, 1).await?;
    assert_eq!(numbers(&received), [7]);
    assert_eq!(settle(&source, &received, Settle::Ack).await, "Done");
    Ok(())
}

#[tokio::test]
async fn a_token_over_tls_before_the_greeting() -> Result<()> {
    let folder = variable("BROKER_TLS_DIR")?;
    let node = start(&format!(
        r#"authorization {{ token: "s3cret" }}
           tls {{ cert_file: "{folder}/admin.pem", key_file: "{folder}/admin.key", handshake_first: true }}"#
    ))?;
    let ca = format!("{folder}/ca.pem");
    let endpoint = NatsEndpoint::new(node.url().replace("//", "//s3cret@")).tls_first();
    let untrusted = endpoint.clone().ca_certificate_file(format!("{folder}/other-ca.pem"));
    refuses(NatsStream::new(untrusted, "events"), &demand(), "check the certificates").await?;
    let admin =
        ConnectOptions::with_token("s3cret".into()).add_root_certificates(ca.clone().into()).tls_first();
    round_trip(&node, admin, endpoint.ca_certificate_file(ca)).await
}

#[tokio::test]
async fn an_nkey_with_its_own_inbox_in_a_domain() -> Result<()> {
    let user = KeyPair::new_user();
    let node = start(&format!(
        r#"jetstream {{ store_dir: data, domain: hub }}
           authorization {{ users: [{{ nkey: {}, permissions: {{ subscribe: "own.>" }} }}] }}"#,
        user.public_key()
    ))?;
    let endpoint = NatsEndpoint::new(node.url()).domain("hub");
    refuses(NatsStream::new(endpoint.clone().nkey("canary"), "events"), &demand(), "invalid NATS seed")
        .await?;
    let endpoint = endpoint.nkey(user.seed()?);
    refuses(NatsStream::new(endpoint.clone(), "events"), &demand(), "grant the user").await?;
    let admin = ConnectOptions::with_nkey(user.seed()?).custom_inbox_prefix("own");
    round_trip(&node, admin, endpoint.inbox_prefix("own")).await
}

fn jwt(issuer: &KeyPair, subject: &KeyPair, mut claims: Value) -> Result<String> {
    claims["version"] = json!(2);
    let header = json!({ "typ": "JWT", "alg": "ed25519-nkey" });
    let body = json!({ "iss": issuer.public_key(), "sub": subject.public_key(), "iat": 1, "nats": claims });
    let signed = [header, body].map(|part| URL_SAFE_NO_PAD.encode(part.to_string())).join(".");
    Ok(format!("{signed}.{}", URL_SAFE_NO_PAD.encode(issuer.sign(signed.as_bytes())?)))
}

#[tokio::test]
async fn a_credentials_file() -> Result<()> {
    let (operator, user) = (KeyPair::new_operator(), KeyPair::new_user());
    let (system, account) = (KeyPair::new_account(), KeyPair::new_account());
    let limits = json!({
        "subs": -1, "data": -1, "payload": -1, "conn": -1, "disk_storage": -1, "streams": -1, "consumer": -1,
        // Hosted accounts have this limit.
        "max_ack_pending": 500,
    });
    let node = start(&format!(
        "operator: {}\nsystem_account: {system}\nresolver: MEMORY\nresolver_preload {{ {system}: {}, {}: {} }}",
        jwt(&operator, &operator, json!({ "type": "operator" }))?,
        jwt(&operator, &system, json!({ "type": "account" }))?,
        account.public_key(),
        jwt(&operator, &account, json!({ "type": "account", "limits": limits }))?,
        system = system.public_key(),
    ))?;
    let credentials = format!(
        "-----BEGIN NATS USER JWT-----\n{}\n------END NATS USER JWT------\n\n*** IMPORTANT ***\nKeep it secret.\n\n\
         -----BEGIN USER NKEY SEED-----\n{}\n------END USER NKEY SEED------\n",
        jwt(&account, &user, json!({ "type": "user", "subs": -1, "data": -1, "payload": -1 }))?,
        user.seed()?
    );
    let file = tempfile::NamedTempFile::new()?;
    std::fs::write(&file, &credentials)?;
    let endpoint = NatsEndpoint::new(node.url()).credentials_file(file.path());
    round_trip(&node, ConnectOptions::with_credentials(&credentials)?, endpoint).await
}
