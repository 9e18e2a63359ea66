use std::sync::Arc;

use anyhow::Result;
use sqlx::PgPool;

use super::kills::kill_all;
use super::services::until_none;
use crate::faults::load::{Mix, Slow};
use crate::faults::row::{Ask, Expects, Fault, Row};
use crate::faults::stage::{Post, Setup};
use crate::faults::trial::Trial;

pub const ROW: Row = Row {
    id: "F26",
    what: "hard kills with mode = stored",
    asks: &[Ask::new(Fault::Kills, 60, 600)],
    expects: Expects { duplicates: false, takeovers: false, no_redelivery: false },
    run: |trial| Box::pin(run(trial)),
};

/// Handlers are slow, so that most kills interrupt some. Other workers take over those messages when their leases
/// expire after half a minute.
async fn run(trial: Arc<Trial>) -> Result<()> {
    let mix = Mix { rate: 100, slow: Some(Slow { usual: 20, long: 200 }), ..Mix::default() };
    let stage = trial.stage(Setup { mix, ..Setup::default() }.stored()).await?;
    let posts = ["0", "1", "2"].map(Post::fixed).into();
    let members = kill_all(&trial, &stage, posts).await?;
    trial.close(stage, members).await
}

/// Waits until no stored message is left. On timeout, reports what remains.
pub async fn work_all(pool: &PgPool) -> Result<Result<(), String>> {
    const STORED: &str = "SELECT count(*) FROM handstamp.dead_letters WHERE reason = 'stored'";
    until_none(pool, STORED, "stored messages were not processed").await
}
