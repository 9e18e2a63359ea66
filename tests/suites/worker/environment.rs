//! Database failures never count against a message, but invalid statements do (C22).

use std::collections::HashMap;
use std::sync::{Arc, Mutex, PoisonError};

use anyhow::Context;
use handstamp::Disposition::{Applied, Parked};
use handstamp::{EventId, FailureKind, Inbox, Notice, State, Text, idempotent};
use handstamp_tests::{Record, Running};
use sqlx::{AssertSqlSafe, Postgres};

use crate::credit::write_effect;
use crate::fixture::WorkerFixture;

/// How often each event was tried, whatever became of it.
#[derive(Clone, Default)]
struct Tries(Arc<Mutex<HashMap<String, u32>>>);

impl Tries {
    fn count(&self, event: &str) -> u32 {
        let mut tries = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let tries = tries.entry(event.to_owned()).or_default();
        *tries += 1;
        *tries
    }
}

/// Fails four times as its payload says, twice as often as it may.
#[idempotent(consumer = "c22", key = header("event_id"), attempts = 2, retry_for = off, breaker = off)]
async fn fail_for_a_while(
    EventId(event): EventId,
    Text(how): Text,
    State(tries): State<Tries>,
    inbox: &mut Inbox<Postgres>,
) -> anyhow::Result<()> {
    let attempt = inbox.attempt();
    write_effect(inbox, &event, attempt).await?;
    if tries.count(&event) > 4 {
        return Ok(());
    }
    let failed = match &*how {
        "pool closed" => Err(sqlx::Error::PoolClosed),
        "pool timed out" => Err(sqlx::Error::PoolTimedOut),
        "connection reset" => Err(sqlx::Error::Io(std::io::ErrorKind::ConnectionReset.into())),
        statement => sqlx::raw_sql(AssertSqlSafe(statement)).execute(&mut **inbox).await.map(drop),
    };
    failed.context("crediting the account")
}

fn raise(code: &str) -> String {
    format!("DO $$ BEGIN RAISE 'Verklemmung entdeckt' USING ERRCODE = '{code}'; END $$")
}

async fn run(how: &[String]) -> (WorkerFixture, Vec<Notice>, Vec<handstamp::Disposition>) {
    let fixture = WorkerFixture::new(i32::try_from(how.len()).expect("a few")).await;
    let records = how.iter().zip(0..).map(|(how, partition)| {
        Record::new(&**how).header("event_id", format!("evt-{partition}")).partition(partition)
    });
    fixture.topic.produce_all(records).await;
    let worker = fixture.worker().state(Tries::default()).consume::<fail_for_a_while>(fixture.topic.name());
    let mut worker = Running::start(worker);
    let done = worker.until_done(how.len()).await;
    let heard = worker.heard().to_vec();
    worker.stop().await.expect("a clean stop");
    (fixture, heard, done.into_iter().map(|(_, disposition)| disposition).collect())
}

#[tokio::test]
async fn c22_environment_errors_are_retried_without_costing_attempts() {
    let codes = ["40P01", "40001", "55P03", "57P01", "57P03", "08006", "53300"];
    let others = ["pool closed", "pool timed out", "connection reset"];
    let how: Vec<_> = codes.map(raise).into_iter().chain(others.map(str::to_owned)).collect();
    let (fixture, heard, done) = run(&how).await;
    assert!(done.iter().all(|disposition| *disposition == Applied), "{done:?}");
    for notice in &heard {
        if let Notice::Failed { kind, error, .. } = notice {
            assert_eq!(*kind, FailureKind::Environment, "{error}");
        }
    }
    assert_eq!(fixture.effects().await.len(), how.len());
    assert_eq!(fixture.attempts().await, [1], "no try counts as an attempt");
    assert_eq!(fixture.dead_letters().await.len(), 0);
}

#[tokio::test]
async fn c22_statement_errors_cost_attempts_and_then_park() {
    let statements = [
        "CREATE TEMP TABLE t (i int4 UNIQUE) ON COMMIT DROP; INSERT INTO t VALUES (1), (1)",
        "SELECT 'too long'::text; CREATE TEMP TABLE s (t varchar(3)) ON COMMIT DROP; INSERT INTO s VALUES ('too long')",
        "SELECT FROM no_such_table",
    ];
    let (fixture, _, done) = run(&statements.map(str::to_owned)).await;
    assert!(done.iter().all(|disposition| *disposition == Parked), "{done:?}");
    let letters = fixture.dead_letters().await;
    assert_eq!(letters.len(), 3);
    for letter in letters {
        assert_eq!((&*letter.reason, letter.attempts), ("failed", 2), "{}", letter.error);
    }
    assert_eq!(fixture.effects().await.len(), 0);
}
