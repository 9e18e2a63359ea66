use std::sync::atomic::{AtomicBool, Ordering};

use axum::extract::Request;
use handstamp::{BoxError, Disposition, EventId, Json, Message, apply, idempotent, webhook};
use serde_json::Value;
use sqlx::SqliteConnection;

use crate::fixture::{
    Delivery, Event, assert_starts, by_id, database, effects, parked, send, unsigned, write,
};

const THREE: &str = r#"[{"id":1,"note":"a"}, {"id":2,"note":"b"}, {"id":3,"note":"c"}]"#;

#[tokio::test]
async fn each_element_applies_once_however_the_sender_groups_them() {
    let pool = database().await;
    let endpoint = webhook::<by_id>(&pool, unsigned());
    for (body, expected) in [
        (r#"{"id":2,"note":"b"}"#, "200 applied"),
        (THREE, "200 2 applied, 1 duplicate"),
        (&format!("\u{feff} {THREE}"), "200 3 duplicate"),
        (r#"[{"id":4,"note":"d"},{"id":4,"note":"d"}]"#, "200 1 applied, 1 duplicate"),
        ("[]", "200 "),
    ] {
        assert_eq!(Delivery::new(body).to(&endpoint).await, expected);
    }
    assert_eq!(effects(&pool).await, ["b", "a", "c", "d"]);
    pool.close().await;
    assert_starts(&Delivery::new(THREE).to(&endpoint).await, "503 ");
}

#[idempotent(consumer = "flaky", key = json("/id"))]
async fn fails_once(EventId(id): EventId, conn: &mut SqliteConnection) -> Result<(), BoxError> {
    static HAS_FAILED: AtomicBool = AtomicBool::new(false);
    write(&id, conn).await?;
    if id == "2" && !HAS_FAILED.swap(true, Ordering::Relaxed) { Err("not yet".into()) } else { Ok(()) }
}

#[tokio::test]
async fn a_partly_applied_array_is_safe_to_resend() {
    let pool = database().await;
    let endpoint = webhook::<fails_once>(&pool, unsigned());
    assert_starts(&Delivery::new(THREE).to(&endpoint).await, "500 ");
    assert_eq!(effects(&pool).await, ["1", "3"]);
    assert_eq!(Delivery::new(THREE).to(&endpoint).await, "200 1 applied, 2 duplicate");
    assert_eq!(effects(&pool).await, ["1", "3", "2"]);
}

#[tokio::test]
async fn an_unreadable_element_is_parked_whole_and_the_others_apply() {
    let pool = database().await;
    let endpoint = webhook::<by_id>(&pool, unsigned());
    let (keyless, undecodable) = (r#"{ "note": "a" }"#, r#"{"id":2, "note":1.50}"#);
    let delivery = Delivery::new(&format!(r#"[{keyless}, {undecodable}, {{"id":3,"note":"c"}}]"#));
    assert_eq!(delivery.to(&endpoint).await, "200 1 applied, 2 parked");
    assert_eq!(delivery.to(&endpoint).await, "200 1 duplicate, 2 parked");
    let letters = parked(&pool).await;
    let letters: Vec<_> =
        letters.iter().map(|letter| (&*letter.reason, letter.payload.as_deref().unwrap())).collect();
    assert_eq!(letters, [("key", keyless.as_bytes()), ("decode", undecodable.as_bytes())]);
    assert_eq!(effects(&pool).await, ["c"]);
}

#[idempotent(consumer = "filtered", key = json("/id"), when = json("/note") == "b")]
async fn only_b(EventId(id): EventId, conn: &mut SqliteConnection) -> sqlx::Result<()> {
    write(&id, conn).await
}

#[tokio::test]
async fn the_filter_applies_to_each_element() {
    let pool = database().await;
    let endpoint = webhook::<only_b>(&pool, unsigned());
    assert_starts(&Delivery::new(r#"[{"note":"b"}]"#).to(&endpoint).await, r#"400 json("/id"): missing"#);
    assert_starts(&Delivery::new(THREE.trim_end_matches(']')).to(&endpoint).await, "400 ");
    assert_eq!(Delivery::new(THREE).to(&endpoint).await, "200 1 applied, 2 filtered");
    assert_eq!(effects(&pool).await, ["2"]);
}

#[idempotent(consumer = "sequenced", key = json("/id"), sequence(json("/id"), per = header("account")))]
async fn sequenced(EventId(id): EventId, conn: &mut SqliteConnection) -> sqlx::Result<()> {
    write(&id, conn).await
}

#[tokio::test]
async fn a_sequence_may_arrive_in_any_order_within_an_array() {
    let pool = database().await;
    let endpoint = webhook::<sequenced>(&pool, unsigned());
    let delivery = Delivery::new(r#"[{"id":3},{"id":2},{"id":1}]"#).header("account", "7");
    assert_eq!(delivery.to(&endpoint).await, "200 3 applied");
    assert_starts(&delivery.body(r#"[{"id":6},{"id":4}]"#).to(&endpoint).await, "503 ");
    assert_eq!(effects(&pool).await, ["1", "2", "3", "4"]);
}

#[idempotent(consumer = "strings", key = json("/id"), format = json_string)]
async fn from_strings(EventId(id): EventId, conn: &mut SqliteConnection) -> sqlx::Result<()> {
    write(&id, conn).await
}

#[tokio::test]
async fn the_format_applies_to_each_element() {
    let pool = database().await;
    let delivery = Delivery::new(r#"["{\"id\":1}", "{\"id\":2}"]"#);
    assert_eq!(delivery.to(&webhook::<from_strings>(&pool, unsigned())).await, "200 2 applied");
    assert_eq!(effects(&pool).await, ["1", "2"]);
}

macro_rules! stays_whole {
    ($($name:ident: $key:expr;)*) => {$(
        #[tokio::test]
        async fn $name() {
            #[idempotent(consumer = "whole", key = $key)]
            async fn whole(Json(body): Json<Value>, conn: &mut SqliteConnection) -> sqlx::Result<()> {
                write(&body[2]["id"].to_string(), conn).await
            }

            let pool = database().await;
            let endpoint = webhook::<whole>(&pool, unsigned());
            assert_eq!(Delivery::new(THREE).header("id", "7").to(&endpoint).await, "200 applied");
            let message = Message::builder().header("id", "7").payload(THREE).build();
            assert_eq!(apply::<whole>(&pool, &message).await.unwrap(), Disposition::Duplicate);
            assert_eq!(effects(&pool).await, ["3"]);
        }
    )*};
}

stays_whole! {
    an_array_with_a_header_key_stays_whole: header("id");
    an_array_with_a_content_key_stays_whole: content_hash;
    an_array_with_a_key_at_an_index_stays_whole: json("/0/id");
}

#[tokio::test]
async fn a_compressed_array_is_split_before_it_is_filtered() {
    #[idempotent(consumer = "second", key = json("/id"), when = json("/id") == "b")]
    async fn second(Json(event): Json<Event>, conn: &mut SqliteConnection) -> sqlx::Result<()> {
        write(&event.note, conn).await
    }
    let pool = database().await;
    let body = &include_bytes!("../../../../tests/external/producers/samples/gzip_array.bin")[..];
    let request = Request::post("/").header("content-encoding", "gzip").body(body.into()).unwrap();
    let response = send(&webhook::<second>(&pool, unsigned()), request).await;
    assert_eq!(response, "200 1 applied, 1 filtered");
    assert_eq!(effects(&pool).await, ["second"]);
}

#[tokio::test]
async fn an_array_that_expands_beyond_the_body_limit_is_refused() {
    let pool = database().await;
    let array = &include_bytes!("../../../../tests/external/producers/samples/gzip_array.bin")[..];
    let spaces = &include_bytes!("../../../../tests/external/producers/samples/gzip_spaces.bin")[..];
    let body = [array, spaces, spaces].concat();
    let request = Request::post("/").header("content-encoding", "gzip").body(body.into()).unwrap();
    let response = send(&webhook::<by_id>(&pool, unsigned()), request).await;
    assert_starts(&response, "400 the decompressed body is too large");
    assert!(effects(&pool).await.is_empty());
}
