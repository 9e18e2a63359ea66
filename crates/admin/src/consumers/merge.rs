use clap::Args;
use serde_json::json;
use sqlx::Pool;

use crate::database;
use crate::error::CliError;
use crate::output::OutputFormat;
use handstamp_inbox::api::Store;
use handstamp_inbox::consumers;
use handstamp_inbox::consumers::merge::{Merged, merge};
use handstamp_inbox::status::heartbeats;

/// Repair a job handler that was deployed under a new name without `consumers rename`
///
/// Moves the old consumer's jobs, dead letters, timers, event keys and results to the new one, and releases it. Repeat the
/// command if a program has submitted under the old name since.
#[derive(Debug, Args)]
pub(crate) struct Merge {
    /// The name that no worker has any longer
    old: String,
    /// The name that the handler has now
    new: String,
    /// Apply the change instead of previewing it
    #[arg(long)]
    yes: bool,
    #[command(flatten)]
    format: OutputFormat,
}

impl database::Command for Merge {
    async fn run<DB: Store>(self, pool: &Pool<DB>) -> Result<(), CliError> {
        let Self { old, new, yes, format } = self;
        let (from, to) = (consumers::get(pool, &old).await?, consumers::get(pool, &new).await?);
        if heartbeats::latest(pool).await?.iter().any(|beat| beat.consumer == from.id && beat.is_live()) {
            return Err(CliError::failed(format!(
                "`{old}` cannot be merged: a worker is running it; stop that first, or wait 30 seconds if it was killed"
            )));
        }
        let Merged { rows, timers, keys, left } = merge(pool, [&from, &to], yes).await?;
        let verb = if yes { "moved" } else { "would move" };
        let mut lines = vec![format!(
            "{verb} {rows} job(s), {timers} timer(s) and {keys} event key(s) from `{old}` to `{new}`"
        )];
        lines.extend((left > 0).then(|| {
            format!("{left} job(s) or timer(s) stay with `{old}`, because `{new}` has their ids or names; check and cancel them")
        }));
        lines.extend((!yes).then(|| {
            format!(
                "a job or timer that was cancelled under `{new}` still waits under `{old}`, and would run: check \
                 `handstamp timers list --consumer {old}` and `handstamp jobs list {old}`\nno changes made; add --yes to confirm"
            )
        }));
        let document = json!({ "consumer": new, "was": old, "rows": rows, "timers": timers, "keys": keys, "left": left, "changed": yes });
        format.print(lines.join("\n"), &document)
    }
}
