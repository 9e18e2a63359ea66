use clap::Args;
use serde_json::json;
use sqlx::Pool;

use crate::database;
use crate::error::CliError;
use crate::output::OutputFormat;
use handstamp_inbox::api::Store;
use handstamp_inbox::retention::days;

/// Move a consumer's event keys between the single inbox table and daily tables
///
/// Stop the consumer's workers first. If the move is interrupted, run it again to finish.
#[derive(Debug, Args)]
#[command(name = "move")]
pub(crate) struct Move {
    /// Consumer name
    name: String,
    #[command(flatten)]
    to: To,
    #[command(flatten)]
    format: OutputFormat,
}

#[derive(Debug, Args)]
#[group(required = true, multiple = false)]
struct To {
    /// Move to daily tables, for `inbox = by_day`; every key must be a version 7 UUID
    #[arg(long)]
    by_day: bool,
    /// Move to the single table
    #[arg(long)]
    one_table: bool,
}

impl database::Command for Move {
    async fn run<DB: Store>(self, pool: &Pool<DB>) -> Result<(), CliError> {
        let Self { name, to, format } = self;
        let keys = days::move_keys(pool, &name, to.by_day).await?;
        let with = if to.by_day { "with" } else { "without" };
        let sentence = format!("moved {keys} key(s) of `{name}`; start its workers {with} `inbox = by_day`");
        format.print(sentence, &json!({ "consumer": name, "keys": keys, "by_day": to.by_day }))
    }
}
