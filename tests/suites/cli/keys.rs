//! Looking up and deleting one key.

use handstamp::Disposition::{self, Applied, Duplicate, Parked};
use handstamp::{BoxError, Key, KeyError, Message, Payload, apply, idempotent};
use sqlx::sqlite::SqlitePool;
use sqlx::{PgConnection, PgPool, SqliteConnection};

use crate::console_server::ConsoleServer;
use crate::role::execute;
use crate::runner::{CONSUMER, CliRunner, migrated, register};

#[idempotent(consumer = "cli-credits", key = header("event_id"))]
async fn credit(Payload(payload): Payload, conn: &mut PgConnection) -> Result<(), BoxError> {
    sqlx::query("SELECT 1").execute(conn).await?;
    judge(&payload)
}

#[idempotent(consumer = "cli-credits", key = header("event_id"))]
async fn credit_file(Payload(payload): Payload, conn: &mut SqliteConnection) -> Result<(), BoxError> {
    sqlx::query("SELECT 1").execute(conn).await?;
    judge(&payload)
}

fn judge(payload: &[u8]) -> Result<(), BoxError> {
    if payload == b"bad" { Err(handstamp::reject("no such account").into()) } else { Ok(()) }
}

fn message(id: &str, payload: &str) -> Message {
    Message::builder().header("event_id", id).payload(payload).build()
}

/// Delivers a message with this key and payload.
trait Deliver: AsyncFn(&str, &str) -> Disposition {}
impl<F: AsyncFn(&str, &str) -> Disposition> Deliver for F {}

async fn a_key_is_seen_with_what_became_of_its_message(cli: &CliRunner, deliver: impl Deliver) {
    assert_eq!(deliver("evt-1", "good").await, Applied);
    let seen = cli.run(["seen", CONSUMER, "evt-1"]).await;
    assert!(seen.done().contains("processed key evt-1 at 20"), "{seen:?}");
    let document = cli.json(["seen", CONSUMER, "evt-1", "--json"]).await;
    assert_eq!(document["remembered"], true, "{document}");
    assert_eq!(document["stored"], "026576742d31", "{document}");

    let seen = cli.run(["seen", CONSUMER, "evt-2"]).await;
    assert!(seen.refused().contains("does not contain key evt-2: it was never applied"), "{seen:?}");
    assert_eq!(deliver("evt-2", "bad").await, Parked);
    let seen = cli.run(["seen", CONSUMER, "evt-2"]).await;
    assert!(seen.stdout.contains("dead letter 1 (rejected), from apply"), "{seen:?}");
    assert!(seen.refused().contains("is a dead letter; see `handstamp dlq show 1`"), "{seen:?}");
    let seen = cli.run(["seen", CONSUMER, "evt-2", "--json"]).await;
    let document: serde_json::Value = serde_json::from_str(&seen.stdout).expect("a document");
    assert_eq!((seen.code, &document["remembered"]), (1, &false.into()), "{document}");
    assert_eq!(document["dead_letters"][0]["reason"], "rejected", "{document}");
}

async fn a_key_that_is_forgotten_is_applied_again(cli: &CliRunner, deliver: impl Deliver) {
    assert_eq!(deliver("evt-1", "good").await, Applied);
    assert_eq!(deliver("evt-3", "good").await, Applied);
    let forget = ["forget", CONSUMER, "evt-1", "--reason", "applied by a broken release"];
    let shown = cli.run(forget).await;
    assert!(shown.done().contains("would delete key") && shown.done().contains("--yes"), "{shown:?}");
    assert_eq!(deliver("evt-1", "good").await, Duplicate);

    let document = cli.json(["forget", CONSUMER, "evt-1", "--reason", "x", "--json"]).await;
    assert_eq!((&document["key"], &document["forgotten"]), (&"evt-1".into(), &false.into()), "{document}");
    let yes = ["forget", CONSUMER, "evt-1", "--reason", "applied by a broken release", "--yes"];
    assert!(cli.run(yes).await.done().contains("deleted key evt-1"));
    cli.run(["seen", CONSUMER, "evt-1"]).await.refused();
    cli.run(["seen", CONSUMER, "evt-3"]).await.done();
    let again = cli.run(yes).await;
    assert!(again.refused().contains("does not contain key evt-1"), "{again:?}");
    assert_eq!(deliver("evt-1", "good").await, Applied);
}

async fn a_key_with_an_open_dead_letter_is_kept(cli: &CliRunner, deliver: impl Deliver) {
    assert_eq!(deliver("evt-1", "good").await, Applied);
    assert_eq!(deliver("evt-1", "another").await, Parked, "it collides");
    let forget = ["forget", CONSUMER, "evt-1", "--reason", "x", "--yes"];
    let run = cli.run(forget).await;
    assert!(run.refused().contains("dlq replay 1") && run.refused().contains("dlq drop 1"), "{run:?}");
    cli.run(["seen", CONSUMER, "evt-1"]).await.done();
    cli.run(["dlq", "drop", "1", "--yes"]).await.done();
    cli.run(forget).await.done();
}

