//! Handlers with default options meet producers that change, and the habits of common frameworks.

use handstamp::Disposition::{self, Applied, Duplicate, Filtered, Parked, Skipped, Stale};
use handstamp::{CloudEvent, EventId, Json, MessageKey, WorkerBuilder, idempotent};
use handstamp_tests::{Logs, Record, Running};
use serde_json::{Value, json};
use sqlx::{PgConnection, Postgres};

use crate::credit::write_effect;
use crate::fixture::{WorkerFixture, count};

type Consume = fn(WorkerBuilder<Postgres, ()>, &str) -> WorkerBuilder<Postgres, ()>;

macro_rules! handlers {
    ($($constant:ident = $name:ident($payload:ty, $($options:tt)*);)*) => {$(
        #[idempotent(consumer = "producers", $($options)*)]
        async fn $name(EventId(id): EventId, _: $payload, conn: &mut PgConnection) -> sqlx::Result<()> {
            write_effect(conn, &id, 1).await
        }

        const $constant: Consume = |worker, topic| worker.consume::<$name>(topic);
    )*};
}

handlers! {
    PLAIN = plain(Json<Value>, key = header("id"));
    BY_MEMBER = by_member(Json<Value>, key = header("id"), when = json("/type") == "paid");
    BY_HEADER = by_header(Json<Value>, key = header("id"), when = header("type") == "paid");
    BY_NUMBER = by_number(Json<Value>, key = header("id"), when = json("/type") == 2);
    IF_TYPED = if_typed(Json<Value>, key = header("id"), when = exists(json("/type")) && json("/type") == "paid");
    SKIPS_DELETES = skips_deletes(Json<Value>, key = header("id"), when = json("/type") == "paid", on_tombstone = skip);
    CLOUD = cloud(CloudEvent<Value>, key = cloudevents, when = exists(json("/cents")) || json("/type") == "paid");
    NEWER = newer(Json<Value>, key = header("id"), newer(json("/at"), per = message_key, equal = skip));
}

fn event(number: usize, payload: &Value) -> Record {
    Record::new(payload.to_string()).key(number.to_string()).header("id", number.to_string())
}

fn tombstone(number: usize) -> Record {
    Record::tombstone().key(number.to_string()).header("id", format!("delete-{number}"))
}

/// Checks how many records got each outcome. Returns each dead letter's reason and error.
async fn run(
    consume: Consume,
    records: impl IntoIterator<Item = Record>,
    expected: &[(Disposition, usize)],
) -> Vec<String> {
    let fixture = WorkerFixture::new(1).await;
    let records: Vec<_> = records.into_iter().collect();
    assert_eq!(records.len(), expected.iter().map(|(_, count)| count).sum::<usize>());
    let total = records.len();
    fixture.topic.produce_all(records).await;
    let mut worker = Running::start(consume(fixture.worker(), fixture.topic.name()));
    let done = worker.until_done(total).await;
    worker.stop().await.expect("a clean stop");
    let counts: Vec<_> = expected.iter().map(|&(outcome, _)| (outcome, count(&done, outcome))).collect();
    assert_eq!(counts, expected);
    assert_eq!(fixture.effects().await.len(), count(&done, Applied));
    fixture.dead_letters().await.iter().map(|letter| format!("{}: {}", letter.reason, letter.error)).collect()
}

#[track_caller]
fn assert_all(letters: &[String], reason: &str, cause: &str) {
    assert!(!letters.is_empty());
    assert!(
        letters.iter().all(|letter| letter.starts_with(reason) && letter.contains(cause)),
        "{letters:#?}"
    );
}

