//! A fault stays with its own key, and heals without an operator.

use std::iter::repeat_n;
use std::time::Duration;

use futures_util::future::join_all;
use handstamp::{Job, JobRef, JobState, Json, Outbox, Warning, idempotent};
use handstamp_inbox::db::ConsumerId;
use handstamp_inbox::dead_letters::replay_plan::ReplayLimits;
use handstamp_inbox::dead_letters::replays;
use handstamp_inbox::dead_letters::{Selection, unattended};
use handstamp_ops::Intervals;
use handstamp_tests::{Record, Running, eventually};

use super::super::{Connection, HOUR};
use super::shop::Source::{Jobs, Kafka, Queue};
use super::shop::{
    BAD, BY_KEY, Consume, DEFAULT, KNOWN, Move, NEW, SOON, STATED_LIMIT, STORED, Shop, Source, UNREACHABLE,
    consume,
};

/// A version of the handler that cannot read a move.
#[idempotent(consumer = "moves", key = header("event_id"))]
async fn outdated(_: Json<Vec<i64>>, conn: &mut Connection) -> sqlx::Result<()> {
    sqlx::query("SELECT 1").execute(conn).await.map(drop)
}

/// A version of the handler that records a tombstone as the move 0.
#[idempotent(consumer = "moves", key = header("event_id"))]
async fn deleting(event: Option<Json<Move>>, conn: &mut Connection) -> sqlx::Result<()> {
    let number = event.map_or(0, |Json(event)| event.number);
    sqlx::query("INSERT INTO moves (number, customer) VALUES ($1, 0)")
        .bind(number)
        .execute(conn)
        .await
        .map(drop)
}

#[idempotent(consumer = "moves", key = header("event_id"), mode = upsert("a test"))]
async fn outdated_upsert(_: Json<Move>, conn: &mut Connection) -> sqlx::Result<()> {
    sqlx::query("SELECT 1").execute(conn).await.map(drop)
}

#[idempotent(consumer = "moves", key = header("event_id"), retention = "7 days", event_time = header("at"), on_late = skip)]
async fn pruning(Json(event): Json<Move>, conn: &mut Connection) -> sqlx::Result<()> {
    sqlx::query("INSERT INTO moves (number) VALUES ($1)").bind(event.number).execute(conn).await.map(drop)
}

#[idempotent(consumer = "moves", key = header("event_id"), on_tombstone = skip)]
async fn skipping(Json(event): Json<Move>, conn: &mut Connection) -> sqlx::Result<()> {
    sqlx::query("INSERT INTO moves (number) VALUES ($1)").bind(event.number).execute(conn).await.map(drop)
}

const OUTDATED: Consume = consume!(outdated);
const SHORT: Duration = Duration::from_millis(200);

fn start_quickly(shop: &Shop, handler: Consume) -> (handstamp::Health, Running) {
    let worker = handler(shop);
    let intervals = Intervals { inspect: SHORT, resent_poll: SHORT, retrying: SHORT, ..Intervals::default() };
    (worker.health(), Running::with_intervals(worker, intervals))
}

/// Makes the dead letters look as if another executable had parked them. The soak deploys real ones.
async fn deploy(shop: &Shop) {
    shop.execute("UPDATE {}dead_letters SET failed_build = 1 WHERE failed_build IS NOT NULL").await;
}

#[tokio::test]
async fn good_events_pass_a_run_of_bad_ones_within_a_minute() {
    join_all([Kafka(1), Queue].map(async |source| {
        let mut shop = Shop::new(source).await;
        shop.send((0..40).map(|customer| (customer, if customer < 12 { UNREACHABLE } else { KNOWN }))).await;
        let worker = shop.start(DEFAULT);
        shop.until("moves", 28).await;
        shop.until_open("reason = 'failed' AND replay_at IS NOT NULL", 12).await;
        worker.stop().await.unwrap();
    }))
    .await;
}

