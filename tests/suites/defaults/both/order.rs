//! No event passes an earlier one with its message key.

use futures_util::future::join_all;
use handstamp::source::Terms;
use handstamp::testing::MemoryQueue;
use handstamp::{Json, idempotent};
use handstamp_tests::{Running, TestTopic, kafka_brokers};

use super::super::Connection;
use super::shop::Source::{Jobs, Kafka, Queue, Rescued};
use super::shop::{BAD, BATCHED, BY_KEY, Consume, DEFAULT, KNOWN, NEW, STORED, Shop, Source, consume};

#[tokio::test]
async fn a_retried_address_does_not_overwrite_a_newer_one() {
    let paths: [(Source, Consume); 7] = [
        (Kafka(1), DEFAULT),
        (Kafka(3), DEFAULT),
        (Kafka(1), BATCHED),
        (Kafka(1), STORED),
        (Queue, DEFAULT),
        (Rescued, DEFAULT),
        (Jobs, DEFAULT),
    ];
    join_all(paths.map(async |(source, handler)| {
        let mut shop = Shop::new(source).await;
        let older = (0..20).map(|customer| (customer, if customer % 7 == 0 { NEW } else { KNOWN }));
        shop.send(older.chain((0..20).map(|customer| (customer, KNOWN)))).await;
        let worker = shop.start(handler);
        shop.until_open("reason = 'failed'", 3).await;
        shop.until("moves", 34).await;
        shop.add_city().await;
        shop.assert_in_order(40).await;
        worker.stop().await.unwrap();
    }))
    .await;
}

#[tokio::test]
async fn a_partition_or_queue_keeps_its_order_across_keys() {
    join_all([Kafka(1), Queue, Rescued].map(async |source| {
        let mut shop = Shop::new(source).await;
        shop.send((0..100).map(|number| (number % 9, KNOWN))).await;
        let worker = shop.start(DEFAULT);
        shop.assert_in_order(100).await;
        assert!(shop.applied().await.is_sorted(), "{source:?}");
        worker.stop().await.unwrap();
    }))
    .await;
}

#[tokio::test]
async fn records_without_a_key_keep_their_partitions_order() {
    let paths: [(Source, Consume); 5] =
        [(Kafka(1), BY_KEY), (Kafka(3), BY_KEY), (Kafka(3), STORED), (Queue, BY_KEY), (Queue, STORED)];
    join_all(paths.map(async |(source, handler)| {
        let mut shop = Shop::new(source).await;
        shop.send_keyless((0..600).map(|number| (number / 3, KNOWN))).await;
        let worker = shop.start(handler);
        shop.assert_in_order(600).await;
        assert!(shop.applied().await.is_sorted(), "{source:?}");
        worker.stop().await.unwrap();
    }))
    .await;
}

#[tokio::test]
async fn a_retry_without_a_key_holds_the_others_only_where_the_source_orders_them() {
    let paths: [(Source, Consume); 7] = [
        (Kafka(1), DEFAULT),
        (Kafka(1), BY_KEY),
        (Kafka(1), STORED),
        (Queue, DEFAULT),
        (Rescued, DEFAULT),
        (Kafka(2), DEFAULT),
        (Kafka(2), STORED),
    ];
    join_all(paths.map(async |(source, handler)| {
        let mut shop = Shop::new(source).await;
        shop.send_keyless([(0, BAD), (1, NEW), (1, KNOWN)]).await;
        let worker = shop.start(handler);
        shop.until_open("reason = 'failed'", 1).await;
        shop.send([(2, KNOWN)]).await;
        shop.until("moves", if source == Kafka(2) { 2 } else { 1 }).await;
        shop.add_city().await;
        shop.until("moves", 3).await;
        let mut keyless = shop.applied().await;
        keyless.retain(|number| *number != 3);
        assert_eq!(keyless, if source == Kafka(2) { [2, 1] } else { [1, 2] }, "{source:?}");
        worker.stop().await.unwrap();
    }))
    .await;
}

