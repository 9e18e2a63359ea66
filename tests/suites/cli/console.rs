//! The web console, over HTTP.

use handstamp::{BoxError, Kafka, Worker, idempotent};
use handstamp_tests::{Record, Running, TestDatabase, TestTopic, kafka_brokers, unique};
use sqlx::{ConnectOptions, PgConnection};

use crate::console_server::ConsoleServer;
use crate::role::execute;
use crate::runner::{CliRunner, credit, migrated, register};

#[idempotent(consumer = "strict", key = header("event_id"), on_failure = stop)]
async fn strict(conn: &mut PgConnection) -> Result<(), BoxError> {
    sqlx::query("SELECT 1").execute(conn).await?;
    Err(handstamp::reject("the ledger is closed").into())
}

/// Creates a database with dead letters, outbox events and a heartbeat, all of which contain markup.
pub async fn populated() -> TestDatabase {
    let database = migrated().await;
    register(database.pool(), r#"header("event_id")"#, "<b>group", "topic").await.expect("register");
    for statement in [
        r#"INSERT INTO handstamp.dead_letters (consumer, reason, error, attempts, headers, event_key, message_key, payload)
           VALUES (1, 'rejected', '<b>no account 17', 5, '', '\002<b>a', '<b>k', '{"name": "<script>alert(1)</script>"}'),
                  (1, 'rejected', '<b>no account 23', 5, '', '\002b', NULL, repeat('x', 1000000)::bytea),
                  (1, 'rejected', 'frozen', 5, '', '\002c', NULL, NULL),
                  (1, 'unknown', 'timed out', 5, '', '\002d', NULL, NULL)"#,
        "INSERT INTO handstamp.outbox (shard, consumer, event_id, topic, message_key, headers, retry_at, error)
         VALUES (0, 1, 'a', '<b>out', '<b>k', '', now(), '<b>too large'), (0, 1, 'b', '<b>out', '<b>k', '', NULL, NULL)",
        r#"INSERT INTO handstamp.heartbeats VALUES (1, gen_random_uuid(), extract(epoch FROM now()) + 600, 0, 0,
           '{"host": "<b>host", "partitions": [{"topic": "topic", "partition": 0}], "problems": ["<b>paused"]}')"#,
    ] {
        execute(database.pool(), statement).await;
    }
    database
}

fn event(id: &str) -> Record {
    Record::new("1").header("event_id", id).partition(0)
}

#[track_caller]
fn assert_status(response: &str, status: u16) {
    assert!(response.starts_with(&format!("HTTP/1.1 {status}")), "{response}");
}

#[tokio::test]
async fn the_overview_follows_a_worker_that_runs_stops_halts_and_recovers() {
    let (database, topic, group) = (migrated().await, TestTopic::create(2).await, unique("group"));
    let start = || {
        let builder = Worker::builder(database.pool().clone()).kafka(Kafka::new(kafka_brokers()));
        Running::start(builder.group_prefix(&*group).consume::<credit>(topic.name()))
    };
    let console = ConsoleServer::start(&database.url(), &["--brokers", &kafka_brokers()]).await;
    topic.produce_all(["a", "b", "a"].map(event)).await;
    let worker = start();
    console.wait_for("/", &["No problems found", "Running 1 worker", "2 applied 1 duplicate"]).await;
    console.wait_for("/keys?key=a", &["cli-credits Processed"]).await;

    worker.stop().await.unwrap();
    topic.produce_all(["c", "d", "e", "f"].map(event)).await;
    // The summary row, the chart and the partition table all show a lag of 4.
    console
        .wait_for(
            "/",
            &[
                "has no running worker",
                "shut down",
                " s 4 2 1 0 0 0",
                "4 now, oldest",
                "[0] – 3 4",
                "[1] – 0 0",
            ],
        )
        .await;

    topic.delete_records_before(0, 5).await;
    let worker = start();
    let page = console.wait_for("/", &["Halted 1 partition halted", "[0] halted", "out of range"]).await;
    let page = page.replace("<code>", "`").replace("</code>", "`");
    CliRunner::on(&database.url()).and_kafka().paste(&page, "handstamp progress reset", "--yes").await.done();
    console.wait_for("/", &["No problems found", "4 applied 1 duplicate"]).await;
    worker.stop().await.unwrap();
    console.stop().await;
}

