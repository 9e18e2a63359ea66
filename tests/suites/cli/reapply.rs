//! An operator runs events again from their topic, and starts a development database over.

use handstamp::{BoxError, Effects, Inbox, Json, Kafka, State, Worker, idempotent, reject};
use handstamp_tests::{Record, Running, TestTopic, kafka_brokers, unique};
use serde_json::{Value, json};
use sqlx::{PgConnection, PgPool, Sqlite};

use crate::both_databases::{Fixture, until};
use crate::jobs_page::assert_has;
use crate::role::execute;
use crate::runner::{CliRunner, Run, migrated};

const ALWAYS: [&str; 4] = ["--since", "2020-01-01T00:00:00Z", "--until", "2100-01-01T01:00:00+01:00"];

#[derive(Clone, Copy)]
struct IsFixed(bool);

#[idempotent(consumer = "payments", key = header("event_id"), when = header("type") == "paid")]
async fn pay(
    Json(n): Json<i32>,
    State(IsFixed(is_fixed)): State<IsFixed>,
    conn: &mut PgConnection,
) -> Result<(), BoxError> {
    if n < 0 {
        return Err(reject("negative").into());
    }
    sqlx::query("INSERT INTO paid (n) SELECT $1 WHERE $2").bind(n).bind(is_fixed).execute(conn).await?;
    Ok(())
}

#[idempotent(consumer = "payments", key = header("event_id"), mode = stored)]
async fn pay_on_sqlite(Json(n): Json<i32>, inbox: &mut Inbox<Sqlite>) -> sqlx::Result<()> {
    sqlx::query("INSERT INTO paid (n) VALUES ($1)").bind(n).execute(&mut **inbox).await.map(drop)
}

#[idempotent(consumer = "charges", key = header("event_id"), effect = lease("60 seconds"), on_unknown = retry)]
async fn charge(_: &mut Effects) -> Result<(), BoxError> {
    tokio::task::yield_now().await;
    Ok(())
}

fn event(kind: &str, n: i32) -> Record {
    let account = if n % 2 == 0 { "even" } else { "odd" };
    Record::new(n.to_string())
        .header("event_id", format!("p{n}"))
        .header("type", kind)
        .key(account)
        .partition(n.rem_euclid(2))
}

fn kafka() -> Kafka {
    Kafka::new(kafka_brokers())
}

async fn reapply(cli: &CliRunner, consumer: &str, topic: &TestTopic, flags: &[&[&str]]) -> Run {
    let command = ["reapply", consumer, "--topic", topic.name(), "--reason"];
    cli.run_with(command.into_iter().chain(flags.concat())).await
}

async fn paid(pool: &PgPool) -> Vec<i32> {
    sqlx::query_scalar("SELECT n FROM paid ORDER BY id").fetch_all(pool).await.unwrap()
}

async fn until_idle(pool: &PgPool, records: i64) {
    let state = "SELECT (SELECT sum(next) FROM handstamp.progress) IS NOT DISTINCT FROM $1
                        AND NOT EXISTS (SELECT FROM handstamp.dead_letters WHERE replay_at IS NOT NULL)";
    until("the worker is idle", async || {
        sqlx::query_scalar(state).bind(records).fetch_one(pool).await.unwrap()
    })
    .await;
}