#[tokio::test]
async fn messages_without_a_key_hold_nothing_once_the_first_ones_retries_have_ended() {
    let mut shop = Shop::new(Kafka(1)).await;
    shop.send_keyless([(0, NEW), (1, NEW), (2, KNOWN)]).await;
    let worker = shop.start(DEFAULT);
    shop.until_open("reason = 'blocked'", 2).await;
    let day = format!("25 * {}", super::super::HOUR);
    shop.execute(&format!(
        "UPDATE {{}}dead_letters SET retrying_since = retrying_since - {day}, parked_at = parked_at - {day}"
    ))
    .await;
    shop.until("moves", 1).await;
    shop.until("{}blocked", 0).await;
    worker.stop().await.unwrap();
}

#[tokio::test]
async fn a_message_that_can_never_apply_holds_nothing() {
    let paths: [(Source, Consume); 7] = [
        (Kafka(1), DEFAULT),
        (Kafka(1), BATCHED),
        (Queue, DEFAULT),
        (Rescued, DEFAULT),
        (Kafka(1), BY_KEY),
        (Kafka(1), STORED),
        (Queue, BY_KEY),
    ];
    join_all(paths.map(async |(source, handler)| {
        let mut shop = Shop::new(source).await;
        let event = |id: Option<&str>, key: &str, payload: &str| {
            (id.map(String::from), Some(key.to_owned()), payload.to_owned())
        };
        let other = r#"{"number": 9, "customer": 9, "city": "Oslo"}"#;
        shop.send([(2, KNOWN), (0, BAD)]).await;
        // One has no event key, one is a collision, and one may be readable after a deploy.
        shop.send_raw(&[event(None, "1", other), event(Some("0"), "2", other), event(Some("x"), "3", "[]")])
            .await;
        shop.send((0..4).map(|customer| (customer, KNOWN))).await;
        let worker = shop.start(handler);
        shop.until("moves", 4).await;
        shop.until_open("reason NOT IN ('blocked', 'stored')", 4).await;
        shop.until_open("true", 5).await;
        assert_eq!(shop.count("moves WHERE customer = 3").await, 0, "{source:?}");
        worker.stop().await.unwrap();
    }))
    .await;
}

#[tokio::test]
async fn a_blocked_message_that_is_then_rejected_releases_its_key() {
    let mut shop = Shop::new(Kafka(1)).await;
    shop.send([(0, NEW), (0, BAD), (0, KNOWN)]).await;
    let worker = shop.start(DEFAULT);
    shop.until_open("reason = 'blocked'", 2).await;
    shop.add_city().await;
    shop.until("moves", 2).await;
    shop.until("{}blocked", 0).await;
    assert_eq!(shop.applied().await, [0, 2]);
    worker.stop().await.unwrap();
}

#[tokio::test]
async fn messages_that_only_wait_are_not_copied() {
    let mut shop = Shop::new(Kafka(1)).await;
    let copies = TestTopic::named(&kafka_brokers(), &format!("{}.dlq", shop.topic().name()));
    copies.make(1).await;
    shop.send([(0, NEW), (0, KNOWN), (0, KNOWN), (1, BAD)]).await;
    let worker = Running::start(DEFAULT(&shop).copy_dead_letters());
    shop.until_open("relayed_at IS NOT NULL AND reason <> 'blocked'", 2).await;
    worker.stop().await.unwrap();
    assert_eq!(copies.end_offset(0).await, 2);
}

#[tokio::test]
async fn a_queue_without_order_refuses_order_by_key_and_holds_no_key() {
    let mut shop = Shop::new(Queue).await;
    let mut terms = Terms::default();
    terms.unordered = Some("use a FIFO queue".into());
    shop.queue = MemoryQueue::with_terms("moves", terms);
    let refusal = shop.start(BY_KEY).ended().await.unwrap_err().to_string();
    assert!(refusal.contains("`order = key` cannot work; use a FIFO queue, or remove `order`"), "{refusal}");
    shop.send([(0, NEW)]).await;
    let worker = shop.start(DEFAULT);
    shop.until_open("reason = 'failed'", 1).await;
    shop.send([(0, KNOWN)]).await;
    shop.until("moves", 1).await;
    worker.stop().await.unwrap();
}