#[tokio::test]
async fn the_overview_shows_the_error_that_stopped_a_worker() {
    let (database, topic) = (migrated().await, TestTopic::create(1).await);
    topic.produce(event("a")).await;
    let builder = Worker::builder(database.pool().clone()).kafka(Kafka::new(kafka_brokers()));
    Running::start(builder.group_prefix(&*unique("group")).consume::<strict>(topic.name()))
        .ended()
        .await
        .unwrap_err();
    let console = ConsoleServer::start(&database.url(), &[]).await;
    console.wait_for("/", &["strict has no running worker", "the ledger is closed"]).await;
    console.stop().await;
}

#[tokio::test]
async fn pages_show_escaped_and_bounded_data_and_no_password() {
    let database = populated().await;
    let mut url = database.options().to_url_lossy();
    let password = url.password().unwrap_or("canary-password").to_owned();
    url.set_password(Some(&password)).unwrap();
    let console = ConsoleServer::start(url.as_str(), &[]).await;
    let pages: [(&str, &[&str]); 11] = [
        (
            "/",
            &[
                "3 problems",
                "is degraded Impact: &lt;b&gt;paused",
                "1 refused, 1 blocked",
                "3 rejected, 1 unknown",
            ],
        ),
        (
            "/letters",
            &["4 found", "no account # 2 dead letters", "frozen 1 dead letter", "&lt;b&gt;a &lt;b&gt;k"],
        ),
        ("/letters?text=alert&reason=rejected", &["1 found", "no account 17"]),
        ("/letters?text=%22%3E%3Cb%3E", &["0 found"]),
        ("/letters/1", &["&lt;script&gt;alert(1)", "Drop…"]),
        ("/letters/2", &["1,000,000 bytes", "more bytes"]),
        ("/letters/9", &["Not Found", "dead letter 9"]),
        ("/outbox", &["2 unpublished events", "too large", "blocked by event 1"]),
        ("/keys?key=%3Cb%3Ea", &["Parked Dead letter 1"]),
        ("/keys?key=it%27s", &["Not found"]),
        ("/keys?key=%3Cb%3E&as=uuid", &["Invalid key"]),
    ];
    for (path, phrases) in pages {
        let page = console.wait_for(path, phrases).await;
        assert!(page.contains("default-src 'none'") && page.contains(&url.path()[1..]), "{page}");
        for forbidden in ["<b>", "<script", &password] {
            assert!(!page.contains(forbidden), "{forbidden} in {page}");
        }
        assert!(page.len() < 100_000, "{path}");
    }
    assert_status(&console.send("POST /letters/replay", "", "ids=1").await, 403);
    console.stop().await;
}

#[tokio::test]
async fn an_empty_sqlite_database_is_named() {
    let directory = tempfile::tempdir().unwrap();
    let url = format!("sqlite:{}", directory.path().join("inbox.db").display());
    CliRunner::on(&url).run(["migrate"]).await.done();
    let console = ConsoleServer::start(&url, &[]).await;
    console.wait_for("/", &["SQLite", "inbox.db", "No consumers yet"]).await;
    console.stop().await;
}

