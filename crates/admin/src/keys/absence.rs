//! Explains why a key that is not in the inbox may still have been applied, or may yet be.

use sqlx::Pool;

use crate::dlq::{LetterStates, TOOK_EFFECT};
use crate::utc::utc;
use handstamp_inbox::api::Store;
use handstamp_inbox::consumers::switches::{self, Switch};
use handstamp_inbox::consumers::{key_history, pauses, queues};
use handstamp_inbox::db::Consumer;
use handstamp_inbox::failure::Failure;
use handstamp_inbox::retention::{self, lookup::KeyStatus};
use handstamp_inbox::waiting::DROPPED;

/// Returns how an operator has ended the event, if one has.
pub(crate) fn ending(status: &KeyStatus, letter_states: &LetterStates) -> Option<String> {
    if status.letters.iter().any(|letter| letter_states.took_effect(letter)) {
        return Some(format!("its call {TOOK_EFFECT}"));
    }
    let is_dropped = status.letters.iter().any(|letter| letter.outcome.as_deref() == Some(DROPPED));
    is_dropped.then(|| "it was dropped or cancelled".to_owned())
}

/// Returns a clause for each explanation that the database cannot rule out.
pub(crate) async fn explanations<DB: Store>(
    pool: &Pool<DB>,
    consumer: &Consumer,
) -> Result<Vec<String>, Failure> {
    let switch = switches::find(pool, consumer.id).await?;
    let pruned_before =
        retention::record(pool, consumer.id).await?.and_then(|record| record.forgotten_before);
    let has_other_keys = key_history::has_other_keys(pool, consumer.id).await?;
    let is_paused = pauses::list(pool).await?.contains_key(&consumer.id);
    let reads_broker = !consumer.topics.is_empty() || !queues::list(pool, consumer.id).await?.is_empty();
    let predecessor = switch.as_ref().map(|switch| match Switch::open_group(switch) {
        Some(group) => format!("a switch is open, so group `{group}` may have applied it: look in that consumer's table"),
        None => "the consumer that it replaced may have applied it, if that one's table lacked the id at the import".to_owned(),
    });
    let explanations = [
        predecessor,
        pruned_before.map(|at| format!("it may have been applied before {} and pruned", utc(at.unix()))),
        has_other_keys.then(|| {
            "it may have been applied under an earlier key definition, or with `mode = upsert`".to_owned()
        }),
        is_paused.then(|| "the consumer is paused, so it may not have run yet".to_owned()),
        reads_broker.then(|| {
            "it may still wait in the broker, if the consumer lags, or `when` may have skipped it".to_owned()
        }),
    ];
    Ok(explanations.into_iter().flatten().collect())
}
