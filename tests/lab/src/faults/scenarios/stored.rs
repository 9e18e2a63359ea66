use std::sync::Arc;

use anyhow::Result;
use sqlx::PgPool;

use super::kills::kill_all;
use super::services::until_none;
use crate::faults::load::{Mix, Slow};
use crate::faults::scenario::{Expects, Fault, Quota, Scenario};
use crate::faults::testbed::{Setup, WorkerSpec};
use crate::faults::trial::Trial;

pub const SCENARIO: Scenario = Scenario {
    id: "F26",
    what: "hard kills with mode = stored",
    quotas: &[Quota::new(Fault::Kills, 60, 600)],
    expects: Expects { duplicates: false, takeovers: false, no_redelivery: false },
    run: |trial| Box::pin(run(trial)),
};

/// Handlers are slow, so that most kills interrupt some. Other workers take over those messages when their leases
/// expire after half a minute.
async fn run(trial: Arc<Trial>) -> Result<()> {
    let mix = Mix { rate: 100, slow: Some(Slow { usual: 20, long: 200 }), ..Mix::default() };
    let testbed = trial.testbed(Setup { mix, ..Setup::default() }.stored()).await?;
    let specs = ["0", "1", "2"].map(WorkerSpec::fixed).into();
    let members = kill_all(&trial, &testbed, specs).await?;
    trial.close(testbed, members).await
}

/// Waits until no stored message is left. On timeout, reports what remains.
pub async fn work_all(pool: &PgPool) -> Result<Result<(), String>> {
    const STORED: &str = "SELECT count(*) FROM handstamp.dead_letters WHERE reason = 'stored'";
    until_none(pool, STORED, "stored messages were not processed").await
}