#[tokio::test]
async fn an_event_that_waits_for_its_second_run_does_not_stop_its_partition() {
    let (database, topic, group) = (migrated().await, TestTopic::create(2).await, unique("group"));
    let (pool, cli) = (database.pool(), CliRunner::on(&database.url()).and_kafka());
    execute(pool, "CREATE TABLE paid (id serial, n int4)").await;
    let start = || {
        let builder = Worker::builder(pool.clone()).kafka(kafka()).group_prefix(&*group).state(IsFixed(true));
        Running::start(builder.consume::<pay>(topic.name()))
    };
    let unreadable =
        Record::new("?").header("event_id", "bad").header("type", "paid").key("even").partition(0);
    topic.produce_all([event("paid", 0), unreadable]).await;
    let worker = start();
    until_idle(pool, 2).await;
    let named = ["bug", "--event-key=p0", "--yes"];
    until("the worker has reported", async || reapply(&cli, "payments", &topic, &[&named]).await.code == 0)
        .await;
    worker.stop().await.unwrap();

    let worker = start();
    topic.produce(event("paid", 2).key("another")).await;
    until("the other account is paid", async || paid(pool).await == [0, 2]).await;
    cli.run(["dlq", "drop", "1", "--yes"]).await.done();
    until("the event has run again", async || paid(pool).await == [0, 2, 0]).await;
    worker.stop().await.unwrap();
}

#[tokio::test]
async fn swallowed_events_run_once_more_in_their_keys_order() {
    let (database, topic, group) = (migrated().await, TestTopic::create(2).await, unique("group"));
    let (pool, cli) = (database.pool(), CliRunner::on(&database.url()).and_kafka());
    execute(pool, "CREATE TABLE paid (id serial, n int4)").await;
    let start = |is_fixed| {
        let builder =
            Worker::builder(pool.clone()).kafka(kafka()).group_prefix(&*group).state(IsFixed(is_fixed));
        Running::start(builder.consume::<pay>(topic.name()).consume::<charge>(topic.name()))
    };
    // A filtered record has the id of an applied one, and precedes it.
    let others = [event("paid", 2), event("paid", -2), event("viewed", 3)];
    let filtered =
        Record::new("44").header("event_id", "p4").header("type", "viewed").key("even").partition(0);
    topic.produce_all([filtered].into_iter().chain((0..10).map(|n| event("paid", n))).chain(others)).await;
    let worker = start(false);
    until_idle(pool, 28).await;
    worker.stop().await.unwrap();
    assert_has(
        reapply(&cli, "payments", &topic, &[&["bug"], &ALWAYS]).await.refused(),
        "deploy the fixed handler",
    );
    topic.delete_records_before(1, 1).await;

    let worker = start(true);
    let named = ["bug", "--event-key=p1", "--event-key=p3", "--event-key=p5", "--event-key=p-2"];
    until("the worker has reported", async || reapply(&cli, "payments", &topic, &[&named]).await.code == 0)
        .await;
    let preview = reapply(&cli, "payments", &topic, &[&named]).await;
    for phrase in [
        "would run 1 event again",
        "after those of later events",
        "1 event: parked",
        "1 event: several records",
        "record of 1 event key: p1",
    ] {
        assert_has(preview.done(), phrase);
    }
    assert_has(reapply(&cli, "charges", &topic, &[&named, &["--yes"]]).await.refused(), "has `effect`");
    let earlier = ["bug", "--since", "2020-01-01T00:00:00Z", "--until", "2021-01-01T00:00:00Z", "--yes"];
    assert_has(reapply(&cli, "payments", &topic, &[&earlier]).await.done(), "runs 0 events");
    assert_eq!(paid(pool).await, [0; 0]);

    let run = async |flags: &[&str]| {
        let run =
            reapply(&cli, "payments", &topic, &[flags, &ALWAYS, &["--message-key=even", "--yes", "--json"]])
                .await;
        serde_json::from_str::<Value>(run.done()).unwrap()["events"].as_i64().unwrap()
    };
    let (one, other) = tokio::join!(run(&["bug"]), run(&["bug"]));
    assert_eq!(one + other, 5);
    topic.produce(event("paid", 8)).await;
    until_idle(pool, 30).await;
    let mut applied = paid(pool).await;
    // The resend applies in its event's place if it comes first.
    assert!(applied.iter().filter(|n| **n != 8).is_sorted(), "{applied:?}");
    applied.sort_unstable();
    assert_eq!(applied, [0, 2, 4, 6, 8]);
    assert_eq!([run(&["the bug"]).await, run(&["bug", "--again"]).await], [0, 0]);
    assert_eq!([run(&["second bug", "--again"]).await, run(&["second bug", "--again"]).await], [5, 0]);
    until_idle(pool, 30).await;
    worker.stop().await.unwrap();
    assert_eq!(paid(pool).await[5..], [0, 2, 4, 6, 8]);
    assert_eq!(cli.json(["dlq", "list", "payments", "--json"]).await.as_array().map(Vec::len), Some(1));
}

