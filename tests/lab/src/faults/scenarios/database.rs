use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use sqlx::{AssertSqlSafe, Connection, PgConnection};
use tokio::time::sleep;

use crate::faults::process::until_reading;
use crate::faults::scenario::{Expects, Fault, Quota, Scenario};
use crate::faults::testbed::{Setup, Testbed, WorkerSpec};
use crate::faults::trial::Trial;
use crate::faults::worker::APPLICATION;

pub const SCENARIO: Scenario = Scenario {
    id: "F7",
    what: "PostgreSQL immediate shutdowns and backend crashes",
    quotas: &[Quota::new(Fault::DatabaseCrashes, 10, 150), Quota::new(Fault::BackendKills, 3, 50)],
    expects: Expects { duplicates: false, takeovers: false, no_redelivery: false },
    run: |trial| Box::pin(run(trial)),
};

async fn run(trial: Arc<Trial>) -> Result<()> {
    let testbed = trial.testbed(Setup::default()).await?;
    let mut members: Vec<_> =
        ["0", "1", "2"].map(|name| testbed.spawn_worker(&WorkerSpec::fixed(name))).into();
    until_reading(&mut members).await?;
    let mut random = trial.random(0);
    loop {
        let faults = [Fault::DatabaseCrashes, Fault::BackendKills].into_iter();
        let wanted: Vec<_> = faults.filter(|fault| trial.wants(*fault)).collect();
        if wanted.is_empty() {
            break;
        }
        let fault = random.pick(&wanted);
        ensure!(testbed.journal.until_applied(20).await, "the workers stopped applying records");
        sleep(Duration::from_millis(random.below(300))).await;
        let before = testbed.connect().await?;
        trial.injected(fault);
        if fault == Fault::BackendKills {
            kill_a_backend(&testbed).await?;
        } else {
            trial.servers.postgres.stop().await;
            testbed.journal.record_fault_on_all();
            trial.servers.postgres.start().await;
        }
        if crashed(&testbed, before).await? {
            trial.observed(fault);
        }
    }
    trial.close(testbed, members).await
}

/// Kills a backend that serves a worker. The server then terminates all others and recovers.
async fn kill_a_backend(testbed: &Testbed) -> Result<()> {
    let mut connection = testbed.connect().await?;
    let victim: i32 = sqlx::query_scalar(
        "SELECT pid FROM pg_stat_activity
         WHERE datname = current_database() AND application_name = $1 ORDER BY backend_xid IS NULL LIMIT 1",
    )
    .bind(APPLICATION)
    .fetch_optional(&mut connection)
    .await?
    .context("no worker is connected")?;
    testbed.journal.record_fault_on_all();
    // Let the server send the signal, because it may run in a container. The crash loses the response.
    let kill = format!("COPY (SELECT 1) TO PROGRAM 'kill -KILL {victim}'");
    let _broken = sqlx::query(AssertSqlSafe(kill)).execute(&mut connection).await;
    Ok(())
}

/// Returns whether an earlier connection is dead and a new one succeeds.
async fn crashed(testbed: &Testbed, mut before: PgConnection) -> Result<bool> {
    for _ in 0..500 {
        if before.ping().await.is_err() && testbed.connect().await.is_ok() {
            return Ok(true);
        }
        sleep(Duration::from_millis(20)).await;
    }
    Ok(false)
}
