use serde_json::{Value, json};

use crate::runner::{CONSUMER, CliRunner, Run, migrated, register};

fn row(run: &Run, words: &[&str]) -> bool {
    run.done().lines().any(|line| words.iter().all(|word| line.contains(word)))
}

#[tokio::test]
async fn consumers_are_listed_with_their_definitions() {
    let database = migrated().await;
    register(database.pool(), r#"header("event_id")"#, "wallet", "deposits").await.expect("it is new");
    let cli = CliRunner::on(&database.url());
    let listed = cli.run(["consumers", "list"]).await;
    assert!(row(&listed, &[CONSUMER, r#"header("event_id")"#, "tests::credit", "wallet", "deposits"]));
    let document = json!([{
        "queues": [],
        "name": CONSUMER,
        "key_definition": r#"header("event_id")"#,
        "handler": "tests::credit",
        "group": "wallet",
        "topics": ["deposits"],
        "paused": null,
    }]);
    assert_eq!(cli.json(["consumers", "list", "--json"]).await, document);
}

#[tokio::test]
async fn the_suggested_command_accepts_a_changed_key() {
    let database = migrated().await;
    register(database.pool(), "position", "wallet", "deposits").await.expect("it is new");
    let changed = r#"(header("it's"), json("/id"))"#;
    let refusal = register(database.pool(), changed, "wallet", "deposits").await.unwrap_err().to_string();
    let cli = CliRunner::on(&database.url());
    cli.paste(&refusal, "handstamp consumers accept-key", "").await.done();
    register(database.pool(), changed, "wallet", "deposits").await.expect("the key is accepted");
}

#[tokio::test]
async fn the_suggested_command_releases_an_owned_name() {
    let database = migrated().await;
    register(database.pool(), "position", "wallet", "deposits").await.expect("it is new");
    sqlx::query("UPDATE handstamp.consumers SET handler = 'other::handler'")
        .execute(database.pool())
        .await
        .expect("the owner may do this");
    let refusal =
        register(database.pool(), "position", "elsewhere", "refunds").await.unwrap_err().to_string();
    let cli = CliRunner::on(&database.url());
    cli.paste(&refusal, "handstamp consumers release", "").await.done();
    register(database.pool(), "position", "elsewhere", "refunds").await.expect("the name is free");
}

#[tokio::test]
async fn a_renamed_consumer_keeps_its_definition() {
    let database = migrated().await;
    register(database.pool(), "position", "wallet", "deposits").await.expect("it is new");
    let cli = CliRunner::on(&database.url());
    cli.run(["consumers", "rename", CONSUMER, "new-name"]).await.done();
    let listed = cli.json(["consumers", "list", "--json"]).await;
    assert_eq!((&listed[0]["name"], &listed[0]["group"]), (&json!("new-name"), &json!("wallet")));
}

#[tokio::test]
async fn a_paused_consumer_is_listed_with_its_reason_until_it_is_resumed() {
    let database = migrated().await;
    register(database.pool(), "position", "wallet", "deposits").await.expect("register");
    let cli = CliRunner::on(&database.url());
    for changed in [true, false] {
        let paused = cli.json(["consumers", "pause", CONSUMER, "--reason", "ledger move", "--json"]).await;
        assert_eq!(
            paused,
            json!({ "consumer": CONSUMER, "paused": true, "changed": changed, "continues": ["webhook", "apply"] })
        );
    }
    assert!(row(&cli.run(["consumers", "list"]).await, &[CONSUMER, "ledger move"]));
    cli.run(["consumers", "resume", CONSUMER]).await.done();
    assert_eq!(cli.json(["consumers", "list", "--json"]).await[0]["paused"], json!(null));
    assert!(cli.run(["consumers", "pause", "misspelt"]).await.refused().contains("misspelt"));
}

#[tokio::test]
async fn renaming_to_an_existing_name_is_refused() {
    let database = migrated().await;
    register(database.pool(), "position", "wallet", "deposits").await.expect("it is new");
    let run = CliRunner::on(&database.url()).run(["consumers", "rename", CONSUMER, CONSUMER]).await;
    assert!(run.refused().contains("choose another name"), "{run:?}");
}

#[tokio::test]
async fn commands_report_changes_as_json() {
    let database = migrated().await;
    register(database.pool(), "position", "wallet", "deposits").await.expect("it is new");
    let cli = CliRunner::on(&database.url());
    for (command, document) in [
        ("migrate", json!({ "changed": false })),
        (
            "progress drop cli-credits --topic deposits",
            json!({ "consumer": CONSUMER, "topic": "deposits", "partitions": 0, "dropped": false }),
        ),
        (
            "consumers accept-key cli-credits message_key",
            json!({ "consumer": CONSUMER, "key_definition": "message_key" }),
        ),
        ("consumers rename cli-credits new-name", json!({ "consumer": "new-name", "was": CONSUMER })),
        ("consumers release new-name", json!({ "consumer": "new-name" })),
    ] {
        let run = cli.run_with(command.split(' ').chain(["--json"])).await;
        assert_eq!(serde_json::from_str::<Value>(run.done()).expect("a document"), document, "{command}");
    }
}
