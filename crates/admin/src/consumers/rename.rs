use clap::Args;
use serde_json::json;
use sqlx::Pool;

use crate::database;
use crate::error::CliError;
use crate::output::OutputFormat;
use handstamp_inbox::api::Store;
use handstamp_inbox::consumers;

/// Rename a consumer, keeping its event keys and offsets
#[derive(Debug, Args)]
pub(crate) struct Rename {
    /// Current name
    old: String,
    /// New name
    new: String,
    #[command(flatten)]
    format: OutputFormat,
}

impl database::Command for Rename {
    async fn run<DB: Store>(self, pool: &Pool<DB>) -> Result<(), CliError> {
        let Self { old, new, format } = self;
        consumers::rename(pool, &old, &new).await?;
        let sentence =
            format!("renamed consumer `{old}` to `{new}`; workers that use the old name will stop");
        format.print(sentence, &json!({ "consumer": new, "was": old }))
    }
}