async fn file() -> (tempfile::TempDir, SqlitePool, CliRunner) {
    let folder = tempfile::tempdir().expect("a folder can be made");
    let url = format!("sqlite:{}", folder.path().join("inbox.db").display());
    let cli = CliRunner::on(&url);
    cli.run(["migrate"]).await.done();
    let pool = SqlitePool::connect(&url).await.expect("it opens");
    (folder, pool, cli)
}

/// Runs the stories on both databases.
macro_rules! on_both {
    ($($story:ident),+) => {
        mod postgres {
            $(
                #[tokio::test]
                async fn $story() {
                    let database = super::migrated().await;
                    let deliver = async |id: &str, payload: &str| {
                        let message = super::message(id, payload);
                        super::apply::<super::credit>(database.pool(), &message).await.expect("it is dealt with")
                    };
                    super::$story(&super::CliRunner::on(&database.url()), deliver).await;
                }
            )+
        }

        mod sqlite {
            $(
                #[tokio::test]
                async fn $story() {
                    let (_folder, pool, cli) = super::file().await;
                    let deliver = async |id: &str, payload: &str| {
                        let message = super::message(id, payload);
                        super::apply::<super::credit_file>(&pool, &message).await.expect("it is dealt with")
                    };
                    super::$story(&cli, deliver).await;
                }
            )+
        }
    };
}

on_both!(
    a_key_is_seen_with_what_became_of_its_message,
    a_key_that_is_forgotten_is_applied_again,
    a_key_with_an_open_dead_letter_is_kept
);

async fn audited(pool: &PgPool) -> Vec<(String, String, String)> {
    sqlx::query_as("SELECT action, consumer, details FROM handstamp.audit")
        .fetch_all(pool)
        .await
        .expect("it is there")
}

#[tokio::test]
async fn forget_is_atomic_with_its_audit_entry() {
    let database = migrated().await;
    let pool = database.pool();
    apply::<credit>(pool, &message("evt-1", "good")).await.expect("it is applied");
    let cli = CliRunner::on(&database.url());
    let forget = ["forget", CONSUMER, "evt-1", "--reason", "ticket 17", "--yes"];
    execute(pool, "ALTER TABLE handstamp.audit RENAME TO elsewhere").await;
    assert!(cli.run(forget).await.refused().contains("writing the audit log"));
    execute(pool, "ALTER TABLE handstamp.elsewhere RENAME TO audit").await;
    cli.run(["seen", CONSUMER, "evt-1"]).await.done();

    cli.run(forget).await.done();
    let audited = audited(pool).await;
    let [(action, consumer, details)] = &audited[..] else { panic!("{audited:?}") };
    assert_eq!((action.as_str(), consumer.as_str()), ("forget", CONSUMER));
    assert!(details.contains("evt-1") && details.contains("ticket 17"), "{details}");
}

#[tokio::test]
async fn a_reason_is_needed() {
    let database = migrated().await;
    let cli = CliRunner::on(&database.url());
    assert_eq!(cli.run(["forget", CONSUMER, "evt-1", "--yes"]).await.code, 2);
    assert_eq!(cli.run(["forget", CONSUMER, "evt-1", "--yes", "--reason", ""]).await.code, 2);
}

