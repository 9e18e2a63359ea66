//! A process with Kafka sends what it publishes, and leaves another service's events alone.

use std::time::Duration;

use handstamp::{BoxError, Inbox, Json, Record, Reply, Request, Scope, idempotent, respond};
use handstamp_tests::{Running, TestTopic, eventually, kafka_brokers, reached};

use super::super::Store;
use super::shop::Source::Kafka;
use super::shop::{DEFAULT, KNOWN, SOON, Shop};

/// Longer than a relay on standby takes to find an overdue event.
const WATCH: Duration = Duration::from_secs(7);

#[idempotent(consumer = "top-ups", key = idempotency_key, retention = "7 days")]
async fn top_up(Json(topic): Json<String>, inbox: &mut Inbox<Store>) -> Result<Reply, BoxError> {
    inbox.publish(Record::to(topic).key("account").payload("100")).await?;
    Ok(Reply::new(202))
}

async fn post(shop: &Shop, topic: &TestTopic) {
    let request = Request::new(Scope::new("client"), "POST", "/").header("Idempotency-Key", "first");
    assert_eq!(respond::<top_up>(&shop.pool, request.body(format!("{:?}", topic.name()))).await.status, 202);
}

async fn until_sent(topic: &TestTopic) {
    eventually(SOON, async || reached(topic.end_offset(0).await, 1)).await;
}

/// Writes an event as another process would have.
async fn leave_event(shop: &Shop, topic: &str, cluster: &str) {
    let mut transaction = shop.pool.begin().await.unwrap();
    handstamp::Outbox::without_relay()
        .publish(&mut transaction, Record::to(topic).payload("1"))
        .await
        .unwrap();
    transaction.commit().await.unwrap();
    shop.execute(&format!("UPDATE {{}}outbox SET cluster = {cluster}")).await;
}

#[tokio::test]
async fn an_endpoint_beside_a_worker_that_cannot_publish_is_relayed() {
    for is_before_start in [false, true] {
        let (mut shop, topic) = (Shop::new(Kafka(1)).await, TestTopic::create(1).await);
        if is_before_start {
            post(&shop, &topic).await;
        }
        shop.send([(0, KNOWN)]).await;
        let worker = shop.start(DEFAULT);
        shop.until("moves", 1).await;
        post(&shop, &topic).await;
        until_sent(&topic).await;
        worker.stop().await.unwrap();
    }
}

#[tokio::test]
async fn an_event_from_before_a_restart_is_sent() {
    let (shop, topic) = (Shop::new(Kafka(1)).await, TestTopic::create(2).await);
    leave_event(&shop, topic.name(), &format!("'{}'", kafka_brokers())).await;
    let worker = shop.start(DEFAULT);
    shop.until("{}outbox", 0).await;
    // The route is known now, so an event need not name its cluster.
    leave_event(&shop, topic.name(), "NULL").await;
    shop.until("{}outbox", 0).await;
    assert_eq!(topic.end_offset(0).await + topic.end_offset(1).await, 2);
    worker.stop().await.unwrap();
}

#[tokio::test]
async fn a_worker_that_never_publishes_leaves_another_services_events_alone() {
    let own = format!("'{}'", kafka_brokers());
    let cases = [
        ("'elsewhere:9092'", None, "news"),
        (&*own, Some("false"), "news"),
        (&*own, Some("true"), "news"),
        (&*own, None, "no such topic"),
    ];
    futures_util::future::join_all(cases.map(async |(cluster, is_claimed, topic)| {
        let shop = Shop::new(Kafka(1)).await;
        leave_event(&shop, "news", cluster).await;
        shop.execute(&format!("UPDATE {{}}outbox SET topic = '{topic}'")).await;
        if let Some(is_claimed) = is_claimed {
            shop.execute(&format!(
                "DELETE FROM {{}}relay_leases;
                 INSERT INTO {{}}relay_leases (destination, route, is_claimed) VALUES ('kafka', 'murmur2@other', {is_claimed})"
            ))
            .await;
        }
        let builder = DEFAULT(&shop);
        let (health, worker) = (builder.health(), Running::start(builder));
        tokio::time::sleep(WATCH).await;
        eventually(SOON, async || reached(u8::from(health.report().ready), 1)).await;
        assert_eq!(shop.count("{}outbox WHERE retry_at IS NULL").await, 1, "{cluster}, {is_claimed:?}");
        assert_eq!(shop.count("{}relay_leases WHERE other_route IS NOT NULL").await, 0);
        worker.stop().await.unwrap();
    }))
    .await;
}