#[tokio::test]
async fn stored_messages_run_again_on_sqlite() {
    let (fixture, topic) = (Fixture::<Sqlite>::new().await, TestTopic::create(2).await);
    let cli = CliRunner::on(&fixture.url).and_kafka();
    fixture.execute("CREATE TABLE paid (n INTEGER)").await;
    topic.produce_all((0..250).map(|n| event("paid", n))).await;
    let builder = Worker::builder(fixture.pool.clone()).kafka(kafka()).group_prefix(unique("group"));
    let worker = Running::start(builder.consume::<pay_on_sqlite>(topic.name()));
    let counts = async || -> Vec<i64> {
        sqlx::query_scalar("SELECT count(*) FROM paid GROUP BY n").fetch_all(&fixture.pool).await.unwrap()
    };
    until("all have applied", async || counts().await == [1; 250]).await;
    let run = async |flags: &[&str]| reapply(&cli, "payments", &topic, &[&["bug"], flags, &ALWAYS]).await;
    until("the worker has reported", async || run(&[]).await.code == 0).await;
    assert_has(run(&["--yes"]).await.refused(), "add --same-outputs");
    run(&["--yes", "--same-outputs"]).await.done();
    until("all have applied again", async || counts().await == [2; 250]).await;
    assert_has(run(&["--yes", "--same-outputs"]).await.done(), "skipped 250 events");
    worker.stop().await.unwrap();
}

#[tokio::test]
async fn one_command_that_the_halt_names_starts_a_recreated_database_over() {
    let (topic, group) = (TestTopic::create(2).await, unique("group"));
    topic.produce_all((0..4).map(|n| event("paid", n))).await;
    for is_recreated in [false, true] {
        let database = migrated().await;
        let (pool, cli) = (database.pool(), CliRunner::on(&database.url()).and_kafka());
        execute(pool, "CREATE TABLE paid (id serial, n int4)").await;
        let builder = Worker::builder(pool.clone()).kafka(kafka()).group_prefix(&*group).state(IsFixed(true));
        let worker = Running::start(builder.consume::<pay>(topic.name()).consume::<charge>(topic.name()));
        let confirmation =
            format!("--database-name {} --yes", pool.connect_options().get_database().unwrap());
        if is_recreated {
            let command = "handstamp consumers start-over --all";
            until("doctor names the command", async || cli.run(["doctor"]).await.stdout.contains(command))
                .await;
            assert_has(cli.shell(command).await.done(), "no changes made");
            for slip in ["--yes", "--database-name production --yes"] {
                assert_has(cli.shell(&format!("{command} {slip}")).await.refused(), "nothing was changed");
            }
            cli.shell(&format!("{command} {confirmation}")).await.done();
        }
        until("all have applied", async || paid(pool).await.len() == 4).await;
        until_idle(pool, 8).await;
        let line = format!("handstamp consumers start-over --all {confirmation} --json");
        until("the worker has reported", async || cli.shell(&line.replace("--yes", "")).await.code != 0)
            .await;
        assert_has(cli.shell(&line).await.refused(), "a worker is running it");
        worker.stop().await.unwrap();
        if is_recreated {
            let result: Value = serde_json::from_str(cli.shell(&line).await.done()).unwrap();
            assert_eq!([&result["keys"], &result["partitions"]], [&json!(8), &json!(4)]);
        } else {
            execute(pool, "UPDATE handstamp.consumers SET registered_at = now() - interval '2 days'").await;
            assert_has(cli.shell(&line).await.refused(), "may be production");
        }
    }
}
