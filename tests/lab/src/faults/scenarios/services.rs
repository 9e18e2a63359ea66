use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result};
use futures_util::future::try_join_all;
use handstamp_tests::TestTopic;
use sqlx::PgPool;
use tokio::time::{Instant, sleep, timeout};

use super::kills::kill_all;
use crate::faults::ledger::Fate;
use crate::faults::process::{WAIT_TIMEOUT, WorkerProcess};
use crate::faults::scenario::{Expects, Fault, Quota, Scenario};
use crate::faults::testbed::{Setup, Testbed, WorkerSpec};
use crate::faults::trial::Trial;
use crate::faults::worker::Deposit;

pub const SCENARIO: Scenario = Scenario {
    id: "F25",
    what: "hard kills of two services, from an inbox through an outbox to an inbox",
    quotas: &[
        Quota::new(Fault::Kills, 150, 1_500),
        Quota::new(Fault::EventsPassedOn, 10_000, 100_000),
        Quota::new(Fault::EventsSentAgain, 1, 10),
    ],
    expects: Expects { duplicates: true, takeovers: false, no_redelivery: false },
    run: |trial| Box::pin(run(trial)),
};

/// Makes a relay wait to delete the events that it has sent, while another session holds advisory lock 25.
const GATE: &str = "
    CREATE FUNCTION gate() RETURNS trigger LANGUAGE plpgsql AS
        'BEGIN PERFORM pg_advisory_xact_lock_shared(25); RETURN OLD; END';
    CREATE TRIGGER gate BEFORE DELETE ON handstamp.outbox FOR EACH ROW EXECUTE FUNCTION gate()";

/// Each service has its own database and group. The first service's workers also relay the events that it publishes.
async fn run(trial: Arc<Trial>) -> Result<()> {
    let second = trial.testbed(Setup::default().rate(0)).await?;
    let first = trial.testbed(Setup::default().rate(500).passing_on(second.topic.name())).await?;
    let specs = || Vec::from(["0", "1", "2"].map(WorkerSpec::fixed));
    sqlx::raw_sql(GATE).execute(first.database.pool()).await?;
    let (mut senders, receivers) =
        tokio::try_join!(kill_all(&trial, &first, specs()), kill_all(&trial, &second, specs()))?;
    // A kill at a random moment rarely falls between a send and its delete.
    for _ in 0..trial.asked(Fault::EventsSentAgain) {
        kill_after_a_send(&first, senders).await?;
        trial.injected(Fault::EventsSentAgain);
        senders = specs().iter().map(|spec| first.spawn_worker(spec)).collect();
    }
    let ledger = Arc::clone(&first.ledger);
    // Some are never applied.
    let enough = trial.asked(Fault::EventsPassedOn) * 102 / 100;
    while u64::try_from(ledger.snapshot().events.len())? < enough {
        sleep(Duration::from_millis(100)).await;
    }
    trial.close(first, senders).await?;

    let events = ledger.snapshot().events;
    let logs = read(&second.topic, second.ledger.ends().len()).await?;
    let arrived: BTreeSet<usize> = logs.iter().flatten().copied().collect();
    trial.observed_in_all(Fault::EventsPassedOn, u64::try_from(arrived.len())?);
    let again = logs.iter().map(Vec::len).sum::<usize>() - arrived.len();
    trial.observed_in_all(Fault::EventsSentAgain, u64::try_from(again)?);
    let applied = |number: usize| matches!(events[number].fate, Fate::Applied(_));
    let wrong: Vec<_> =
        (0..events.len()).filter(|number| applied(*number) != arrived.contains(number)).collect();
    // An event that was hit by too many kills is a dead letter of the first service.
    if let Some(first) = wrong.first()
        && (u64::try_from(wrong.len())? > trial.given_up() || wrong.iter().any(|number| !applied(*number)))
    {
        let (count, event) = (wrong.len(), events[*first]);
        trial.record_violation(format!(
            "{count} events were lost on the way or should not be there, first {first}: {event:?}"
        ));
    }
    second.ledger.found(events, logs);
    trial.close(second, receivers).await
}

/// Kills the workers while one of them has sent events and not yet deleted them.
async fn kill_after_a_send(testbed: &Testbed, mut workers: Vec<WorkerProcess>) -> Result<()> {
    try_join_all(workers.iter_mut().map(|worker| worker.until_done(1))).await?;
    let mut gate = testbed.database.pool().begin().await?;
    sqlx::query("SELECT pg_advisory_xact_lock(25)").execute(&mut *gate).await?;
    let waits = "SELECT EXISTS (SELECT FROM pg_locks
        WHERE NOT granted AND pg_backend_pid() = ANY (pg_blocking_pids(pid)))";
    let relay_waits = async {
        while !sqlx::query_scalar::<_, bool>(waits).fetch_one(&mut *gate).await? {
            sleep(Duration::from_millis(20)).await;
        }
        anyhow::Ok(())
    };
    timeout(WAIT_TIMEOUT, relay_waits).await.context("no relay sends")??;
    try_join_all(workers.into_iter().map(WorkerProcess::kill)).await?;
    Ok(gate.rollback().await?)
}

/// The numbers of the events in a topic, by partition.
async fn read(topic: &TestTopic, partitions: usize) -> Result<Vec<Vec<usize>>> {
    let mut logs = Vec::with_capacity(partitions);
    for partition in 0..i32::try_from(partitions)? {
        let numbers = topic.read(partition).await.into_iter().map(|record| {
            let deposit: Deposit = serde_json::from_slice(&record.payload.context("a payload")?)?;
            Ok(usize::try_from(deposit.event)?)
        });
        logs.push(numbers.collect::<Result<_>>()?);
    }
    Ok(logs)
}

/// Waits until the outbox is empty. On timeout, reports what remains.
pub async fn send_all(pool: &PgPool) -> Result<Result<(), String>> {
    until_none(pool, "SELECT count(*) FROM handstamp.outbox", "published events are not sent").await
}

/// Waits until a count is 0. On timeout, reports what remains.
pub async fn until_none(pool: &PgPool, count: &'static str, what: &str) -> Result<Result<(), String>> {
    let (mut fewest, mut deadline) = (i64::MAX, Instant::now());
    loop {
        let left: i64 = sqlx::query_scalar(count).fetch_one(pool).await?;
        if left == 0 {
            return Ok(Ok(()));
        }
        // Only time without progress counts.
        if left < fewest {
            (fewest, deadline) = (left, Instant::now() + WAIT_TIMEOUT);
        }
        if Instant::now() > deadline {
            return Ok(Err(format!("{left} {what}")));
        }
        sleep(Duration::from_millis(100)).await;
    }
}