#[tokio::test]
async fn declines_neither_freeze_their_customer_nor_slow_the_others() {
    let paths: [(Source, Consume); 5] = [
        (Kafka(1), STATED_LIMIT),
        (Queue, STATED_LIMIT),
        (Jobs, DEFAULT),
        (Kafka(1), BY_KEY),
        (Kafka(1), STORED),
    ];
    join_all(paths.map(async |(source, handler)| {
        let mut shop = Shop::new(source).await;
        shop.send(repeat_n((0, BAD), 120).chain((0..5).map(|customer| (customer, KNOWN)))).await;
        let worker = shop.start(handler);
        shop.until("moves", 5).await;
        shop.until_open("reason = 'rejected' AND order_key IS NULL", 120).await;
        worker.stop().await.unwrap();
    }))
    .await;
}

#[tokio::test]
async fn neither_an_empty_key_nor_a_tombstone_without_an_event_key_holds_anything() {
    let shop = Shop::new(Kafka(3)).await;
    let event = |number: i64, key: &str| {
        let payload = format!(r#"{{"number": {number}, "customer": 0, "city": "{KNOWN}"}}"#);
        (Some(number.to_string()), Some(key.to_owned()), payload)
    };
    shop.topic().produce(Record::tombstone().key("deleted").partition(0)).await;
    shop.send_raw(&[
        (Some("bad".into()), Some(String::new()), "?".into()),
        event(1, ""),
        event(2, "deleted"),
    ])
    .await;
    let worker = shop.start(DEFAULT);
    shop.until("moves", 2).await;
    shop.until_open("order_key IS NULL", 2).await;
    worker.stop().await.unwrap();
}

#[tokio::test]
async fn a_retry_that_0_2_stored_keeps_holding_an_empty_key() {
    let mut shop = Shop::new(Kafka(3)).await;
    shop.send([(0, NEW), (0, KNOWN)]).await;
    let old = shop.start(DEFAULT);
    shop.until_open("order_key IS NOT NULL", 2).await;
    old.stop().await.unwrap();
    shop.execute("UPDATE {}dead_letters SET message_key = substr(message_key, 1, 0), replays = 0").await;
    shop.postpone_retries(false).await;

    let new = shop.start(DEFAULT);
    shop.until_open("replays > 0", 1).await;
    shop.add_city().await;
    shop.assert_in_order(2).await;
    new.stop().await.unwrap();
}

#[tokio::test]
async fn a_tombstone_with_an_event_key_stays_ahead_of_its_customers_return() {
    let handlers: [Consume; 3] = [DEFAULT, STORED, consume!(outdated_upsert)];
    join_all(handlers.map(async |handler| {
        let shop = Shop::new(Kafka(3)).await;
        shop.topic().produce(Record::tombstone().key("0").header("event_id", "0").partition(0)).await;
        let payload = format!(r#"{{"number": 1, "customer": 0, "city": "{KNOWN}"}}"#);
        shop.send_raw(&[(Some("1".into()), Some("0".into()), payload)]).await;
        let old = shop.start(handler);
        shop.until_open("reason = 'tombstone' AND failed_build IS NOT NULL", 1).await;
        shop.until_open("order_key IS NOT NULL", 2).await;
        old.stop().await.unwrap();

        deploy(&shop).await;
        let (_, new) = start_quickly(&shop, consume!(deleting));
        shop.assert_in_order(2).await;
        new.stop().await.unwrap();
    }))
    .await;
}

#[tokio::test]
async fn a_tombstone_with_an_applied_id_is_parked_until_a_build_skips_it() {
    let mut shop = Shop::new(Kafka(1)).await;
    shop.send([(0, KNOWN)]).await;
    shop.topic().produce(Record::tombstone().key("0").header("event_id", "0")).await;
    shop.send([(0, KNOWN)]).await;
    let old = shop.start(DEFAULT);
    shop.until_open("reason IN ('tombstone', 'blocked')", 2).await;
    old.stop().await.unwrap();

    deploy(&shop).await;
    let (_, new) = start_quickly(&shop, consume!(skipping));
    shop.until("moves", 2).await;
    shop.until_open("reason = 'tombstone' AND order_key IS NULL", 1).await;
    new.stop().await.unwrap();
}

#[tokio::test]
async fn another_build_applies_what_the_last_could_not_read_and_a_restart_does_not_try() {
    join_all([Kafka(1), Queue, Jobs].map(async |source| {
        let mut shop = Shop::new(source).await;
        shop.send((0..30).map(|number| (number % 3, KNOWN))).await;
        let (health, old) = start_quickly(&shop, OUTDATED);
        shop.until_open("reason = 'decode'", 3).await;
        shop.until_open("true", 30).await;
        eventually(SOON, async || {
            let report = health.report();
            let is_reported =
                report.warnings.iter().any(|warning| matches!(warning, Warning::HeldKey { .. }));
            anyhow::ensure!(is_reported && health.is_ready(), "{report:?}");
            Ok(())
        })
        .await;
        old.stop().await.unwrap();

        let (health, new) = start_quickly(&shop, DEFAULT);
        tokio::time::sleep(10 * SHORT).await;
        assert_eq!(shop.count("moves").await, 0, "{source:?}");
        assert!(!format!("{:?}", health.report().problems).contains("Backlog"), "{:?}", health.report());
        deploy(&shop).await;
        shop.assert_in_order(30).await;
        new.stop().await.unwrap();
    }))
    .await;
}

#[tokio::test]
async fn a_job_that_a_deploy_will_run_is_not_reported_as_failed() {
    let (shop, outbox) = (Shop::new(Jobs).await, Outbox::without_relay());
    let old = shop.start(OUTDATED);
    shop.until("{}consumers", 1).await;
    let job = || Job::untyped("moves", &Move { number: 0, customer: 0, city: KNOWN.into() }).id("move");
    let mut connection = shop.pool.acquire().await.unwrap();
    outbox.submit(&mut *connection, job()).await.unwrap();
    shop.until_open("reason = 'decode'", 1).await;
    old.stop().await.unwrap();

    let status = outbox.job_status(&mut *connection, JobRef::untyped("moves", "move")).await.unwrap();
    assert_eq!(status.unwrap().state, JobState::Retrying);
    // A refusal would advise a new id, and both jobs would then run.
    outbox.submit(&mut *connection, job()).await.unwrap();
    drop(connection);
    deploy(&shop).await;
    let (_, new) = start_quickly(&shop, DEFAULT);
    shop.assert_in_order(1).await;
    new.stop().await.unwrap();
}

#[tokio::test]
async fn a_deploy_leaves_to_a_person_what_may_no_longer_be_wanted() {
    let mut shop = Shop::new(Kafka(1)).await;
    shop.send((0..7).map(|customer| (customer, KNOWN))).await;
    shop.send_keyless([(7, KNOWN)]).await;
    let old = shop.start(OUTDATED);
    shop.until_open("reason = 'decode'", 8).await;
    old.stop().await.unwrap();
    deploy(&shop).await;
    let stopped = Selection { letters: vec![2], ..Selection::default() };
    assert_eq!(replays::cancel(&shop.pool, &stopped).await.unwrap(), [2]);
    let too_old = format!("parked_at = parked_at - 169 * {HOUR}");
    let changes =
        ["failed_build = NULL", "overtaken = 1", "failure_job = 'refund'", "reason = 'unknown'", &too_old];
    for (id, change) in (3..).zip(changes) {
        shop.execute(&format!("UPDATE {{}}dead_letters SET {change} WHERE id = {id}")).await;
    }
    let (_, new) = start_quickly(&shop, DEFAULT);
    shop.until("moves", 1).await;
    tokio::time::sleep(10 * SHORT).await;
    new.stop().await.unwrap();
    assert_eq!(shop.applied().await, [0]);
    assert_eq!(unattended::count(&shop.pool, ConsumerId(1)).await.unwrap().holder, Some(2));
}

#[tokio::test]
async fn a_deploy_neither_repeats_nor_skips_an_event_whose_key_may_have_been_pruned() {
    let shop = Shop::new(Kafka(1)).await;
    // The last one waits behind the second.
    for (number, key, year) in [(0, "a", 2021), (1, "b", 2100), (2, "b", 2021)] {
        let record = Record::new(format!(r#"{{"number": {number}, "customer": 0, "city": ""}}"#)).key(key);
        let record =
            record.header("event_id", number.to_string()).header("at", format!("{year}-01-01T00:00:00Z"));
        shop.topic().produce(record).await;
    }
    let old = shop.start(OUTDATED);
    shop.until_open("reason IN ('decode', 'blocked')", 3).await;
    old.stop().await.unwrap();
    let (_, new) = start_quickly(&shop, consume!(pruning));
    shop.until("{}sweeps", 1).await;
    // 2023, in seconds since 2020.
    shop.execute("UPDATE {}sweeps SET forgotten_before = 100000000").await;
    deploy(&shop).await;
    shop.until("moves WHERE number = 1", 1).await;
    shop.until_open("reason = 'late'", 2).await;
    assert_eq!(shop.applied().await, [1]);

    replays::request(&shop.pool, &Selection { letters: vec![1], ..Selection::default() }).await.unwrap();
    shop.until("moves", 2).await;
    new.stop().await.unwrap();
}

#[tokio::test]
async fn a_released_event_that_then_fails_is_retried() {
    let mut shop = Shop::new(Kafka(1)).await;
    shop.send([(0, KNOWN), (0, KNOWN)]).await;
    let old = shop.start(OUTDATED);
    shop.until_open("true", 2).await;
    old.stop().await.unwrap();
    deploy(&shop).await;
    shop.world().is_down = true;
    let (_, new) = start_quickly(&shop, DEFAULT);
    shop.until_open("reason = 'failed' AND error LIKE '%503%'", 1).await;
    new.stop().await.unwrap();

    // A rollback cannot read it again, and the next deploy must still release it.
    let old = shop.start(OUTDATED);
    shop.until_open("reason = 'decode'", 1).await;
    old.stop().await.unwrap();
    deploy(&shop).await;
    shop.world().is_down = false;
    let (_, new) = start_quickly(&shop, DEFAULT);
    shop.assert_in_order(2).await;
    new.stop().await.unwrap();
}

#[tokio::test]
async fn a_replay_schedules_only_the_start_of_a_long_backlog() {
    let mut shop = Shop::new(Kafka(1)).await;
    shop.send([(0, KNOWN), (0, KNOWN)]).await;
    let old = shop.start(OUTDATED);
    shop.until_open("true", 2).await;
    old.stop().await.unwrap();
    shop.execute(
        r#"WITH RECURSIVE numbers (n) AS (SELECT 1 UNION ALL SELECT n + 1 FROM numbers WHERE n < 10100)
           INSERT INTO {}dead_letters (consumer, reason, error, attempts, cluster, topic, topic_id, partition, "offset", headers, order_key)
           SELECT consumer, reason, '', 0, cluster, topic, topic_id, partition, "offset" + n, headers, order_key
           FROM numbers, {}dead_letters WHERE id = 2"#,
    )
    .await;
    let by_id = Selection { letters: vec![1], ..Selection::default() };
    let all = Selection { consumer: Some("moves".into()), ..Selection::default() };
    for plan in [
        replays::plan(&shop.pool, &all, ReplayLimits::default()).await,
        replays::request(&shop.pool, &by_id).await,
    ] {
        let plan = plan.unwrap();
        assert!(plan.has_more && plan.waiting.is_empty());
        assert_eq!(plan.letters, Vec::from_iter(1..=10_001));
    }
}
