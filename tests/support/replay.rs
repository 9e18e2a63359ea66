use std::time::Duration;

use anyhow::{Context, anyhow};
use handstamp_inbox::dead_letters::{Selection, replays};
use sqlx::PgPool;

use crate::{eventually, reached};

/// Requests a replay of the dead letters that certainly had no effect, including those that a bulk replay skips. Returns their ids.
///
/// # Errors
/// If the database fails.
pub async fn request_replays(pool: &PgPool, consumer: Option<&str>) -> anyhow::Result<Vec<i64>> {
    let mut letters = Vec::new();
    for reason in [Some("rejected"), Some("collision"), None] {
        let (consumer, reason) = (consumer.map(Into::into), reason.map(Into::into));
        let selection = Selection { consumer, reason, ..Selection::default() };
        let plan = replays::request(pool, &selection).await.map_err(|failure| anyhow!("{failure}"))?;
        letters.extend(plan.letters);
    }
    Ok(letters)
}

/// Requests a replay of all of a consumer's dead letters, and waits until workers have closed the given number.
pub async fn replay_all(pool: &PgPool, consumer: &str, letters: u64, patience: Duration) {
    let requested = request_replays(pool, Some(consumer)).await.expect("failed to request the replay");
    eventually(patience, async || {
        let tally = replays::progress(pool, &requested).await?;
        reached(tally.replayed, letters).with_context(|| format!("{tally:?}"))
    })
    .await;
}
