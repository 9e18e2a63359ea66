//! A worker says when a handler's options keep messages from it.

use handstamp::Disposition::{Applied, Filtered};
use handstamp::{Json, consumers, idempotent};
use handstamp_tests::{Record, Running};
use serde_json::Value;
use sqlx::PgConnection;

use crate::credit::write_effect;
use crate::fixture::{WorkerFixture, count, event};
use crate::logs::Logs;

macro_rules! handlers {
    ($($name:ident($payload:ty, $($options:tt)*);)*) => {$(
        #[idempotent($($options)*)]
        async fn $name(_: $payload, conn: &mut PgConnection) -> sqlx::Result<()> {
            write_effect(conn, stringify!($name), 1).await
        }
    )*};
}

handlers! {
    by_payload(Option<Json<Value>>, consumer = "by-payload", key = json("/id", "/version"));
    by_hash(Vec<(handstamp::EventId, Option<Json<Value>>)>, consumer = "by-hash", key = content_hash);
    by_filter(Option<Json<Value>>, consumer = "by-filter", key = position, when = json("/version") == 1);
    by_position(Option<Json<Value>>, consumer = "by-position", key = position, when = json("/version") != 2);
    without_option(Json<Value>, consumer = "without-option", key = json("/id"));
    typed(Json<Value>, consumer = "typed", key = header("event_id"), when = header("type") == "paid" || json("/type") == "paid");
}

#[tokio::test]
async fn a_handler_that_cannot_get_its_tombstones_is_told_why() {
    let (fixture, logs) = (WorkerFixture::new(1).await, Logs::capture());
    let topic = fixture.topic.name();
    fixture
        .topic
        .produce_all([Record::new(r#"{"id":1,"version":1}"#).key("1"), Record::tombstone().key("1")])
        .await;
    let mut worker = Running::start(fixture.worker().consumers(consumers![
        by_payload => topic, by_hash => topic, by_filter => topic, by_position => topic, without_option => topic,
    ]));
    assert_eq!(count(&worker.until_done(10).await, Applied), 6);
    worker.stop().await.expect("a clean stop");
    assert_eq!(fixture.dead_letters().await.len(), 0);

    let warnings = logs.with("gets no tombstones");
    assert_eq!(warnings.len(), 3, "{warnings:#?}");
    for (consumer, fix) in [("by-payload", "`position`"), ("by-hash", "`position`"), ("by-filter", "`when`")]
    {
        assert!(warnings.iter().any(|line| line.contains(consumer) && line.contains(fix)), "{warnings:#?}");
    }
}

#[tokio::test]
async fn a_filter_that_stops_finding_its_value_says_so_and_keeps_skipping() {
    let (fixture, logs) = (WorkerFixture::new(1).await, Logs::capture());
    let mut worker = Running::start(fixture.worker().consume::<typed>(fixture.topic.name()));
    let other = Record::new(r#"{"type":"sent"}"#);
    fixture
        .topic
        .produce_all([event("a").header("type", "paid"), event("b").header("type", "sent"), other])
        .await;
    assert_eq!(count(&worker.until_done(3).await, Filtered), 2);
    assert_eq!(logs.with("`when`"), [""; 0]);

    fixture.topic.produce_all((0..30).map(|_| event("c").header("event_type", "paid"))).await;
    assert_eq!(count(&worker.until_done(30).await, Filtered), 30);
    worker.stop().await.expect("a clean stop");
    let warnings = logs.with(r#"`when` skipped a message that has no header("type")"#);
    assert_eq!(warnings.len(), 1, "{:#?}", logs.with("WARN"));
}
