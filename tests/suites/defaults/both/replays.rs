//! A dead letter that holds no key takes it only while it is scheduled.

use handstamp_inbox::dead_letters::replay_plan::ReplayLimits;
use handstamp_inbox::dead_letters::{Selection, replays};

use super::shop::Source::{Kafka, Queue};
use super::shop::{BAD, DEFAULT, KNOWN, NEW, STOPPING, Shop, UNORDERED};

fn rejected() -> Selection {
    Selection { reason: Some("rejected".into()), ..Selection::default() }
}

async fn with_rejected(mut shop: Shop, count: i64) -> Shop {
    shop.send((0..count).map(|number| (number % 3, BAD))).await;
    let worker = shop.start(DEFAULT);
    shop.until_open("reason = 'rejected'", count).await;
    worker.stop().await.unwrap();
    shop
}

#[tokio::test]
async fn several_workers_replay_a_keys_rejected_messages_in_order_and_before_new_ones() {
    for source in [Kafka(1), Queue] {
        let mut shop = with_rejected(Shop::new(source).await, 90).await;
        shop.world().accepts_bad = true;
        let plan = replays::request(&shop.pool, &rejected()).await.unwrap();
        assert_eq!((plan.letters.len(), plan.overtaken.len()), (90, 90));
        shop.send((0..3).map(|customer| (customer, KNOWN))).await;
        let workers = [shop.start(DEFAULT), shop.start(DEFAULT)];
        shop.assert_in_order(93).await;
        for worker in workers {
            worker.stop().await.unwrap();
        }
    }
}

#[tokio::test]
async fn a_replay_that_fails_or_is_cancelled_freezes_no_key() {
    for (is_down, is_cancelled) in [(false, false), (true, false), (false, true)] {
        let mut shop = with_rejected(Shop::new(Kafka(1)).await, 6).await;
        shop.world().is_down = is_down;
        replays::request(&shop.pool, &rejected()).await.unwrap();
        assert_eq!(shop.count("{}blocked").await, 3);
        if is_cancelled {
            assert_eq!(replays::cancel(&shop.pool, &Selection::default()).await.unwrap().len(), 6);
        }
        let worker = shop.start(DEFAULT);
        shop.until_open("replay_at IS NULL", 6).await;
        shop.world().is_down = false;
        shop.send((0..3).map(|customer| (customer, KNOWN))).await;
        shop.until("moves", 3).await;
        assert_eq!(shop.count("{}blocked").await, 0);
        worker.stop().await.unwrap();
    }
}

#[tokio::test]
async fn a_replay_waits_for_an_earlier_dead_letter_that_holds_its_key() {
    let mut shop = Shop::new(Kafka(1)).await;
    shop.send([(1, KNOWN), (0, NEW)]).await;
    shop.send_raw(&[(Some("0".into()), Some("0".into()), "{}".into())]).await;
    let worker = shop.start(DEFAULT);
    shop.until_open("reason IN ('failed', 'collision')", 2).await;
    worker.stop().await.unwrap();
    let collisions = Selection { reason: Some("collision".into()), ..Selection::default() };
    let plan = replays::plan(&shop.pool, &collisions, ReplayLimits::default()).await.unwrap();
    assert_eq!((plan.letters, plan.waiting), (vec![], vec![(2, 1)]));
}

/// `order = none` leaves the same rows as the default of 0.1 did.
#[tokio::test]
async fn a_dead_letter_that_held_no_key_takes_it_only_if_it_has_a_retry_scheduled() {
    let mut shop = Shop::new(Kafka(1)).await;
    shop.send([(0, NEW), (1, NEW), (2, NEW)]).await;
    let worker = shop.start(UNORDERED);
    shop.until_open("reason = 'failed'", 3).await;
    worker.stop().await.unwrap();
    shop.postpone_retries(true).await;
    shop.execute(r#"UPDATE {}dead_letters SET replay_at = NULL, retrying_since = NULL WHERE "offset" = 1"#)
        .await;
    shop.send((0..3).map(|customer| (customer, KNOWN))).await;
    let worker = shop.start(DEFAULT);
    shop.until_open("reason = 'blocked'", 2).await;
    assert_eq!(shop.applied().await, [4]);

    let letters = shop.numbers(r#"SELECT id FROM {}dead_letters WHERE "offset" = 2"#).await;
    replays::cancel(&shop.pool, &Selection { letters, ..Selection::default() }).await.unwrap();
    shop.until("moves", 2).await;
    shop.add_city().await;
    shop.postpone_retries(false).await;
    shop.until("moves", 4).await;
    assert_eq!(shop.applied().await, [4, 5, 0, 3]);
    worker.stop().await.unwrap();
}

#[tokio::test]
async fn a_slow_replay_holds_only_the_keys_that_it_must_order() {
    let shop = with_rejected(Shop::new(Kafka(1)).await, 4).await;
    let limits = ReplayLimits { rate: Some(0.001), ..ReplayLimits::default() };
    replays::request_limited(&shop.pool, &rejected(), limits).await.unwrap();
    assert_eq!(
        shop.numbers(r#"SELECT "offset" FROM {}dead_letters WHERE order_key IS NOT NULL ORDER BY id"#).await,
        [0, 3]
    );
    assert_eq!(shop.count("{}blocked").await, 1);
}

#[tokio::test]
async fn a_replay_of_many_keys_can_be_cancelled() {
    let shop = with_rejected(Shop::new(Kafka(1)).await, 1).await;
    shop.execute(
        r#"WITH RECURSIVE numbers (n) AS (SELECT 1 UNION ALL SELECT n + 1 FROM numbers WHERE n < 19999)
           INSERT INTO {}dead_letters (consumer, reason, error, attempts, cluster, topic, topic_id, partition, "offset", headers, message_key)
           SELECT consumer, reason, '', 1, cluster, topic, topic_id, 0, n, headers, CAST(CAST(n AS text) AS bytea)
           FROM numbers, {}dead_letters"#.replace("bytea", super::super::BYTES).as_str(),
    )
    .await;
    replays::request(&shop.pool, &rejected()).await.unwrap();
    assert_eq!(shop.count("{}blocked").await, 20_000);
    assert_eq!(replays::cancel(&shop.pool, &Selection::default()).await.unwrap().len(), 20_000);
    assert_eq!(shop.count("{}blocked").await, 0);
}

#[tokio::test]
async fn a_handler_that_does_not_park_waits_for_a_held_key() {
    let mut shop = Shop::new(Kafka(1)).await;
    shop.send([(0, NEW)]).await;
    let worker = shop.start(DEFAULT);
    shop.until_open("reason = 'failed'", 1).await;
    worker.stop().await.unwrap();
    shop.postpone_retries(true).await;
    shop.add_city().await;
    shop.send([(1, KNOWN), (0, KNOWN)]).await;
    let worker = shop.start(STOPPING);
    shop.until("moves", 1).await;
    tokio::time::sleep(std::time::Duration::from_secs(1)).await;
    shop.postpone_retries(false).await;
    shop.assert_in_order(3).await;
    worker.stop().await.unwrap();
}
