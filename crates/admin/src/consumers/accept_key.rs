use clap::Args;
use serde_json::json;
use sqlx::Pool;

use crate::database;
use crate::error::CliError;
use crate::output::OutputFormat;
use handstamp_inbox::api::Store;
use handstamp_inbox::consumers;

/// Accept a consumer's new event key definition
///
/// A message that was applied under the old definition can be applied again if it is redelivered.
#[derive(Debug, Args)]
pub(crate) struct AcceptKey {
    /// Consumer name
    name: String,
    /// New key definition, as written in the attribute
    definition: String,
    #[command(flatten)]
    format: OutputFormat,
}

impl database::Command for AcceptKey {
    async fn run<DB: Store>(self, pool: &Pool<DB>) -> Result<(), CliError> {
        let Self { name, definition, format } = self;
        consumers::accept_key(pool, &name, &definition).await?;
        let sentence = format!(
            "changed the event key of consumer `{name}` to {definition}; workers that use the old key will stop"
        );
        format.print(sentence, &json!({ "consumer": name, "key_definition": definition }))
    }
}
