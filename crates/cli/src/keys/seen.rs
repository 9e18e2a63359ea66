use clap::Args;
use serde_json::{Value, json};
use sqlx::Pool;

use super::{Typed, Wanted};
use crate::dlq::{self, origin, state};
use crate::error::CliError;
use crate::utc::utc;
use crate::{database, output};
use handstamp_inbox::retention;
use handstamp_inbox::store::Store;
use handstamp_inbox::store::dead_letters::DeadLetter;
use handstamp_inbox::store::keys::{KeyStatus, look_up};
use handstamp_inbox::store::sweep::ProcessedAt;

/// Check whether a consumer has processed a key, and list the key's dead letters
///
/// Exits with 0 if the key is in the inbox and 1 if it is not. With --json, the result is printed in both
/// cases; nothing is printed if the query fails.
#[derive(Debug, Args)]
pub(crate) struct Seen {
    #[command(flatten)]
    typed: Typed,
    /// Print JSON
    #[arg(long)]
    json: bool,
}

impl database::Command for Seen {
    async fn run<DB: Store>(self, pool: &Pool<DB>) -> Result<(), CliError> {
        let wanted = self.typed.find(pool).await?;
        let known = look_up(pool, wanted.consumer.id, &wanted.stored).await?;
        let record = retention::record(pool, wanted.consumer.id).await?;
        let forgotten_before = record.and_then(|record| record.forgotten_before);
        let Wanted { consumer, name, .. } = &wanted;
        if self.json {
            output::json(&document(&wanted, &known, forgotten_before))?;
        } else {
            if let Some(at) = known.processed_at {
                output::text(format_args!(
                    "`{}` processed key {name} at {}; later messages with this key are skipped",
                    consumer.name,
                    utc(at.unix())
                ))?;
            }
            for letter in &known.letters {
                output::text(told(letter))?;
            }
        }
        match known.processed_at {
            Some(_) => Ok(()),
            None => Err(CliError::failed(unknown(&wanted, &known, forgotten_before))),
        }
    }
}

fn told(letter: &DeadLetter) -> String {
    format!(
        "dead letter {} ({}), from {}, parked {}, {}",
        letter.id,
        letter.reason,
        origin(letter),
        utc(letter.parked_at),
        state(letter)
    )
}

fn unknown(wanted: &Wanted, known: &KeyStatus, forgotten_before: Option<ProcessedAt>) -> String {
    let Wanted { consumer, name, .. } = wanted;
    let why = match (known.open().next(), forgotten_before) {
        (Some(letter), _) => format!("its message is a dead letter; see `handstamp dlq show {}`", letter.id),
        (None, Some(at)) => {
            format!("it was never applied, or was applied before {} and pruned", utc(at.unix()))
        }
        (None, None) => "it was never applied, or was deleted manually".to_owned(),
    };
    format!("the inbox of `{}` does not contain key {name}: {why}", consumer.name)
}

fn document(wanted: &Wanted, known: &KeyStatus, forgotten_before: Option<ProcessedAt>) -> Value {
    let at = |at: ProcessedAt| utc(at.unix());
    json!({
        "consumer": wanted.consumer.name,
        "key": wanted.name,
        "stored": wanted.hex,
        "remembered": known.processed_at.is_some(),
        "since": known.processed_at.map(at),
        "forgotten_before": forgotten_before.map(at),
        "dead_letters": known.letters.iter().map(dlq::document).collect::<Vec<_>>(),
    })
}
