//! Missing and revoked ACLs.

use std::time::SystemTime;

use handstamp::{Kafka, OAuthToken, Publisher, Record};
use handstamp_tests::unique;

use crate::fixture::{Fixture, until_denied, until_ready};
use crate::servers::{PATIENCE, acl, create_topic, jwt};

/// Revokes READ on an idle worker's topic or group, and grants it again.
async fn revoke_and_grant(resource: &str, keep_describe: bool, kafka: Kafka) {
    let name = unique("revoked");
    let fixture = Fixture::named(name.clone(), name.clone()).await;
    let describe =
        if keep_describe { format!("grant app DESCRIBE {resource} {name}") } else { String::new() };
    acl(&format!("grant app READ TOPIC {name} grant app READ GROUP {name} {describe}")).await;
    let (worker, health) = fixture.start(kafka);
    until_ready(&health).await;
    acl(&format!("revoke app READ {resource} {name}")).await;
    let expected = if resource == "TOPIC" { &name } else { "consumer group" };
    until_denied(&health, expected).await;
    if !keep_describe {
        fixture.cli.fails("doctor", "not authorized to").await;
    }
    acl(&format!("grant app READ {resource} {name}")).await;
    until_ready(&health).await;
    fixture.round_trip().await;
    worker.stop().await.unwrap();
}

fn classic() -> Kafka {
    Kafka::from_env().unwrap().property("session.timeout.ms", "6000").property("heartbeat.interval.ms", "500")
}

fn kip_848() -> Kafka {
    Kafka::from_env().unwrap().property("group.protocol", "consumer")
}

#[tokio::test]
async fn a_worker_is_not_ready_while_it_cannot_fetch() {
    revoke_and_grant("TOPIC", true, classic()).await;
}

#[tokio::test]
async fn a_worker_is_not_ready_while_it_cannot_describe_its_topic() {
    revoke_and_grant("TOPIC", false, classic()).await;
}

#[tokio::test]
async fn a_worker_is_not_ready_while_it_cannot_use_its_group() {
    revoke_and_grant("GROUP", false, classic()).await;
}

#[tokio::test]
async fn a_kip_848_worker_is_not_ready_while_it_cannot_describe_its_topic() {
    revoke_and_grant("TOPIC", false, kip_848()).await;
}

#[tokio::test]
async fn a_kip_848_worker_is_not_ready_while_it_cannot_use_its_group() {
    revoke_and_grant("GROUP", true, kip_848()).await;
}

#[tokio::test]
async fn publishing_without_write_names_the_acl() {
    let topic = unique("input");
    create_topic(&topic).await;
    acl(&format!("grant reader READ TOPIC {topic}")).await;
    // `app` may write to other topics, and `reader` to none.
    for user in ["app", "reader"] {
        let kafka = Kafka::from_env().unwrap().token_provider(move || async move {
            let expires_at = SystemTime::now() + PATIENCE;
            Ok(OAuthToken::new(jwt(user, expires_at), expires_at))
        });
        let publisher = Publisher::new(&kafka.property("message.timeout.ms", "30000")).unwrap();
        let error = publisher.publish(Record::to(&topic)).await.unwrap_err().to_string();
        assert!(error.contains("grant WRITE"), "{user}: {error}");
    }
}
