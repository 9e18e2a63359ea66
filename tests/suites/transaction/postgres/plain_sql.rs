//! The SQL functions `submit` and `publish`. They repeat Rust's encodings, so these tests compare the two.

use std::collections::BTreeMap;
use std::time::{Duration, UNIX_EPOCH};

use handstamp::testing::{published, run_pending};
use handstamp::{Record, Timer, Worker};
use proptest::prelude::*;
use proptest::strategy::ValueTree as _;
use proptest::test_runner::{Config, TestRunner};
use proptest::{collection, option};
use serde_json::json;
use sqlx::{AssertSqlSafe, PgConnection, PgTransaction};
use uuid::Uuid;

use super::both::jobs::submit;
use super::both::number;
use super::both::timers::{OUTBOX, job, note, notes, prepared, skip_an_hour};
use super::{Store, effects, execute};
use crate::database::Database;
use crate::messages::random;

/// Every row that the functions can write, without its id and the time of writing.
const ROWS: &str = "
    SELECT (fields - '{id,parked_at,written_at}'::text[])::text FROM (
        SELECT to_jsonb(d) || jsonb_build_object('replay_at', replay_at <= clock_timestamp()) FROM handstamp.dead_letters d
        UNION ALL SELECT to_jsonb(t) FROM handstamp.timers t
        UNION ALL SELECT to_jsonb(o) FROM handstamp.outbox o
        UNION ALL SELECT to_jsonb(s) FROM handstamp.sink_outbox s
    ) AS written (fields) ORDER BY 1";

async fn call(database: &Database<Store>, call: &str) -> sqlx::Result<String> {
    sqlx::query_scalar(AssertSqlSafe(format!("SELECT handstamp.{call}"))).fetch_one(&database.pool).await
}

/// Returns the rows that a transaction sees, and rolls it back.
async fn rows(mut transaction: PgTransaction<'_>) -> Vec<String> {
    let rows = sqlx::query_scalar(ROWS).fetch_all(&mut *transaction).await.unwrap();
    transaction.rollback().await.unwrap();
    rows
}

/// The contents of a job, a timer, an event for Kafka and one for a sink.
#[derive(Debug)]
struct Input {
    text: String,
    bytes: Option<Vec<u8>>,
    id: String,
    key: Option<String>,
    headers: BTreeMap<String, String>,
    unix_us: i64,
}

const TEXT: &str = r#"[a-c0-9 '"\\%$;{}\né€🦀]{0,9}"#;

prop_compose! {
    fn inputs()(
        text in TEXT,
        bytes in option::of(collection::vec(any::<u8>(), 0..9)),
        // An id of more than 64 bytes is stored as a digest.
        id in r"[a-z'\\é]{1,9}|é[a-z]{61,64}",
        key in option::of(TEXT),
        headers in collection::btree_map(TEXT, TEXT, 0..4),
        unix_us in 5_000_000_000_000_000..6_000_000_000_000_000_i64,
    ) -> Input {
        Input { text, bytes, id, key, headers, unix_us }
    }
}

impl Input {
    async fn write_in_rust(&self, connection: &mut PgConnection) -> sqlx::Result<()> {
        let (mut job, mut record) = (job(&self.text).id(&self.id), Record::to(&self.text).event_id(&self.id));
        if let Some(key) = self.key.as_deref() {
            (job, record) = (job.key(key), record.key(key));
        }
        if let Some(bytes) = self.bytes.as_deref() {
            record = record.payload(bytes);
        }
        // `jsonb` puts shorter names first.
        let mut headers = Vec::from_iter(&self.headers);
        headers.sort_by_key(|(name, _)| name.len());
        for (name, value) in headers {
            (job, record) = (job.header(name, &**value), record.header(name, &**value));
        }
        let due = UNIX_EPOCH + Duration::from_micros(self.unix_us.unsigned_abs());
        OUTBOX.schedule(connection, Timer::at(due, job.clone())).await?;
        OUTBOX.submit(connection, job).await?;
        OUTBOX.publish(connection, record.clone()).await?;
        OUTBOX.publish(connection, record.via("sink")).await.map(drop)
    }