#[tokio::test]
async fn a_key_is_parsed_by_the_consumers_definition() {
    let database = migrated().await;
    register(database.pool(), r#"(header("doc"), uuid(header("id")))"#, "group", "topic").await.expect("new");
    let id = "0199aaaa-0000-7000-8000-0000000000ff";
    // As `Key` stores "a/b" and the UUID together.
    let stored = format!("0402000000{:02x}612f620100000010{}", 3, id.replace('-', ""));
    let insert = format!("INSERT INTO handstamp.inbox (at, consumer, key) VALUES (1, 1, '\\x{stored}')");
    execute(database.pool(), insert).await;
    let cli = CliRunner::on(&database.url());
    let seen = cli.run(["seen", CONSUMER, &format!("a~1b/{}", id.to_uppercase())]).await;
    assert!(seen.done().contains("2020-01-01T00:00:01Z"), "{seen:?}");
    cli.run(["seen", CONSUMER, &stored, "--as", "stored"]).await.done();

    let wrong = cli.run(["seen", CONSUMER, id]).await;
    assert_eq!(wrong.code, 2, "{wrong:?}");
    assert!(wrong.stderr.contains("1 parts instead of 2") && wrong.stderr.contains("--as"), "{wrong:?}");
    let nobody = cli.run(["seen", "nobody", id]).await;
    assert!(nobody.refused().contains("no consumer `nobody`"), "{nobody:?}");
}

/// Makes the kind of key that the header `kind` names.
fn any_kind(message: &Message) -> Result<Key, KeyError> {
    let id = String::from_utf8_lossy(message.payload().unwrap_or_default());
    let headers = message.headers();
    let kind = headers.get_all("kind").flatten().next();
    match kind {
        Some(b"uuid") => Key::uuid(id.parse().map_err(|_| KeyError::new("not a UUID"))?),
        Some(b"bytes") => Key::bytes(id.as_bytes()),
        _ => Key::text(&id),
    }
}

#[idempotent(consumer = "calls", key = with(any_kind))]
async fn call(conn: &mut PgConnection) -> sqlx::Result<()> {
    sqlx::query("SELECT 1").execute(conn).await.map(drop)
}

async fn apply_call(pool: &PgPool, kind: &str, id: &str) -> Disposition {
    let message = Message::builder().header("kind", kind).payload(id).build();
    apply::<call>(pool, &message).await.expect("the database answers")
}

#[tokio::test]
async fn a_functions_key_is_found_without_its_kind() {
    let database = migrated().await;
    let (cli, console) = (CliRunner::on(&database.url()), ConsoleServer::start(&database.url(), &[]).await);
    for (kind, id) in
        [("text", "call-1"), ("bytes", "call-2"), ("uuid", "0199aaaa-0000-7000-8000-0000000000ff")]
    {
        assert_eq!(apply_call(database.pool(), kind, id).await, Applied);
        cli.run(["seen", "calls", id]).await.done();
        console.wait_for(&format!("/keys?key={id}"), &["calls Processed"]).await;

        cli.run(["forget", "calls", id, "--reason", "test", "--yes"]).await.done();
        assert!(cli.run(["seen", "calls", id]).await.refused().contains("does not contain"));
        console.wait_for(&format!("/keys?key={id}"), &["calls Not found"]).await;
    }
    console.stop().await;
}

#[tokio::test]
async fn forget_does_not_choose_between_a_functions_keys() {
    let database = migrated().await;
    let (cli, pool) = (CliRunner::on(&database.url()), database.pool());
    for kind in ["text", "bytes"] {
        assert_eq!(apply_call(pool, kind, "x").await, Applied);
    }
    let run = cli.run(["forget", "calls", "x", "--reason", "test", "--yes"]).await;
    assert!(run.code == 2 && run.stderr.contains("--as stored and one of 0278, 0378"), "{run:?}");
    let console = ConsoleServer::start(&database.url(), &[]).await;
    console.wait_for("/keys?key=x", &["Stored as 0278 Processed", "Stored as 0378 Processed"]).await;
    console.stop().await;

    cli.run(["forget", "calls", "0378", "--as", "stored", "--reason", "test", "--yes"]).await.done();
    assert_eq!(apply_call(pool, "text", "x").await, Duplicate);
    assert_eq!(apply_call(pool, "bytes", "x").await, Applied);
}

#[tokio::test]
async fn a_possibly_pruned_key_is_not_reported_as_new() {
    let database = migrated().await;
    register(database.pool(), "message_key", "group", "topic").await.expect("it is new");
    let sweep =
        "INSERT INTO handstamp.sweeps (consumer, window_seconds, forgotten_before) VALUES (1, 86400, 60)";
    execute(database.pool(), sweep).await;
    let seen = CliRunner::on(&database.url()).run(["seen", CONSUMER, "evt-1"]).await;
    assert!(seen.refused().contains("before 2020-01-01T00:01:00Z and pruned"), "{seen:?}");
}

/// Otherwise the next sweep would treat the key as deleted externally.
#[tokio::test]
async fn forgetting_the_oldest_key_updates_the_sweep_state() {
    let database = migrated().await;
    register(database.pool(), "message_key", "group", "topic").await.expect("it is new");
    let rows =
        "INSERT INTO handstamp.inbox (at, consumer, key) VALUES (60, 1, '\\x0261'), (61, 1, '\\x0262');
                INSERT INTO handstamp.sweeps (consumer, window_seconds, oldest, swept_at, sweeper)
                VALUES (1, 86400, 60, 70, 'worker')";
    execute(database.pool(), rows).await;
    let cli = CliRunner::on(&database.url());
    for (key, left) in [("b", Some(60)), ("a", None)] {
        cli.run(["forget", CONSUMER, key, "--reason", "x", "--yes"]).await.done();
        let record: (Option<i32>, Option<i32>, String) =
            sqlx::query_as("SELECT oldest, swept_at, sweeper FROM handstamp.sweeps")
                .fetch_one(database.pool())
                .await
                .expect("it is there");
        assert_eq!(record, (left, Some(70), "worker".to_owned()), "{key}");
    }
}
