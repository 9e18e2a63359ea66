//! OAUTHBEARER tokens that expire. The broker closes a connection when its token does.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, SystemTime};

use handstamp::{Kafka, Notice, OAuthToken, Publisher, Record};

use crate::fixture::{Fixture, until_denied, until_ready};
use crate::servers::{PATIENCE, jwt};

const LIFETIME: Duration = Duration::from_secs(6);

fn kafka(is_down: Arc<AtomicBool>) -> Kafka {
    Kafka::from_env().unwrap().token_provider(move || {
        let is_down = is_down.load(Ordering::Relaxed);
        async move {
            // A provider can use Tokio.
            tokio::time::sleep(Duration::from_millis(1)).await;
            if is_down {
                return Err("the identity provider is down".into());
            }
            let expires_at = SystemTime::now() + LIFETIME;
            Ok(OAuthToken::new(jwt("app", expires_at), expires_at).extension("logicalCluster", "test"))
        }
    })
}

#[tokio::test]
async fn a_worker_consumes_and_publishes_across_two_expiries() {
    let (fixture, kafka) = (Fixture::new().await, kafka(Arc::default()));
    let publisher = Publisher::new(&kafka).unwrap();
    let (mut worker, _) = fixture.start(kafka);
    for expiries in 0..=2 {
        if expiries > 0 {
            // After this, every token issued so far has expired.
            tokio::time::sleep(LIFETIME).await;
        }
        fixture.round_trip().await;
        worker.until_committed(0, expiries + 1).await;
        tokio::time::timeout(PATIENCE, publisher.publish(Record::to(&fixture.output)))
            .await
            .unwrap()
            .unwrap();
    }
    let restarted =
        |notice: &Notice| matches!(notice, Notice::ClientRebuilt { .. } | Notice::PartitionEnded { .. });
    assert!(!worker.heard().iter().any(restarted), "{:?}", worker.heard());
    worker.stop().await.unwrap();
}

#[tokio::test]
async fn a_worker_is_not_ready_while_its_token_is_expired() {
    let (fixture, is_down) = (Fixture::new().await, Arc::new(AtomicBool::new(false)));
    let (worker, health) = fixture.start(kafka(Arc::clone(&is_down)));
    fixture.round_trip().await;
    is_down.store(true, Ordering::Relaxed);
    until_denied(&health, "token").await;
    is_down.store(false, Ordering::Relaxed);
    until_ready(&health).await;
    fixture.round_trip().await;
    worker.stop().await.unwrap();
}
