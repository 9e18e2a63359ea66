use handstamp::{BoxError, EventId, Worker, idempotent};
use handstamp_tests::{Record, Running, TestTopic, kafka_brokers, unique};
use serde_json::json;
use sqlx::PgConnection;

use crate::runner::{CliRunner, migrated};

/// Fails until there is a table `accounts`.
#[idempotent(consumer = "cli-replays", key = header("event_id"), attempts = 1, retry_for = off, breaker = off, order = key)]
async fn credit(EventId(event): EventId, conn: &mut PgConnection) -> Result<(), BoxError> {
    sqlx::query("INSERT INTO accounts VALUES ($1)").bind(event).execute(conn).await?;
    Ok(())
}

fn event(id: &str, account: &str) -> Record {
    Record::new("{}").header("event_id", id).key(account)
}

#[tokio::test]
async fn dead_letters_are_replayed_by_a_worker_and_stay_open_while_they_fail() {
    let database = migrated().await;
    let topic = TestTopic::on(&kafka_brokers(), 1).await;
    topic.produce_all([event("e-1", "a"), event("e-2", "b"), event("e-3", "a"), event("e-4", "c")]).await;
    let worker = Worker::builder(database.pool().clone())
        .kafka(handstamp::Kafka::new(kafka_brokers()))
        .group_prefix(unique("group"))
        .consume::<credit>(topic.name());
    let mut worker = Running::start(worker);
    worker.until_done(4).await;
    let cli = CliRunner::on(&database.url());

    let listed = cli.json(["dlq", "list", "--json"]).await;
    let id = |offset: i64| {
        let letters = listed.as_array().expect("a list");
        let letter = letters.iter().find(|letter| letter["offset"] == json!(offset)).expect("all are parked");
        letter["id"].to_string()
    };
    // Of one account.
    let (first, third) = (id(0), id(2));

    let planned = cli.json(["dlq", "replay", &first, "--dry-run", "--json"]).await;
    assert_eq!(
        planned["letters"].to_string(),
        format!("[{first},{third}]"),
        "what waits for it goes with it"
    );
    let behind = cli.run(["dlq", "replay", &third, "--dry-run"]).await;
    let why = format!("{third} is blocked by dead letter {first}");
    assert!(behind.done().contains(&why), "{behind:?}");
    let behind = cli.run(["dlq", "replay", &third]).await;
    assert!(behind.code == 1 && behind.stdout.contains(&why), "{behind:?}");
    assert_eq!(cli.json(["dlq", "list", "--json"]).await, listed, "nothing is asked for");

    let failed = cli.run(["dlq", "replay", &first]).await;
    assert_eq!(failed.code, 1, "{failed:?}");
    let reported = format!(
        "2 dead letter(s) failed again and stay open (see `handstamp dlq show`); first failure: dead letter {first}:"
    );
    assert!(failed.stderr.contains(&reported) && failed.stderr.contains("accounts"), "{failed:?}");
    assert!(cli.run(["dlq", "show", &first]).await.done().contains("failed 1 time(s), last error:"));

    sqlx::query("CREATE TABLE accounts (event text)").execute(database.pool()).await.expect("it can be made");
    let replayed =
        cli.run(["dlq", "replay", "--consumer", "cli-replays", "--reason", "failed", "--yes"]).await;
    assert!(replayed.done().contains("replayed 4, already applied 0, failed 0"), "{replayed:?}");
    worker.stop().await.expect("a clean stop");
    let events: Vec<String> = sqlx::query_scalar("SELECT event FROM accounts ORDER BY event")
        .fetch_all(database.pool())
        .await
        .expect("the server answers");
    assert_eq!(events, ["e-1", "e-2", "e-3", "e-4"]);
    assert!(cli.run(["dlq", "list"]).await.done().contains("no open dead letters"));
    assert!(cli.run(["dlq", "list", "--all"]).await.done().contains("replayed"));
}

#[tokio::test]
async fn a_replay_without_a_worker_stays_requested() {
    let database = migrated().await;
    let message = handstamp::Message::builder().payload("{}").build();
    handstamp::apply::<credit>(database.pool(), &message).await.expect("it is parked");
    let cli = CliRunner::on(&database.url());
    let waited = cli.run(["dlq", "replay", "1", "--patience", "1"]).await;
    assert_eq!(waited.code, 1, "{waited:?}");
    assert!(waited.stderr.contains("1 of 1 replay(s) are still scheduled after 1 s"), "{waited:?}");
    assert!(cli.run(["dlq", "list"]).await.done().contains("to be replayed"));
}

#[tokio::test]
async fn a_held_key_fails_doctor_and_a_rate_is_refused_during_a_pause() {
    let database = migrated().await;
    let message = handstamp::Message::builder().payload("{}").build();
    handstamp::apply::<credit>(database.pool(), &message).await.expect("it is parked");
    let cli = CliRunner::on(&database.url());
    assert!(!cli.run(["doctor"]).await.stdout.contains("holds its key"));
    let hold = sqlx::query("UPDATE handstamp.dead_letters SET reason = 'version', order_key = 'a'");
    hold.execute(database.pool()).await.expect("an update");
    crate::incidents::doctor_fails_with(
        &cli,
        &["danger   consumer `cli-replays` has 1 dead letter", "1 holds its key"],
    )
    .await;

    cli.run(["consumers", "pause", "cli-replays"]).await.done();
    let refused = cli.run(["dlq", "replay", "1", "--rate", "1", "--no-wait"]).await;
    assert!(refused.code == 1 && refused.stderr.contains("is paused; resume it first"), "{refused:?}");
    assert!(!cli.run(["dlq", "list"]).await.done().contains("to be replayed"));
}

#[tokio::test]
async fn dropping_dead_letters_requires_confirmation() {
    let database = migrated().await;
    for payload in ["a", "b"] {
        let message = handstamp::Message::builder().payload(payload).build();
        handstamp::apply::<credit>(database.pool(), &message).await.expect("it is parked");
    }
    let cli = CliRunner::on(&database.url());
    let shown = cli.run(["dlq", "drop", "--consumer", "cli-replays"]).await;
    assert!(shown.done().contains("would drop 2 dead letter(s): 1, 2."), "{shown:?}");
    assert!(cli.run(["dlq", "drop", "2", "--yes"]).await.done().contains("dropped 1 dead letter(s): 2."));
    assert_eq!(cli.json(["dlq", "list", "--json"]).await[0]["id"], json!(1));
    assert_eq!(cli.json(["dlq", "list", "--json"]).await.get(1), None);
    let none = cli.run(["dlq", "drop", "2", "--yes"]).await;
    assert!(none.done().contains("no open dead letters match"), "{none:?}");
}

#[tokio::test]
async fn a_selection_is_required() {
    let database = migrated().await;
    let cli = CliRunner::on(&database.url());
    for arguments in [["dlq", "replay"], ["dlq", "drop"]] {
        let run = cli.run(arguments).await;
        assert!(run.code == 2 && run.stderr.contains("specify dead letter IDs"), "{run:?}");
    }
    let unknown = cli.run(["dlq", "replay", "--consumer", "nobody"]).await;
    assert!(unknown.refused().contains("nobody"), "{unknown:?}");
    let absent = cli.run(["dlq", "drop", "9", "--yes"]).await;
    assert!(absent.refused().contains("there is no dead letter 9"), "{absent:?}");
}
