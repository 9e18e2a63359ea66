//! Messages that can never be applied.

use std::iter::repeat_n;

use handstamp::Disposition::{Applied, Parked};
use handstamp::{BoxError, EventId, Headers, Json, idempotent, reject};
use handstamp_tests::{Logs, Record, Running, TestTopic, eventually, kafka_brokers, reached};
use sqlx::PgConnection;

use crate::credit::{credit, write_effect};
use crate::fixture::{SOON, WorkerFixture, count, event, event_id, events};

const NOT_TEXT: &[u8] = b"\xc3\x28";

#[tokio::test]
async fn a_message_without_a_key_is_parked_verbatim() {
    let fixture = WorkerFixture::new(1).await;
    let keyless = Record::new(b"\x00not json\xff")
        .key(b"k\x00\xff")
        .header("trace", b"\x00\xff\x10")
        .header("trace", "")
        .null_header("trace");
    fixture.topic.produce_all([keyless, event("evt-1")]).await;
    let mut worker = Running::start(fixture.worker().consume::<credit>(fixture.topic.name()));
    let done = worker.until_done(2).await;
    worker.until_committed(0, 2).await;
    worker.stop().await.expect("a clean stop");
    assert_eq!((done[0].1, done[1].1), (Parked, Applied));
    let letter = fixture.dead_letters().await.remove(0);
    assert_eq!((&*letter.reason, &*letter.error), ("key", r#"header("event_id"): missing"#));
    assert_eq!(letter.payload.as_deref(), Some(&b"\x00not json\xff"[..]));
    assert_eq!(letter.message_key.as_deref(), Some(&b"k\x00\xff"[..]));
    let headers: Vec<_> = letter.headers.iter().collect();
    let trace = &b"trace"[..];
    assert_eq!(headers, [(trace, Some(&b"\x00\xff\x10"[..])), (trace, Some(&b""[..])), (trace, None)]);
}

#[tokio::test]
async fn a_dead_letter_is_copied_whole_to_the_dlq_topic() {
    let fixture = WorkerFixture::new(1).await;
    let copies = TestTopic::named(&kafka_brokers(), &format!("{}.dlq", fixture.topic.name()));
    copies.make(1).await;
    let keyless =
        Record::new(b"\x00not json\xff").key(b"k\x00\xff").header("trace", b"\x00\xff\x10").null_header("x");
    fixture.topic.produce(keyless.clone()).await;
    let mut worker =
        Running::start(fixture.worker().copy_dead_letters().consume::<credit>(fixture.topic.name()));
    worker.until_done(1).await;
    eventually(SOON, async || {
        anyhow::ensure!(copies.end_offset(0).await > 0, "nothing is copied");
        Ok(())
    })
    .await;
    worker.stop().await.expect("a clean stop");
    let letter = fixture.dead_letters().await.remove(0);
    let reported = keyless
        .partition(0)
        .header("handstamp_dead_letter", letter.id.to_string())
        .header("handstamp_consumer", "credits")
        .header("handstamp_reason", "key")
        .header("handstamp_error", letter.error)
        .header("handstamp_attempts", "1")
        .header("handstamp_topic", fixture.topic.name())
        .header("handstamp_partition", "0")
        .header("handstamp_offset", "0");
    assert_eq!(copies.read_all().await, [reported]);
}

#[tokio::test]
async fn a_missing_dlq_topic_is_reported_and_stops_nothing() {
    let logs = Logs::capture();
    let fixture = WorkerFixture::new(1).await;
    fixture.topic.produce_all([Record::new("no key"), event("evt-1")]).await;
    let mut worker =
        Running::start(fixture.worker().copy_dead_letters().consume::<credit>(fixture.topic.name()));
    worker.until_committed(0, 2).await;
    logs.wait_for(&format!("topic `{}.dlq` does not exist: create it", fixture.topic.name())).await;
    worker.stop().await.expect("a clean stop");
    assert_eq!((fixture.effects().await.len(), fixture.dead_letters().await.len()), (1, 1));
}

#[tokio::test]
async fn c27_a_refused_copy_is_marked_and_blocks_no_other() {
    let fixture = WorkerFixture::new(3).await;
    let copies = TestTopic::named(&kafka_brokers(), &format!("{}.dlq", fixture.topic.name()));
    copies.make(1).await;
    copies.configure("max.message.bytes", "2000").await;
    let large = Record::new(vec![0; 3_000]).partition(2);
    fixture.topic.produce_all([large, Record::new("no key").partition(1)]).await;
    let mut worker =
        Running::start(fixture.worker().copy_dead_letters().consume::<credit>(fixture.topic.name()));
    worker.until_done(2).await;
    eventually(SOON, async || {
        let refused =
            fixture.dead_letters().await.into_iter().filter_map(|letter| letter.relay_error).count();
        anyhow::ensure!(refused == 1 && copies.end_offset(0).await > 0, "{refused} are refused");
        Ok(())
    })
    .await;
    worker.stop().await.expect("a clean stop");
    let letters = fixture.dead_letters().await;
    let refused = letters.iter().find(|letter| letter.relay_error.is_some()).expect("one");
    let payload = refused.payload.as_deref().map(<[u8]>::len);
    assert_eq!((refused.partition, payload), (Some(2), Some(3_000)));
    assert!(
        refused.relay_error.as_ref().expect("it is").contains("raise its max.message.bytes"),
        "{refused:?}"
    );
    // From three partitions to one.
    let arrived = copies.read_all().await;
    assert_eq!(arrived.len(), 1, "{arrived:?}");
}

#[tokio::test]
async fn c27_a_reparked_copy_has_only_the_latest_headers() {
    let fixture = WorkerFixture::new(1).await;
    let copies = TestTopic::named(&kafka_brokers(), &format!("{}.dlq", fixture.topic.name()));
    copies.make(1).await;
    let copy = Record::new("no key").header("handstamp_reason", "failed").header("handstamp_offset", "7");
    fixture.topic.produce(copy.header("trace", "1")).await;
    let mut worker =
        Running::start(fixture.worker().copy_dead_letters().consume::<credit>(fixture.topic.name()));
    worker.until_done(1).await;
    eventually(SOON, async || {
        anyhow::ensure!(copies.end_offset(0).await > 0, "nothing is copied");
        Ok(())
    })
    .await;
    worker.stop().await.expect("a clean stop");
    let reported = Record::new("no key")
        .partition(0)
        .header("trace", "1")
        .header("handstamp_dead_letter", "1")
        .header("handstamp_consumer", "credits")
        .header("handstamp_reason", "key")
        .header("handstamp_error", fixture.dead_letters().await.remove(0).error)
        .header("handstamp_attempts", "1")
        .header("handstamp_topic", fixture.topic.name())
        .header("handstamp_partition", "0")
        .header("handstamp_offset", "0");
    assert_eq!(copies.read_all().await, [reported]);
}

#[tokio::test]
async fn c27_a_missing_dlq_topic_is_reported_before_any_parking() {
    let logs = Logs::capture();
    let fixture = WorkerFixture::new(1).await;
    let worker = Running::start(fixture.worker().copy_dead_letters().consume::<credit>(fixture.topic.name()));
    let topic = fixture.topic.name();
    logs.wait_for(&format!("failed to copy the dead letters of `{topic}` to Kafka")).await;
    worker.stop().await.expect("a clean stop");
}

/// Takes all headers.
#[idempotent(consumer = "c05", key = header("event_id"))]
async fn with_headers(
    EventId(event): EventId,
    headers: Headers,
    conn: &mut PgConnection,
) -> sqlx::Result<()> {
    let values: Vec<_> =
        headers.iter().map(|(_, value)| format!("{}", value.unwrap_or_default().escape_ascii())).collect();
    write_effect(conn, &format!("{event}: {}", values.join(" ")), 1).await
}

#[tokio::test]
async fn c05_a_non_utf8_header_matters_only_as_the_key() {
    let fixture = WorkerFixture::new(1).await;
    let payload = r#"{"account_id":7,"amount":5}"#;
    let trashed = Record::new(payload)
        .header("event_id", "evt-3")
        .header("trash_header", NOT_TEXT)
        .header("x-bin", b"\x00\xff\x10");
    let unreadable = Record::new(payload).header("event_id", NOT_TEXT).header(NOT_TEXT, "x");
    fixture.topic.produce_all([trashed, unreadable]).await;
    let mut worker = Running::start(fixture.worker().consume::<with_headers>(fixture.topic.name()));
    let done = worker.until_done(2).await;
    worker.stop().await.expect("a clean stop");
    assert_eq!((done[0].1, done[1].1), (Applied, Parked));
    assert_eq!(fixture.effects().await, [r"evt-3: evt-3 \xc3( \x00\xff\x10"]);
    let letter = fixture.dead_letters().await.remove(0);
    assert_eq!((&*letter.reason, &*letter.error), ("key", r#"header("event_id"): not UTF-8"#));
    let headers: Vec<_> = letter.headers.iter().collect();
    assert_eq!(headers, [(&b"event_id"[..], Some(NOT_TEXT)), (NOT_TEXT, Some(&b"x"[..]))]);
}

/// What a message asks of [`picky`].
#[derive(serde::Deserialize)]
struct Order {
    #[serde(default)]
    does: String,
}

#[idempotent(consumer = "picky", key = header("event_id"), attempts = 2, retry_for = off, breaker = off, park_limit = off)]
async fn picky(
    EventId(event): EventId,
    Json(order): Json<Order>,
    conn: &mut PgConnection,
) -> Result<(), BoxError> {
    write_effect(conn, &event, 1).await?;
    match &*order.does {
        "reject" => Err(reject("a deposit is positive").into()),
        "fail" => Err("no such account".into()),
        "panic" => panic!("index out of bounds"),
        "swallow" => {
            let _hidden = sqlx::query("SELECT 1 / 0").execute(conn).await;
            Ok(())
        }
        _ => Ok(()),
    }
}

/// Ten kinds that cannot be applied, each with the reason it is parked for.
fn poison(number: usize) -> (Record, &'static str) {
    let does = |what: &str| {
        Record::new(format!(r#"{{"does":"{what}"}}"#)).header("event_id", format!("bad-{number}"))
    };
    let empty = || Record::new("{}");
    match number % 10 {
        0 => (empty(), "key"),
        1 => (empty().header("event_id", ""), "key"),
        2 => (empty().null_header("event_id"), "key"),
        3 => (empty().header("event_id", "a").header("event_id", "b"), "key"),
        4 => (empty().header("event_id", NOT_TEXT).header(NOT_TEXT, NOT_TEXT), "key"),
        5 => (Record::new("{\"does\":").header("event_id", format!("bad-{number}")), "decode"),
        6 => (does("reject"), "rejected"),
        7 => (does("fail"), "failed"),
        8 => (does("panic"), "failed"),
        _ => (does("swallow"), "failed"),
    }
}

#[tokio::test]
async fn one_hundred_poison_messages_do_not_stop_the_rest() {
    let fixture = WorkerFixture::new(4).await;
    for (number, good) in events(100).enumerate() {
        let partition = i32::try_from(number % 4).expect("small");
        fixture.topic.produce_all([poison(number).0.partition(partition), good.partition(partition)]).await;
    }
    let mut worker = Running::start(fixture.worker().consume::<picky>(fixture.topic.name()));
    let done = worker.until_done(200).await;
    worker.stop().await.expect("a clean stop");
    assert_eq!((count(&done, Applied), count(&done, Parked)), (100, 100));
    let mut effects = fixture.effects().await;
    effects.sort();
    let mut good: Vec<_> = (0..100).map(event_id).collect();
    good.sort();
    assert_eq!(effects, good);
    let mut reasons: Vec<_> = fixture.dead_letters().await.into_iter().map(|letter| letter.reason).collect();
    reasons.sort();
    let expected = [("decode", 10), ("failed", 30), ("key", 50), ("rejected", 10)];
    assert_eq!(
        reasons,
        expected.into_iter().flat_map(|(reason, times)| repeat_n(reason, times)).collect::<Vec<_>>()
    );
}

#[tokio::test]
async fn slow_copies_are_each_sent_once() {
    let fixture = WorkerFixture::new(1).await;
    let copies = TestTopic::named(&kafka_brokers(), &format!("{}.dlq", fixture.topic.name()));
    copies.make(1).await;
    fixture.topic.produce_all((0..30).map(|_| Record::new("no key"))).await;
    let mut worker = Running::start(fixture.worker().consume::<credit>(fixture.topic.name()));
    worker.until_done(30).await;
    worker.stop().await.unwrap();
    // Together they take longer than one batch may.
    let slow = fixture.worker().kafka(fixture.kafka().property("linger.ms", "200"));
    let _worker = Running::start(slow.copy_dead_letters().consume::<credit>(fixture.topic.name()));
    eventually(SOON, async || {
        let left = sqlx::query_scalar("SELECT count(*) FROM handstamp.dead_letters WHERE relayed_at IS NULL");
        let left: i64 = left.fetch_one(fixture.database.pool()).await?;
        reached(left, 0)
    })
    .await;
    assert_eq!(copies.end_offset(0).await, 30);
}
