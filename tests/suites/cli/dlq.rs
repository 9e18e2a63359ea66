use handstamp::{Message, apply, idempotent};
use serde_json::json;
use sqlx::PgConnection;

use crate::runner::{CONSUMER, CliRunner, migrated};

#[idempotent(consumer = "cli-credits", key = header("event_id"))]
async fn credit(conn: &mut PgConnection) -> Result<(), handstamp::BoxError> {
    sqlx::query("SELECT 1").execute(conn).await?;
    Err(handstamp::reject("no such\naccount").into())
}

async fn park(pool: &sqlx::PgPool, message: Message) {
    apply::<credit>(pool, &message).await.expect("a rejected message is parked");
}

fn keyless(payload: &[u8]) -> Message {
    Message::builder().payload(payload).build()
}

#[tokio::test]
async fn a_dead_letter_is_shown_in_full() {
    let database = migrated().await;
    let message = Message::builder()
        .key([0xff])
        .header("event_id", "evt-7")
        .header("trace", [0x1b, 0xfe])
        .payload("{\"é\": 1}\u{1b}[2J")
        .build();
    park(database.pool(), message).await;
    let cli = CliRunner::on(&database.url());
    let listed = cli.run(["dlq", "list", CONSUMER]).await;
    let line = listed.done().lines().last().expect("a row").to_owned();
    for word in ["1", CONSUMER, "rejected", "apply", "needs you", "no such account"] {
        assert!(line.contains(word), "no {word} in {line}");
    }
    let shown = cli.run(["dlq", "show", "1"]).await;
    for word in ["rejected", "evt-7", "message key  0xff", r"trace: \u{1b}\xfe", "{\"é\": 1}\\u{1b}[2J"] {
        assert!(shown.done().contains(word), "no {word} in {shown:?}");
    }
}

#[tokio::test]
async fn scheduled_retries_are_distinguished_from_dead_letters() {
    let database = migrated().await;
    park(database.pool(), Message::builder().header("event_id", "evt-7").build()).await;
    let cli = CliRunner::on(&database.url());
    assert_eq!(cli.json(["dlq", "show", "1", "--json"]).await["needs_operator"], json!(true));
    let schedule = "UPDATE handstamp.dead_letters
                    SET reason = 'failed', retrying_since = now(), replay_at = '2100-01-02 03:04:05Z'";
    crate::role::execute(database.pool(), schedule).await;
    let listed = cli.run(["dlq", "list"]).await;
    assert!(listed.done().contains("will be retried at 2100-01-02"), "{listed:?}");
    assert_eq!(cli.json(["dlq", "show", "1", "--json"]).await["needs_operator"], json!(false));
    let console = crate::console_server::ConsoleServer::start(&database.url(), &[]).await;
    console.wait_for("/letters/1", &["will be retried in "]).await;
    console.stop().await;
}

#[tokio::test]
async fn no_byte_of_a_dead_letter_is_lost_in_json() {
    let database = migrated().await;
    let message = Message::builder().header("event_id", "evt-7").header("trace", [0xfe]).payload([0, 0xff]);
    park(database.pool(), message.build()).await;
    let cli = CliRunner::on(&database.url());
    let shown = cli.json(["dlq", "show", "1", "--json"]).await;
    let headers = json!([
        { "name": { "text": "event_id" }, "value": { "text": "evt-7" } },
        { "name": { "text": "trace" }, "value": { "hex": "fe" } },
    ]);
    assert_eq!(shown["headers"], headers);
    assert_eq!(shown["payload"], json!({ "hex": "00ff" }));
    assert_eq!(shown["message_key"], json!(null));
    assert_eq!(shown["event_key"], json!("evt-7"));
    assert_eq!(cli.json(["dlq", "list", "--json"]).await[0]["error"], shown["error"]);
}

