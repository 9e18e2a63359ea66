use std::time::Duration;

use anyhow::ensure;
use handstamp_inbox::store::dead_letters::Selection;
use handstamp_inbox::store::replays;
use sqlx::PgPool;

use crate::eventually;

/// Asks for all dead letters of a consumer to be run again, and waits until workers have closed so many.
pub async fn replay_all(pool: &PgPool, consumer: &str, letters: u64, patience: Duration) {
    let all = Selection { consumer: Some(consumer.to_owned()), ..Selection::default() };
    let plan = replays::request(pool, &all).await.expect("it is asked for");
    eventually(patience, async || {
        let tally = replays::tally(pool, &plan.letters).await?;
        ensure!(tally.replayed == letters, "{tally:?}");
        Ok(())
    })
    .await;
}
