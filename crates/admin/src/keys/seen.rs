use clap::Args;
use serde_json::{Value, json};
use sqlx::Pool;

use super::{KeyArgs, ResolvedKey, absence};
use crate::dlq::{self, LetterStates, origin};
use crate::error::CliError;
use crate::utc::utc;
use crate::{database, output};
use handstamp_inbox::api::Store;
use handstamp_inbox::keys::ProcessedAt;
use handstamp_inbox::retention;
use handstamp_inbox::retention::lookup::{KeyStatus, look_up};
use handstamp_inbox::waiting::WaitingRow;

/// Check whether a consumer has processed an event key, and list the key's dead letters
///
/// Exits with 0 if the key is in the inbox and 1 if it is not. With --json, the result is printed in both
/// cases; nothing is printed if the query fails.
#[derive(Debug, Args)]
pub(crate) struct Seen {
    #[command(flatten)]
    args: KeyArgs,
    /// Print JSON
    #[arg(long)]
    json: bool,
}

impl database::Command for Seen {
    async fn run<DB: Store>(self, pool: &Pool<DB>) -> Result<(), CliError> {
        let resolved = self.args.resolve(pool, false).await?;
        let status = look_up(pool, resolved.consumer.id, &resolved.stored).await?;
        let record = retention::record(pool, resolved.consumer.id).await?;
        let pruned_before = record.and_then(|record| record.forgotten_before);
        let ResolvedKey { consumer, name, .. } = &resolved;
        let letter_states =
            LetterStates::load(pool, status.letters.iter().map(|letter| letter.id).collect()).await?;
        if self.json {
            output::json(&document(&resolved, &status, &letter_states, pruned_before))?;
        } else {
            if let Some(at) = status.processed_at {
                output::text(format_args!(
                    "`{}` processed key {name} at {}; later messages with this event key are skipped",
                    consumer.name,
                    utc(at.unix())
                ))?;
            }
            for letter in &status.letters {
                output::text(describe_letter(letter, &letter_states))?;
            }
        }
        if status.processed_at.is_some() {
            return Ok(());
        }
        let explanations = absence::explanations(pool, consumer).await?;
        Err(CliError::failed(describe_missing(&resolved, &status, &letter_states, &explanations)))
    }
}

fn describe_letter(letter: &WaitingRow, letter_states: &LetterStates) -> String {
    if letter.is_job() {
        return format!(
            "job in row {}, submitted {}, {}",
            letter.id,
            utc(letter.parked_at),
            letter_states.describe(letter)
        );
    }
    format!(
        "dead letter {} ({}), from {}, parked {}, {}",
        letter.id,
        letter.reason,
        origin(letter),
        utc(letter.parked_at),
        letter_states.describe(letter)
    )
}

fn describe_missing(
    resolved: &ResolvedKey,
    status: &KeyStatus,
    letter_states: &LetterStates,
    explanations: &[String],
) -> String {
    let ResolvedKey { consumer, name, .. } = resolved;
    let why = match (status.open().next(), explanations) {
        (Some(job), _) if job.is_job() => {
            format!("its job has not finished; see `handstamp jobs show {}`", job.id)
        }
        (Some(letter), _) => format!("its message is a dead letter; see `handstamp dlq show {}`", letter.id),
        _ if let Some(ending) = absence::ending(status, letter_states) => ending,
        (None, []) => "it was never applied, or was deleted manually".to_owned(),
        (None, _) => format!(
            "that does not show whether it was or will be applied, because {}",
            explanations.join("; ")
        ),
    };
    format!("the inbox of `{}` does not contain key {name}: {why}", consumer.name)
}

fn document(
    resolved: &ResolvedKey,
    status: &KeyStatus,
    letter_states: &LetterStates,
    pruned_before: Option<ProcessedAt>,
) -> Value {
    let at = |at: ProcessedAt| utc(at.unix());
    json!({
        "consumer": resolved.consumer.name,
        "key": resolved.name,
        "stored": resolved.hex,
        "remembered": status.processed_at.is_some(),
        "since": status.processed_at.map(at),
        "forgotten_before": pruned_before.map(at),
        "dead_letters": status.letters.iter().map(|letter| dlq::document(letter, letter_states)).collect::<Vec<_>>(),
    })
}