    async fn write_in_sql(&self, connection: &mut PgConnection) -> sqlx::Result<Vec<String>> {
        sqlx::query_scalar(
            "SELECT ARRAY[
                 handstamp.submit('notes', to_jsonb($1)::text, $3, $4, $5::jsonb, to_timestamp(0) + $6 * interval '1 us'),
                 handstamp.submit(consumer => 'notes', payload => to_jsonb($1), id => $3, key => $4, headers => $5::jsonb),
                 handstamp.publish(topic => $1, payload => $2, id => $3, key => $4, headers => $5::jsonb),
                 handstamp.publish($1, $2, $3, $4, $5::jsonb, 'sink')]",
        )
        .bind(&self.text)
        .bind(&self.bytes)
        .bind(&self.id)
        .bind(&self.key)
        .bind(json!(self.headers).to_string())
        .bind(self.unix_us)
        .fetch_one(connection)
        .await
    }
}

#[tokio::test]
async fn sql_writes_the_same_rows_as_rust_whatever_the_session_settings() {
    let mut database = prepared().await;
    let settings = [("search_path", ""), ("standard_conforming_strings", "off"), ("TimeZone", "Asia/Tokyo")];
    let pool = database.pool_of_role(&settings).await;
    let (inputs, mut runner) = (inputs(), TestRunner::new_with_rng(Config::default(), random(1)));
    for _ in 0..60 {
        let input = inputs.new_tree(&mut runner).unwrap().current();
        execute(&database, "UPDATE {consumers} SET orders_jobs = NOT orders_jobs").await;
        let mut transaction = database.pool.begin().await.unwrap();
        input.write_in_rust(&mut transaction).await.unwrap();
        let expected = rows(transaction).await;
        assert_eq!(expected.len(), 4, "earlier rollbacks left nothing");

        let mut transaction = pool.begin().await.unwrap();
        assert_eq!(input.write_in_sql(&mut transaction).await.unwrap(), [&*input.id; 4]);
        assert_eq!(rows(transaction).await, expected, "{input:?}");
    }
}