#[tokio::test]
async fn a_renamed_member_is_parked_unless_its_absence_is_normal() {
    let records = || {
        (0..55).map(|n| {
            event(n, &if n < 5 { json!({ "type": "paid" }) } else { json!({ "event_type": "paid" }) })
        })
    };
    let letters = run(BY_MEMBER, records(), &[(Applied, 5), (Parked, 50)]).await;
    assert_all(&letters, "filter", r#"`exists(json("/type")) && json("/type") == "paid"`"#);
    run(IF_TYPED, records(), &[(Applied, 5), (Filtered, 50)]).await;
}

#[tokio::test]
async fn a_value_that_changes_its_type_or_place_is_parked() {
    let shapes = [
        json!({ "type": 1 }),
        json!({ "Type": "paid" }),
        json!([{ "type": "paid" }]),
        json!({ "type": "PAID" }),
    ];
    let letters = run(BY_MEMBER, (0..80).map(|n| event(n, &shapes[n % 4])), &[(Parked, 80)]).await;
    assert_all(&letters, "filter", r#"json("/type"): "#);
}

#[tokio::test]
async fn another_encoding_of_the_value_matches_or_is_parked() {
    run(BY_NUMBER, (0..20).map(|n| event(n, &json!({ "type": 2.0 }))), &[(Applied, 20)]).await;
    let values: [&[u8]; 4] = [b"paid", b"\"paid\"", b"\"sent\"", b"\xa1\x04paid"];
    let records = (0..200).map(|n| event(n, &json!({})).header("type", values[n % 4]));
    let letters = run(BY_HEADER, records, &[(Applied, 100), (Filtered, 50), (Parked, 50)]).await;
    assert_all(&letters, "filter", "not text");
}

#[tokio::test]
async fn a_value_that_cannot_be_read_is_only_in_its_dead_letter() {
    const CARD: &str = "4111111111111111";
    #[derive(serde::Deserialize)]
    enum Method {
        Card,
    }
    #[derive(serde::Deserialize)]
    #[serde(deny_unknown_fields)]
    #[expect(dead_code, reason = "the test only deserializes it")]
    struct Payment {
        cents: Option<u8>,
        method: Option<Method>,
    }
    handlers! {
        STRICT = strict(
            (Json<Payment>, MessageKey<Option<u8>>), key = header("id"), when = header("type") == "paid",
            newer(header("version"), per = header("id"), equal = skip), retention = "8 days", event_time = header("at")
        );
    }
    let logs = Logs::capture();
    let record = |payload: &str, kind: &str, version: &str| {
        Record::new(payload.replace("CARD", CARD))
            .header("type", kind)
            .header("version", version)
            .header("at", format!("#{CARD}"))
    };
    let payloads = [
        r#"{"cents":"CARD"}"#,
        r#"{"cents":CARD}"#,
        r#"{"cents":CARD.5}"#,
        r#"{"method":"CARD"}"#,
        r#"{"CARD":1}"#,
        r#"{"cents":"a, expected CARD"}"#,
        r#""CARD""#,
        "CARD or so",
    ];
    let records = payloads.map(|payload| record(payload, "paid", "1")).into_iter().chain([
        record("{}", &format!("\0{CARD}"), "1"),
        record("{}", "paid", &format!("#{CARD}")),
        record("{}", "paid", "1").key(format!("\"{CARD}\"")),
        record("{}", "paid", "1").key(format!("{CARD} or so")),
    ]);
    // A dead letter would block the next record without a key.
    let records = records.zip(0..).map(|(record, n): (_, u8)| {
        let record = record.header("id", n.to_string());
        if n < 10 { record.key(n.to_string()) } else { record }
    });
    let letters = run(STRICT, records, &[(Parked, 12)]).await;
    assert!(letters[0].contains("invalid type: string, expected u8 at line 1 column"), "{letters:#?}");
    for form in ["4111", "34313131"] {
        assert!(letters.iter().all(|letter| !letter.contains(form)), "{letters:#?}");
    }
    assert!(!logs.with("was parked").is_empty());
    assert_eq!([logs.with(CARD), logs.with("3431313131313131")].concat(), [""; 0]);
}

#[tokio::test]
async fn one_of_twenty_event_types_needs_no_operator() {
    let logs = Logs::capture();
    let kind = |n: usize| if n % 20 == 19 { "paid".to_owned() } else { format!("type-{}", n % 20) };
    let records = (0..4_000).map(|n| event(n, &json!({ "type": kind(n) })));
    run(BY_MEMBER, records, &[(Applied, 200), (Filtered, 3_800)]).await;
    assert_eq!(logs.with("`when`"), [""; 0]);
}

#[tokio::test]
async fn a_delete_is_parked_unless_the_attribute_skips_it() {
    let records = || (0..30).map(|n| event(n, &json!({ "type": "paid" }))).chain((0..10).map(tombstone));
    for consume in [PLAIN, BY_MEMBER, IF_TYPED] {
        let letters = run(consume, records(), &[(Applied, 30), (Parked, 10)]).await;
        assert_all(&letters, "tombstone", "`on_tombstone = skip`");
    }
    run(SKIPS_DELETES, records(), &[(Applied, 30), (Skipped, 10)]).await;
}

#[tokio::test]
async fn a_delete_reaches_a_handler_that_takes_an_option() {
    #[idempotent(consumer = "producers", key = position)]
    async fn mirror(
        row: Option<Json<Value>>,
        _: MessageKey<u8>,
        conn: &mut PgConnection,
    ) -> sqlx::Result<()> {
        write_effect(conn, if row.is_some() { "upsert" } else { "delete" }, 1).await
    }
    let records = (0..30).map(|n| event(n, &json!({}))).chain((0..10).map(tombstone));
    run(|worker, topic| worker.consume::<mirror>(topic), records, &[(Applied, 40)]).await;
}

#[tokio::test]
async fn one_id_under_several_message_keys_collides() {
    let share =
        |n: usize| Record::new(r#"{"cents":500}"#).header("id", (n / 3).to_string()).key(n.to_string());
    let resends = (0..30).step_by(3).map(share);
    let letters =
        run(PLAIN, (0..30).map(share).chain(resends), &[(Applied, 10), (Parked, 20), (Duplicate, 10)]).await;
    assert_all(&letters, "collision", "message key");
}

#[tokio::test]
async fn doubled_headers_are_read_as_one() {
    let doubled = |n: usize| {
        let id = n.to_string();
        let headers =
            [("content-type", "application/json"), ("ce_id", &id), ("ce_source", "/a"), ("ce_type", "paid")];
        let record = Record::new(r#"{"cents":5}"#);
        headers.iter().chain(&headers).fold(record, |record, (name, value)| record.header(*name, *value))
    };
    run(CLOUD, (0..300).map(doubled), &[(Applied, 300)]).await;
}

#[tokio::test]
async fn a_resend_with_new_stamps_is_a_duplicate() {
    let stamped = |n: usize, attempt: u8| {
        let event = json!({
            "specversion": "1.0", "id": n.to_string(), "source": "shop", "type": "paid", "data": { "cents": n },
            "time": format!("2027-01-04T12:00:0{attempt}Z"), "traceid": format!("00-{attempt}"),
            "traceparent": format!("00-{attempt}"), "tracestate": "",
        });
        Record::new(event.to_string()).header("content-type", "application/cloudevents+json")
    };
    let records = (0..300).map(|n| stamped(n, 1)).chain((0..320).map(|n| stamped(n, 2)));
    run(CLOUD, records, &[(Applied, 320), (Duplicate, 300)]).await;
}

#[tokio::test]
async fn seconds_with_a_fraction_are_a_version() {
    let change = |n: usize| {
        let at = if n.is_multiple_of(2) { "1799064000.123000001" } else { "1799064000.123000000" };
        Record::new(format!(r#"{{"at":{at}}}"#)).header("id", n.to_string()).key((n / 2).to_string())
    };
    run(NEWER, (0..300).map(change), &[(Applied, 150), (Stale, 150)]).await;
}