#[tokio::test]
async fn a_bulk_replay_never_permits_repeating_an_effect() {
    let database = populated().await;
    execute(database.pool(), "UPDATE handstamp.dead_letters SET reason = 'failed' WHERE id < 3").await;
    let console = ConsoleServer::start(&database.url(), &["--token", "sesame"]).await;
    let cookie = console.unlock("sesame").await;
    assert!(console.send("GET /letters", &cookie, "").await.contains(r#"value="2,1">Replay 2"#));
    assert_status(&console.send("POST /letters/replay", &cookie, "ids=").await, 400);
    let result = console.send("POST /letters/replay", &cookie, "ids=1,2,3,4,99").await;
    assert!(result.contains("2 dead letters queued") && result.contains("2 skipped"), "{result}");

    let queued =
        "SELECT id, asked_at IS NOT NULL FROM handstamp.dead_letters WHERE replay_at IS NOT NULL ORDER BY id";
    let queued: Vec<(i64, bool)> = sqlx::query_as(queued).fetch_all(database.pool()).await.unwrap();
    assert_eq!(queued, [(1, false), (2, false)]);
    let audit: Vec<String> =
        sqlx::query_scalar("SELECT action FROM handstamp.audit").fetch_all(database.pool()).await.unwrap();
    assert_eq!(audit, ["dlq replay"]);
    console.stop().await;
}

#[tokio::test]
async fn a_form_acts_once_however_often_it_is_sent() {
    let database = populated().await;
    let console = ConsoleServer::start(&database.url(), &[]).await;
    let preview = console.send("POST /letters/drop", &console.cookie, "ids=1,2").await;
    let id =
        preview.split(r#"name="submission" value=""#).nth(1).and_then(|rest| rest.split('"').next()).unwrap();
    let form = format!("submission={id}&ids=1,2&confirm=1");
    let submit = || console.send("POST /letters/drop", &console.cookie, &form);
    for response in <[_; 2]>::from(tokio::join!(submit(), submit())).into_iter().chain([submit().await]) {
        assert!(response.contains(&format!("location: /results/{id}")), "{response}");
        let result = console.get(&format!("/results/{id}")).await;
        assert!(result.contains("2 dead letters dropped") && !result.contains("<form"), "{result}");
    }
    let audit: Vec<String> =
        sqlx::query_scalar("SELECT action FROM handstamp.audit").fetch_all(database.pool()).await.unwrap();
    assert_eq!(audit, ["dlq drop"]);
    console.stop().await;
}

#[tokio::test]
async fn every_page_needs_the_token_of_its_own_console() {
    let database = populated().await;
    let url = database.url();
    let consoles =
        [ConsoleServer::start(&url, &[]).await, ConsoleServer::start(&url, &["--token", "sesame"]).await];
    let [first, second] =
        consoles.each_ref().map(|console| console.cookie.trim_start_matches("Cookie: ").trim());
    assert_ne!(first.split('=').next(), second.split('=').next(), "a browser keeps one cookie for each name");
    for (console, other) in [(&consoles[0], &consoles[1]), (&consoles[1], &consoles[0])] {
        for path in [
            "/",
            "/letters",
            "/letters/1",
            "/jobs",
            "/timers",
            "/outbox",
            "/keys?key=a",
            "/token",
            "/?token=",
            "/letters/1?token=x",
        ] {
            for headers in ["", &other.cookie] {
                let page = console.send(&format!("GET {path}"), headers, "").await;
                assert_status(&page, 403);
                assert!(
                    page.contains("Sign in") && !page.contains("cli-credits") && !page.contains("PostgreSQL"),
                    "{page}"
                );
            }
        }
        assert_status(
            &console.send("GET /letters/1", &format!("Cookie: {first}; {second}\r\n"), "").await,
            200,
        );
    }
    for console in consoles {
        console.stop().await;
    }
}

#[tokio::test]
async fn changes_require_the_token_and_the_same_origin() {
    let database = populated().await;
    let console = ConsoleServer::start(&database.url(), &["--token", "open sesame"]).await;
    assert_status(&console.send("POST /token", "", "token=open").await, 403);
    assert_status(&console.send("GET /", "Host: example.com\r\n", "").await, 403);
    let cookie = console.unlock("open+sesame").await;
    for headers in ["", &format!("{cookie}Origin: https://example.com\r\n")] {
        for line in ["POST /letters/1/replay", "POST /letters/1/drop", "POST /letters/replay"] {
            assert_status(&console.send(line, headers, "ids=1").await, 403);
        }
    }
    assert!(console.send("GET /letters/1", &cookie, "").await.contains("Replay"));
    assert_status(&console.send("POST /letters/1/replay", &cookie, "").await, 200);
    console.wait_for("/letters/1", &["to be replayed"]).await;
    assert_status(&console.send("POST /letters/1/drop", &cookie, "").await, 200);
    console.wait_for("/letters/1", &["dropped"]).await;
    console.stop().await;
}

#[tokio::test]
async fn a_consumer_is_paused_and_resumed_only_with_the_token() {
    let database = populated().await;
    let console = ConsoleServer::start(&database.url(), &["--token", "sesame"]).await;
    let (cookie, form) = (console.unlock("sesame").await, "consumer=cli-credits");
    assert_status(&console.send("POST /consumers/pause", "", form).await, 403);
    assert_status(&console.send("POST /consumers/pause", &cookie, "consumer=misspelt").await, 404);
    assert_status(&console.send("POST /consumers/pause", &cookie, form).await, 200);
    console.wait_for("/", &["cli-credits is paused"]).await;
    assert!(console.send("GET /", &cookie, "").await.contains("/consumers/resume"));
    assert_status(&console.send("POST /consumers/resume", &cookie, form).await, 200);
    assert!(!console.send("GET /", &cookie, "").await.contains("is paused"));
    console.stop().await;
}