#[tokio::test]
async fn a_truncated_list_is_marked_and_starts_with_the_newest() {
    let database = migrated().await;
    for payload in [b"a", b"b", b"c"] {
        park(database.pool(), keyless(payload)).await;
    }
    let cli = CliRunner::on(&database.url());
    let listed = cli.run(["dlq", "list", "--limit", "2"]).await;
    assert!(listed.done().contains("and more"), "{listed:?}");
    let ids = cli.json(["dlq", "list", "--limit", "2", "--json"]).await;
    assert_eq!((&ids[0]["id"], &ids[1]["id"], ids.get(2)), (&json!(3), &json!(2), None));
}

#[tokio::test]
async fn closed_dead_letters_are_listed_on_request() {
    let database = migrated().await;
    park(database.pool(), keyless(b"a")).await;
    sqlx::query("UPDATE handstamp.dead_letters SET closed_at = now(), outcome = 'dropped'")
        .execute(database.pool())
        .await
        .expect("the owner may do this");
    let cli = CliRunner::on(&database.url());
    assert!(cli.run(["dlq", "list"]).await.done().contains("no open dead letters"));
    assert!(cli.run(["dlq", "list", "--all"]).await.done().contains("dropped"));
}

#[tokio::test]
async fn an_unknown_dead_letter_is_refused_with_a_hint() {
    let database = migrated().await;
    let run = CliRunner::on(&database.url()).run(["dlq", "show", "7"]).await;
    assert!(run.refused().contains("`handstamp dlq list`"), "{run:?}");
}

#[tokio::test]
async fn large_messages_are_truncated_unless_requested_in_full() {
    let database = migrated().await;
    let large = "日".repeat(100_000);
    let message = Message::builder().key(&large).header("large", &large).payload(&large);
    park(database.pool(), (0..2_000).fold(message, |message, _| message.header("small", "x")).build()).await;
    let cli = CliRunner::on(&database.url());
    let shown = cli.run(["dlq", "show", "1"]).await;
    assert!(shown.done().len() < 10_000, "{} bytes", shown.stdout.len());
    assert!(shown.done().contains("日… (300000 bytes)") && shown.done().contains("--full"), "{shown:?}");
    let full = cli.run(["dlq", "show", "1", "--full"]).await;
    assert_eq!((full.done().matches(&large).count(), full.done().matches("small: x").count()), (3, 2_000));
}

#[tokio::test]
async fn message_content_cannot_control_the_terminal_or_forge_a_line() {
    const TEXT: &str = "a\u{1b}[2J\u{9b}\u{7f}\u{202e}\nFORGED";
    let database = migrated().await;
    park(database.pool(), Message::builder().key(TEXT).header(TEXT, TEXT).payload(TEXT).build()).await;
    for statement in [
        "UPDATE handstamp.dead_letters SET error = $1, replay_error = $1, relay_error = $1",
        "INSERT INTO handstamp.leases (effect, consumer, open_calls, dropped, called_at, locked_until, event_key, idempotency_key)
         VALUES ('a', 1, 1, false, '2020-01-01', '2020-01-02', 'a', $1)",
        "INSERT INTO handstamp.outbox (shard, consumer, event_id, topic, message_key, headers, error, retry_at)
         VALUES (0, 1, $1, $1, convert_to($1, 'UTF8'), '', $1, now())",
    ] {
        sqlx::query(statement).bind(TEXT).execute(database.pool()).await.expect("store the text");
    }
    let cli = CliRunner::on(&database.url());
    for command in [
        "dlq list",
        "dlq show 1",
        "dlq show 1 --full",
        "dlq show 1 --json",
        "stats",
        "outbox list",
        "outbox show 1",
    ] {
        let run = cli.run_with(command.split(' ')).await;
        assert!(run.done().contains("FORGED") && !run.done().contains("\nFORGED"), "{command}: {run:?}");
        assert!(!run.done().contains(['\u{1b}', '\u{9b}', '\u{7f}', '\u{202e}']), "{command}: {run:?}");
    }
    assert_eq!(cli.json(["dlq", "show", "1", "--json"]).await["payload"]["text"], TEXT);
    assert!(!cli.run(["stats", "\u{1b}[2J"]).await.refused().contains('\u{1b}'));
}
