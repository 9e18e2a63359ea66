use std::path::PathBuf;

use clap::Args;
use serde_json::json;
use sqlx::Pool;

use super::{LetterStates, event_key};
use crate::amounts::count;
use crate::database;
use crate::error::CliError;
use crate::keys::definition;
use crate::output::{self, OutputFormat};
use crate::printable::printable;
use handstamp_inbox::api::Store;
use handstamp_inbox::consumers;
use handstamp_inbox::dead_letters::corrections::{self, Correction};
use handstamp_inbox::dead_letters::{self, Selection};
use handstamp_inbox::keys::{key_names, layout};
use handstamp_inbox::waiting::{DIRECT_SOURCE, WaitingRow};

/// Replace a dead letter's payload, and replay it in its place
///
/// The message keeps its event key, its headers and its place in its key's order. A closed dead letter keeps the original
/// until that expires or is erased. A correction must not change the event key or a sequence's version.
#[derive(Debug, Args)]
pub(crate) struct Correct {
    /// Dead letter ID, from `dlq list`
    id: i64,
    /// File with the new payload, byte for byte
    #[arg(long, value_name = "FILE")]
    payload: PathBuf,
    /// Apply the change instead of previewing it
    #[arg(long)]
    yes: bool,
    #[command(flatten)]
    format: OutputFormat,
}

impl database::Command for Correct {
    async fn run<DB: Store>(self, pool: &Pool<DB>) -> Result<(), CliError> {
        let Self { id, payload: file, yes, format } = self;
        let payload = tokio::fs::read(&file).await;
        let payload =
            payload.map_err(|error| CliError::failed(format!("cannot read {}: {error}", file.display())))?;
        if payload.is_empty() {
            return Err(CliError::failed(format!(
                "nothing was corrected, because {} is empty",
                file.display()
            )));
        }
        let letter = dead_letters::show(pool, id).await?;
        corrections::correct(pool, id, &payload, false).await?;
        require_same_key(pool, &letter, &payload).await?;
        let blocks = LetterStates::load(pool, vec![id]).await?.blocking(&letter).blocks;
        let followers = followers(pool, &letter).await?;
        let correction = if yes { corrections::correct(pool, id, &payload, true).await? } else { None };
        let document = json!({
            "letter": id,
            "corrected": yes,
            "original": correction.as_ref().and_then(|correction| correction.original),
            "blocks": blocks,
        });
        let text = match correction {
            None => preview(
                &letter,
                &payload,
                (blocks > 0).then(|| format!("{} ({followers})", count(blocks, "message"))),
            ),
            Some(correction) => result(id, &correction),
        };
        format.print(text, &document)
    }
}

/// Refuses a payload with another event key, as far as the CLI can read keys.
async fn require_same_key<DB: Store>(
    pool: &Pool<DB>,
    letter: &WaitingRow,
    payload: &[u8],
) -> Result<(), CliError> {
    let consumer = consumers::get(pool, &letter.consumer).await?;
    let Some(source) = definition::parse(layout::split(&consumer.key_definition).0) else { return Ok(()) };
    let mut corrected = letter.clone();
    corrected.payload = Some(payload.to_vec().into());
    let [old, new] = [letter, &corrected].map(|row| source.read(&row.message()).ok().map(|key| key.stored()));
    // An earlier correction may have had the wrong key. A job's row has its id instead.
    let parked_with = letter.event_key.as_deref().filter(|_| !letter.began_as_job()).map(<[u8]>::to_vec);
    match old.map(|old| parked_with.unwrap_or(old)) {
        Some(old) if new.as_ref() != Some(&old) => Err(CliError::failed(format!(
            "nothing was corrected, because the new payload does not have the event key {} (key = {source})",
            event_key(&old)
        ))),
        _ => Ok(()),
    }
}

/// Lists the first open rows that follow a dead letter in its key.
async fn followers<DB: Store>(pool: &Pool<DB>, letter: &WaitingRow) -> Result<String, CliError> {
    let Some(key) = &letter.message_key else { return Ok("see `handstamp dlq list`".to_owned()) };
    let ids = dead_letters::search::matching(pool, &key_names::name(key), 200).await?;
    let selection = Selection { letters: [vec![letter.id], ids].concat(), ..Selection::default() };
    let mut rows = dead_letters::summaries(pool, &selection, u32::MAX).await?;
    rows.retain(|row| {
        row.id > letter.id && row.consumer == letter.consumer && row.order_key == letter.order_key
    });
    let names = rows
        .iter()
        .rev()
        .map(|row| format!("{} with key {}", row.id, row.event_key.as_deref().map_or_default(event_key)));
    Ok(output::ids(&names.collect::<Vec<_>>()))
}

fn preview(letter: &WaitingRow, payload: &[u8], blocked: Option<String>) -> String {
    let old = letter.payload.as_deref().map_or_else(|| "none (a tombstone)".to_owned(), printable);
    let mut lines = vec![
        format!("would replay dead letter {} of `{}` with another payload", letter.id, letter.consumer),
        format!("old: {old}"),
        format!("new: {}", printable(payload).trim_end()),
        "a later resend of the old payload is parked as a `collision`".to_owned(),
    ];
    lines.extend(blocked.map(|blocked| {
        format!("{blocked} would run after it; if one is a corrected resend with a new id, drop that first, or both apply")
    }));
    if letter.source.as_deref() == Some(DIRECT_SOURCE) && !letter.began_as_job() {
        lines.push("if it is a webhook, no signature covers the new payload".to_owned());
    }
    lines.push("no changes made; add --yes to confirm".to_owned());
    lines.join("\n")
}

fn result(id: i64, Correction { original, plan }: &Correction) -> String {
    let change = match original {
        Some(original) => {
            format!("corrected dead letter {id}, and kept the original as dead letter {original}")
        }
        None => format!("dead letter {id} already has this payload"),
    };
    match plan.waiting.first() {
        Some((_, earlier)) => format!("{change}; replay it after the older dead letter {earlier} of its key"),
        None => {
            format!("{change}; a running worker replays it, and `handstamp dlq show {id}` shows the result")
        }
    }
}
