use std::sync::Arc;

use anyhow::{Result, ensure};
use sqlx::PgConnection;

use crate::faults::offsets::Offsets;
use crate::faults::process::{WorkerProcess, until_reading};
use crate::faults::scenario::{Expects, Fault, Quota, Scenario};
use crate::faults::testbed::{Setup, Testbed, WorkerSpec};
use crate::faults::trial::Trial;

pub const SCENARIO: Scenario = Scenario {
    id: "F18",
    what: "PostgreSQL restored to an older state",
    quotas: &[Quota::new(Fault::DatabaseRestores, 3, 15)],
    expects: Expects { duplicates: true, takeovers: false, no_redelivery: false },
    run: |trial| Box::pin(run(trial)),
};

/// Runs three members under load on each of two testbeds. After each restore, one member is restarted and has only the
/// stored state, while the others remember their acknowledged commits. The second testbed uses `order = key`, so its
/// progress rows hold out-of-order offsets. The restore affects the whole server, which is safe because scenarios run
/// sequentially.
async fn run(trial: Arc<Trial>) -> Result<()> {
    let testbeds =
        tokio::try_join!(trial.testbed(Setup::default()), trial.testbed(Setup::default().keyed()))?;
    let mut casts = [Cast::new(testbeds.0), Cast::new(testbeds.1)];
    let mut random = trial.random(0);
    let postgres = &trial.servers.postgres;
    let mut has_snapshot = false;
    while trial.wants(Fault::DatabaseRestores) {
        for Cast { members, .. } in &mut casts {
            until_reading(members).await?;
        }
        until_applied(&casts, 100).await?;
        // Otherwise reuse the much older snapshot of an earlier round.
        if !has_snapshot || random.chance(500) {
            postgres.stop().await;
            postgres.snapshot().await;
            postgres.start().await;
            has_snapshot = true;
        }
        for Cast { testbed, .. } in &casts {
            let mut connection = testbed.connect().await?;
            sqlx::query("CREATE TABLE newer_than_the_snapshot ()").execute(&mut connection).await?;
        }
        // The restore will undo everything applied from here on.
        until_applied(&casts, random.between(100, 400)).await?;
        let away = (casts[0].testbed.pause_watch().await, casts[1].testbed.pause_watch().await);
        trial.injected(Fault::DatabaseRestores);
        postgres.stop().await;
        let victim = random.index(WORKERS.len());
        for Cast { testbed, members, .. } in &mut casts {
            testbed.journal.record_fault_on_all();
            members.remove(victim).kill().await?;
        }
        postgres.restore().await;
        postgres.start().await;
        let mut older = true;
        for Cast { testbed, offsets, members } in &mut casts {
            members.insert(victim, testbed.spawn_worker(&WorkerSpec::fixed(WORKERS[victim])));
            let mut connection = testbed.connect().await?;
            older &= is_older(&mut connection).await?;
            if !offsets.until_not_ahead(&mut connection).await? {
                trial.record_violation("Kafka's offsets stayed ahead of the database");
            }
        }
        if older {
            trial.observed(Fault::DatabaseRestores);
        }
        drop(away);
    }
    for Cast { testbed, members, .. } in casts {
        trial.close(testbed, members).await?;
    }
    Ok(())
}

const WORKERS: [&str; 3] = ["0", "1", "2"];

/// A testbed and its members, by worker.
struct Cast {
    testbed: Testbed,
    offsets: Offsets,
    members: Vec<WorkerProcess>,
}

impl Cast {
    fn new(testbed: Testbed) -> Self {
        let members = WORKERS.map(|spec| testbed.spawn_worker(&WorkerSpec::fixed(spec))).into();
        Self { offsets: testbed.offsets(), testbed, members }
    }
}

async fn until_applied(casts: &[Cast], more: u64) -> Result<()> {
    for Cast { testbed, .. } in casts {
        ensure!(testbed.journal.until_applied(more).await, "the workers stopped applying records");
    }
    Ok(())
}

/// Returns whether the changes made after the snapshot are gone.
async fn is_older(connection: &mut PgConnection) -> Result<bool> {
    Ok(sqlx::query_scalar("SELECT to_regclass('newer_than_the_snapshot') IS NULL")
        .fetch_one(connection)
        .await?)
}
