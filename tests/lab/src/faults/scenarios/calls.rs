use std::sync::Arc;
use std::time::Duration;

use anyhow::Result;
use futures_util::future::try_join_all;
use handstamp_core::failpoint::Point;
use sqlx::PgConnection;

use crate::faults::process::WorkerProcess;
use crate::faults::scenario::{Expects, Fault, Quota, Scenario};
use crate::faults::testbed::{Setup, Testbed, WorkerSpec};
use crate::faults::trial::Trial;
use crate::faults::worker::Trigger;

pub const SCENARIO: Scenario = Scenario {
    id: "F24",
    what: "hard kills around external calls",
    quotas: &[Quota::new(Fault::CrashPointKills, 200, 1_000), Quota::new(Fault::CallsRepeated, 20, 100)],
    expects: Expects { duplicates: true, takeovers: false, no_redelivery: false },
    run: |trial| Box::pin(run(trial)),
};

/// How long a process may take to reach its failpoint.
const LIMIT: Duration = Duration::from_secs(15);
const WORKERS: u64 = 4;
/// The failpoints on a call's path: the transactions that take its lease, the handler before and after the call, and
/// the transaction that applies the message.
const POINTS: [Point; 8] = [
    Point::BeforeBegin,
    Point::AfterBegin,
    Point::InHandler,
    Point::InHandler,
    Point::BeforeGuard,
    Point::BeforeCommit,
    Point::CommitSent,
    Point::AfterCommit,
];

async fn run(trial: Arc<Trial>) -> Result<()> {
    let testbed = trial.testbed(Setup::default().rate(150).charging()).await?;
    let members = try_join_all((0..WORKERS).map(|number| kill_on(&trial, &testbed, number))).await?;
    let repeated: i64 = sqlx::query_scalar("SELECT count(*) - count(DISTINCT idempotency_key) FROM charges")
        .fetch_one(testbed.database.pool())
        .await?;
    trial.observed_in_all(Fault::CallsRepeated, u64::try_from(repeated)?);
    trial.close(testbed, members).await
}

async fn kill_on(trial: &Trial, testbed: &Testbed, number: u64) -> Result<WorkerProcess> {
    let mut random = trial.random(number);
    let spec = WorkerSpec::fixed(number.to_string());
    while trial.wants(Fault::CrashPointKills) {
        let nth = u32::try_from(random.between(1, 30))?;
        let process = testbed.spawn_worker(&spec.with(Trigger::crash(random.pick(&POINTS), nth)));
        trial.injected(Fault::CrashPointKills);
        if process.die(LIMIT).await?.is_some() {
            trial.observed(Fault::CrashPointKills);
        }
    }
    Ok(testbed.spawn_worker(&spec))
}

/// Audits the provider's ledger once everything is processed. A provider that deduplicates by idempotency key must have
/// acted once per event. One without keys must have been warned of every possible repeat.
pub async fn audit(connection: &mut PgConnection) -> Result<Vec<String>> {
    let mut wrong = Vec::new();
    for (what, query) in [
        (
            "events were charged under more than one idempotency key",
            "SELECT count(*) FROM (SELECT FROM charges GROUP BY event HAVING count(DISTINCT idempotency_key) > 1) AS e",
        ),
        (
            "repeated charges were marked as first attempts",
            "SELECT count(*) FROM charges c WHERE NOT may_have_acted
             AND EXISTS (SELECT FROM charges b WHERE b.event = c.event AND b.id < c.id)",
        ),
        (
            "events were charged and have no effect",
            "SELECT count(DISTINCT event) FROM charges c WHERE NOT EXISTS (SELECT FROM effects e WHERE e.event = c.event)
             AND NOT EXISTS (SELECT FROM handstamp.dead_letters d
                             WHERE coalesce(substring(d.error FROM '`([a-z]+)` after a call'), d.reason) = 'crashed'
                               AND (convert_from(d.payload, 'UTF8')::jsonb ->> 'event')::int8 = c.event)",
        ),
        (
            "events have an effect and were not charged",
            "SELECT count(*) FROM effects e WHERE NOT EXISTS (SELECT FROM charges c WHERE c.event = e.event)",
        ),
    ] {
        let count: i64 = sqlx::query_scalar(query).fetch_one(&mut *connection).await?;
        if count > 0 {
            wrong.push(format!("{count} {what}"));
        }
    }
    Ok(wrong)
}
