use std::time::Duration;

use anyhow::Context;
use handstamp_inbox::dead_letters::{Selection, replays};
use sqlx::PgPool;

use crate::{eventually, reached};

/// Requests a replay of all of a consumer's dead letters, and waits until workers have closed the given number.
pub async fn replay_all(pool: &PgPool, consumer: &str, letters: u64, patience: Duration) {
    let all = Selection { consumer: Some(consumer.to_owned()), ..Selection::default() };
    let plan = replays::request(pool, &all).await.expect("failed to request the replay");
    eventually(patience, async || {
        let tally = replays::progress(pool, &plan.letters).await?;
        reached(tally.replayed, letters).with_context(|| format!("{tally:?}"))
    })
    .await;
}