#[tokio::test]
async fn jobs_of_one_key_from_both_writers_apply_once_and_in_order() {
    let database = prepared().await;
    let worker = Worker::builder(database.pool.clone()).consume_enqueued::<note>();
    let in_rust = async |id: &str| submit(&database, job(id).id(id).key("k")).await;
    let in_sql = async |id: &str| {
        call(&database, &format!(r#"submit('notes', '"{id}"', '{id}', 'k')"#)).await.unwrap()
    };
    in_rust("a").await;
    execute(&database, "UPDATE {dead_letters} SET reason = 'failed', was_stored = true, replay_at = NULL")
        .await;
    in_sql("b").await;
    in_rust("c").await;
    in_sql("d").await;
    run_pending(&worker).await.unwrap();
    assert_eq!(effects(&database).await, [""; 0], "the failed job blocks its key");

    execute(&database, "SELECT handstamp.retry_job('notes', 'a')").await;
    // The second round has only duplicates.
    for _ in 0..2 {
        in_rust("d").await;
        in_sql("c").await;
        in_sql("a").await;
        run_pending(&worker).await.unwrap();
        assert_eq!(effects(&database).await, ["a", "b", "c", "d"]);
    }
}

#[tokio::test]
async fn an_id_with_another_collation_finds_its_duplicate_in_as_few_pages() {
    const PAGES: &str = "SELECT pg_stat_get_xact_blocks_fetched('handstamp.dead_letters_job'::regclass)";
    let database = prepared().await;
    execute(&database, "SELECT {submit}('notes', '1', n::text) FROM generate_series(1, 1000) n").await;
    let mut transaction = database.pool.begin().await.unwrap();
    let mut pages = Vec::new();
    for duplicates in [
        "SELECT handstamp.submit('notes', '1', n::text) FROM generate_series(1, 20) n",
        r#"SELECT handstamp.submit('notes', '1', n::text COLLATE "C") FROM generate_series(1, 20) n"#,
    ] {
        let before: i64 = sqlx::query_scalar(PAGES).fetch_one(&mut *transaction).await.unwrap();
        sqlx::query(duplicates).execute(&mut *transaction).await.unwrap();
        let after: i64 = sqlx::query_scalar(PAGES).fetch_one(&mut *transaction).await.unwrap();
        pages.push(after - before);
    }
    // The planner may read a few.
    assert!(pages[1] < pages[0] + 20, "{pages:?}");
}

#[tokio::test]
async fn a_job_in_doubt_is_refused_until_its_row_is_closed() {
    const SUBMIT: &str = r#"submit('notes', '"a"', id => 'a')"#;
    let database = prepared().await;
    call(&database, SUBMIT).await.unwrap();
    execute(&database, "UPDATE {dead_letters} SET reason = 'unknown', was_stored = true, replay_at = NULL")
        .await;
    let error = call(&database, SUBMIT).await.unwrap_err();
    assert!(error.to_string().contains("row 1 with `handstamp dlq show`"), "{error}");
    let error = error.as_database_error().unwrap();
    assert_eq!((error.code().as_deref(), error.constraint()), (Some("55000"), Some("job_needs_operator")));
    execute(&database, "UPDATE {dead_letters} SET closed_at = now(), outcome = 'replayed'").await;
    call(&database, SUBMIT).await.unwrap();
    assert_eq!(notes(&database).await, ["a"]);
}

#[tokio::test]
async fn timers_with_one_due_time_keep_their_order() {
    let database = prepared().await;
    execute(
        &database,
        "SELECT {submit}('notes', to_jsonb(n::text), key => 'k', run_at => now() + '1 hour') FROM generate_series(1, 50) n",
    )
    .await;
    assert_eq!(notes(&database).await, [""; 0]);
    skip_an_hour(&database).await;
    assert_eq!(notes(&database).await, (1..=50).map(|number| number.to_string()).collect::<Vec<_>>());
}

#[tokio::test]
async fn a_generated_id_is_a_version_7_uuid_with_the_due_time() {
    let database = prepared().await;
    let clock = async || number(&database, "SELECT extract(epoch FROM now())::int8").await.unsigned_abs();
    for (function, delay) in [
        ("publish('orders', '1')", 0),
        ("submit('notes', '1')", 0),
        ("submit('notes', '1', run_at => '-infinity')", 0),
        ("submit('notes', '1', run_at => now() + '1 hour')", 3600),
    ] {
        let (before, text) = (clock().await - 1, call(&database, function).await.unwrap());
        let id: Uuid = text.parse().unwrap();
        assert_eq!((id.get_version_num(), id.to_string()), (7, text));
        let seconds = id.get_timestamp().unwrap().to_unix().0 - delay;
        assert!((before..=clock().await).contains(&seconds), "{function}");
    }
}

#[tokio::test]
async fn an_untyped_payload_keeps_its_bytes() {
    let database = prepared().await;
    for payload in [r"'\x41'", "'[1,2]'", "'[1,2]'::varchar", "'[1,2]'::jsonb", "NULL"] {
        call(&database, &format!("publish('orders', {payload})")).await.unwrap();
    }
    let events = published(&database.pool).await.unwrap();
    let expected = [Some(r"\x41"), Some("[1,2]"), Some("[1,2]"), Some("[1, 2]"), None];
    let payloads: Vec<_> = events.iter().map(|event| event.message.payload()).collect();
    assert_eq!(payloads, expected.map(|text| text.map(str::as_bytes)));
}

#[tokio::test]
async fn a_json_payload_keeps_its_bytes() {
    let database = prepared().await;
    call(&database, "submit('notes', to_json('a'::text))").await.unwrap();
    call(&database, "publish('orders', array_to_json(ARRAY[1, 2]))").await.unwrap();
    let events = published(&database.pool).await.unwrap();
    assert_eq!(events[0].message.payload(), Some("[1,2]".as_bytes()));
    assert_eq!(notes(&database).await, ["a"]);
}

#[tokio::test]
async fn a_lagging_sequence_loses_nothing() {
    let database = prepared().await;
    for (table, function) in [
        ("dead_letters", "submit('notes', '1')"),
        ("outbox", "publish('orders', '1', key => 'k')"),
        ("sink_outbox", "publish('orders', '1', via => 'sink')"),
    ] {
        execute(&database, &format!("SELECT handstamp.{function} FROM generate_series(1, 30)")).await;
        execute(&database, &format!("ALTER TABLE handstamp.{table} ALTER id RESTART")).await;
        call(&database, function).await.unwrap();
        assert_eq!(number(&database, &format!("SELECT count(*) FROM handstamp.{table}")).await, 31);
    }
}

#[tokio::test]
async fn invalid_arguments_are_named_and_write_nothing() {
    let database = prepared().await;
    let refused = async |function: &str, text: &str| {
        let error = call(&database, function).await.expect_err(function);
        assert!(error.to_string().contains(text), "{function}: {error}");
    };
    refused("submit('nots', '1')", "no consumer 'nots'").await;
    refused("submit(NULL, '1', run_at => now())", "no consumer NULL").await;
    refused("submit('notes', NULL)", "needs a payload").await;
    refused("submit('notes', '1', repeat('é', 2049), run_at => now())", "4096 bytes").await;
    refused("submit('notes', '1', run_at => 'infinity')", "centuries").await;
    refused("publish(NULL, '1')", "needs a topic").await;
    refused("publish('orders', '1', via => 'a b')", "invalid destination").await;
    for function in ["submit", "publish"] {
        refused(&format!("{function}('notes', repeat('é', 500001))"), "1000000 bytes").await;
        refused(&format!("{function}('notes', '1', id => '')"), "omit it").await;
        for headers in [
            "null",
            "[]",
            r#"[{"a":""}]"#,
            r#"{"a":1,"b":""}"#,
            r#"{"a":[""]}"#,
            r#"{"a":null}"#,
            r#"{"event_id":"a"}"#,
        ] {
            refused(&format!("{function}('notes', '1', headers => '{headers}')"), "object of strings").await;
        }
    }
    assert_eq!(rows(database.pool.begin().await.unwrap()).await, [""; 0]);
}

#[tokio::test]
async fn an_invalid_header_is_named() {
    let database = prepared().await;
    for value in ["1", "null"] {
        let publish = format!(r#"publish('orders', '1', headers => '{{"a":"","retries":{value}}}')"#);
        let error = call(&database, &publish).await.unwrap_err();
        assert!(error.to_string().contains(r#"header "retries""#), "{error}");
    }
}

#[tokio::test]
async fn the_size_limit_covers_topics_ids_keys_and_headers() {
    let database = prepared().await;
    for function in ["submit", "publish"] {
        let with = |rest: &str| format!("{function}('notes', repeat('1', 1000000), {rest})");
        call(&database, &with("key => repeat('k', 47000)")).await.unwrap();
        for rest in [
            "key => repeat('k', 48000)",
            "key => repeat('k', 47000), id => repeat('i', 1001)",
            "headers => jsonb_build_object('a', repeat('h', 48000))",
        ] {
            let error = call(&database, &with(rest)).await.expect_err(rest);
            assert!(error.to_string().contains("1048000 bytes"), "{error}");
        }
    }
    let error = call(&database, "publish(repeat('t', 1048000), '5')").await.unwrap_err();
    assert!(error.to_string().contains("topic, payload"), "{error}");
}

#[tokio::test]
async fn sql_writes_the_same_uuid_key_as_rust() {
    let (database, key) = (prepared().await, Uuid::now_v7());
    let mut transaction = database.pool.begin().await.unwrap();
    OUTBOX.submit(&mut *transaction, job("a").id("a").key(key.as_bytes())).await.unwrap();
    OUTBOX.publish(&mut *transaction, Record::to("orders").event_id("a").key(key)).await.unwrap();
    let expected = rows(transaction).await;

    let rest = format!("id => 'a', key => uuid_send('{key}')");
    call(&database, &format!(r#"submit_bytes('notes', '"a"', {rest})"#)).await.unwrap();
    call(&database, &format!("publish_bytes('orders', NULL, {rest})")).await.unwrap();
    assert_eq!(rows(database.pool.begin().await.unwrap()).await, expected);
}

#[tokio::test]
async fn the_view_shows_a_retried_job_and_one_in_doubt() {
    const JOBS: &str =
        "SELECT concat_ws(' ', consumer, id, state, may_have_acted, convert_from(payload, 'UTF8'))
                        FROM handstamp.unfinished_jobs ORDER BY id";
    let database = prepared().await;
    execute(
        &database,
        "SELECT {submit}('notes', '1', 'a'), {submit}('notes', '1', 'b'), {submit}('notes', '1', 'c', run_at => '2100-01-01');
         UPDATE {dead_letters} SET reason = CASE id WHEN 1 THEN 'failed' ELSE 'unknown' END, was_stored = true, replay_at = NULL",
    )
    .await;
    execute(&database, "SELECT handstamp.retry_job('notes', 'a'), handstamp.retry_job('notes', 'b')").await;
    let error = call(&database, "submit('notes', '2', 'b')").await.unwrap_err();
    assert_eq!(error.as_database_error().unwrap().constraint(), Some("job_needs_operator"));
    let jobs: Vec<String> = sqlx::query_scalar(JOBS).fetch_all(&database.pool).await.unwrap();
    assert_eq!(jobs, ["notes a waiting f 1", "notes b failed t 1", "notes c waiting f 1"]);
}

#[tokio::test]
async fn a_cancellation_is_too_late_for_a_call_that_its_snapshot_cannot_see() {
    let database = prepared().await;
    submit(&database, job("a").id("a")).await;
    execute(&database, "UPDATE {dead_letters} SET taken = 1, replay_at = now() + '1 hour'").await;
    let mut transaction = database.pool.begin_with("BEGIN ISOLATION LEVEL REPEATABLE READ").await.unwrap();
    sqlx::query("SELECT 1").execute(&mut *transaction).await.unwrap();
    execute(
        &database,
        "INSERT INTO {leases} (effect, consumer, open_calls, event_key, idempotency_key)
         SELECT event_key, consumer, 1, event_key, 'notes:a' FROM {dead_letters}",
    )
    .await;
    let answer = OUTBOX.cancel_job(&mut transaction, handstamp::JobRef::new::<note>("a")).await.unwrap();
    std::assert_matches!(answer, handstamp::JobCancellation::TooLate(_));
}

#[tokio::test]
async fn a_running_call_is_submitted_again_without_locking_it() {
    let database = prepared().await;
    submit(&database, job("first").id("a")).await;
    execute(
        &database,
        "UPDATE {dead_letters} SET taken = 1, replay_at = now() + '1 hour';
         INSERT INTO {leases} (effect, consumer, open_calls, event_key, idempotency_key)
         SELECT event_key, consumer, 1, event_key, 'notes:a' FROM {dead_letters}",
    )
    .await;
    let mut transaction = database.pool.begin().await.unwrap();
    OUTBOX.submit(&mut transaction, job("first").id("a")).await.unwrap();
    sqlx::query(r#"SELECT handstamp.submit('notes', '"first"', 'a')"#)
        .execute(&mut *transaction)
        .await
        .unwrap();
    execute(&database, "SELECT FROM {dead_letters} FOR UPDATE NOWAIT").await;
    transaction.commit().await.unwrap();
    assert_eq!(number(&database, "SELECT count(*) FROM {dead_letters}").await, 1);
}
