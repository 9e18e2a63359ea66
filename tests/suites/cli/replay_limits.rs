//! Limiting, pacing and cancelling replays. No worker runs, so scheduled replays stay scheduled.

use std::time::Duration;

use anyhow::ensure;
use handstamp::{Message, apply};
use handstamp_tests::{ChildProcess, Signal, TestDatabase, eventually};
use serde_json::json;
use tokio::process::Command;

use crate::role::execute;
use crate::runner::{BINARY, CONSUMER, CliRunner, credit, migrated};

const TIMEOUT: Duration = Duration::from_secs(30);

async fn three_dead_letters() -> (TestDatabase, CliRunner) {
    let database = migrated().await;
    for payload in ["a", "b", "c"] {
        let keyless = Message::builder().payload(payload).build();
        apply::<credit>(database.pool(), &keyless).await.expect("park the message");
    }
    let cli = CliRunner::on(&database.url());
    (database, cli)
}

/// Returns the dead letters that are scheduled or may repeat an external call.
async fn requested(database: &TestDatabase) -> Vec<i64> {
    let query =
        "SELECT id FROM handstamp.dead_letters WHERE coalesce(replay_at, asked_at) IS NOT NULL ORDER BY id";
    sqlx::query_scalar(query).fetch_all(database.pool()).await.expect("read the dead letters")
}

#[tokio::test]
async fn a_limit_and_a_rate_schedule_the_oldest_dead_letters() {
    let (database, cli) = three_dead_letters().await;
    for (mode, expected) in [("--dry-run", vec![]), ("--no-wait", vec![1, 2])] {
        let plan =
            cli.json(["dlq", "replay", "3", "2", "1", "--limit=2", "--rate=0.1", mode, "--json"]).await;
        assert_eq!((&plan["letters"], &plan["over_limit"]), (&json!([1, 2]), &json!([3])));
        assert_eq!(requested(&database).await, expected);
    }
    let spread =
        sqlx::query_scalar("SELECT (max(replay_at) - min(replay_at))::text FROM handstamp.dead_letters");
    let spread: String = spread.fetch_one(database.pool()).await.expect("read the schedule");
    assert_eq!(spread, "00:00:10");
}

#[tokio::test]
async fn an_invalid_limit_or_rate_schedules_nothing() {
    let (database, cli) = three_dead_letters().await;
    for flag in
        ["--limit=0", "--rate=0", "--rate=-1", "--rate=NaN", "--rate=inf", "--rate=1e-30", "--rate=fast"]
    {
        let run = cli.run(["dlq", "replay", "1", "--no-wait", flag]).await;
        assert!(run.code == 2 && run.stderr.contains("invalid value"), "{flag}: {run:?}");
    }
    assert_eq!(requested(&database).await, [0; 0]);
}

#[tokio::test]
async fn ctrl_c_and_the_cancel_command_end_a_waiting_replay() {
    let (database, cli) = three_dead_letters().await;
    for (interrupt, remaining) in [(true, vec![3]), (false, vec![])] {
        cli.run(["dlq", "replay", "3", "--no-wait"]).await.done();
        let mut command = Command::new(&*BINARY);
        command.args(["dlq", "replay", "1", "2", "--patience=600", "--database", &database.url()]);
        let mut replay = ChildProcess::spawn(command);
        eventually(TIMEOUT, async || {
            ensure!(requested(&database).await == [1, 2, 3]);
            Ok(())
        })
        .await;
        if interrupt {
            replay.signal(Signal::Interrupt);
        } else {
            cli.run(["dlq", "cancel", "--consumer", CONSUMER]).await.done();
        }
        assert_eq!(replay.wait(TIMEOUT).await.code(), Some(1));
        assert!(replay.output().contains("cancelled 2 replay(s)"), "{}", replay.output());
        assert_eq!(requested(&database).await, remaining);
    }
}

#[tokio::test]
async fn cancelling_does_not_strand_stored_or_early_messages() {
    let (database, cli) = three_dead_letters().await;
    let schedule = "UPDATE handstamp.dead_letters
                    SET replay_at = now(), order_key = 'a', reason = (ARRAY['failed', 'stored', 'early'])[id]";
    execute(database.pool(), schedule).await;
    assert_eq!(cli.json(["dlq", "cancel", "1", "2", "3", "--json"]).await["letters"], json!([1]));
    assert_eq!(requested(&database).await, [2, 3]);
}