#[derive(serde::Deserialize)]
struct Entry {
    cents: i64,
}

#[idempotent(consumer = "wallet", key = header("event_id"))]
async fn book(Json(Entry { cents }): Json<Entry>, conn: &mut Connection) -> sqlx::Result<()> {
    // A withdrawal that the balance does not cover is declined.
    let book = sqlx::query("UPDATE wallets SET balance = balance + $1 WHERE balance + $1 >= 0");
    book.bind(cents).execute(&mut *conn).await?;
    if cents > 0 {
        sqlx::query("INSERT INTO deposits VALUES ($1)").bind(cents).execute(conn).await?;
    }
    Ok(())
}

#[tokio::test]
async fn a_withdrawal_waits_for_a_deposit_that_fails_for_a_while() {
    join_all([Kafka(3), Queue].map(async |source| {
        let shop = Shop::new(source).await;
        shop.execute("CREATE TABLE wallets (balance int8); INSERT INTO wallets VALUES (0)").await;
        let entry = |cents: i64| {
            (Some(cents.to_string()), Some("account".to_owned()), format!(r#"{{"cents": {cents}}}"#))
        };
        shop.send_raw(&[entry(100), entry(-60)]).await;
        let worker = shop.start(consume!(book));
        tokio::time::sleep(std::time::Duration::from_secs(8)).await;
        shop.execute("CREATE TABLE deposits (cents int8)").await;
        shop.until("{}inbox", 2).await;
        assert_eq!(shop.numbers("SELECT balance FROM wallets").await, [40]);
        worker.stop().await.unwrap();
    }))
    .await;
}

#[tokio::test]
async fn only_an_equal_resend_takes_the_place_of_its_dead_letter() {
    let paths: [(Source, Consume, bool); 4] = [
        (Kafka(1), DEFAULT, true),
        (Kafka(1), BATCHED, false),
        (Kafka(1), BY_KEY, true),
        (Queue, DEFAULT, true),
    ];
    join_all(paths.map(async |(source, handler, is_reused)| {
        let mut shop = Shop::new(source).await;
        let first = |city: &str| {
            (Some("0".into()), Some("0".into()), format!(r#"{{"number":0,"customer":0,"city":"{city}"}}"#))
        };
        shop.send([(0, NEW)]).await;
        let worker = shop.start(handler);
        shop.until_open("reason = 'failed'", 1).await;
        worker.stop().await.unwrap();
        shop.execute("UPDATE {}dead_letters SET replay_at = NULL, retrying_since = NULL, replays = 1").await;
        shop.add_city().await;
        shop.send([(0, KNOWN)]).await;
        shop.send_raw(&[first(KNOWN), first(NEW)][usize::from(!is_reused)..]).await;
        let worker = shop.start(handler);
        shop.until("moves", 2).await;
        assert_eq!(shop.applied().await, [0, 1], "{source:?}");
        assert_eq!(shop.count(&format!("moves WHERE number = 0 AND city = '{NEW}'")).await, 1);
        shop.until_open("reason = 'collision'", is_reused.into()).await;
        shop.until_open("true", is_reused.into()).await;
        worker.stop().await.unwrap();
    }))
    .await;
}

#[tokio::test]
async fn a_last_retry_that_an_older_worker_ran_does_not_keep_keyless_messages_waiting() {
    let mut shop = Shop::new(Kafka(1)).await;
    shop.send_keyless([(0, NEW), (1, KNOWN)]).await;
    let worker = shop.start(DEFAULT);
    shop.until_open("reason = 'blocked'", 1).await;
    worker.stop().await.unwrap();
    shop.execute("UPDATE {}dead_letters SET replay_at = NULL, reason = 'decode' WHERE reason = 'failed'")
        .await;
    let worker = shop.start(DEFAULT);
    shop.until("moves", 1).await;
    shop.until("{}blocked", 0).await;
    worker.stop().await.unwrap();
}
