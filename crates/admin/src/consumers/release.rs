use clap::Args;
use serde_json::json;
use sqlx::Pool;

use crate::database;
use crate::error::CliError;
use crate::output::OutputFormat;
use handstamp_inbox::api::Store;
use handstamp_inbox::consumers;

/// Detach a consumer name from its handler, group and topics, so that another handler can use it
#[derive(Debug, Args)]
pub(crate) struct Release {
    /// Consumer name
    name: String,
    #[command(flatten)]
    format: OutputFormat,
}

impl database::Command for Release {
    async fn run<DB: Store>(self, pool: &Pool<DB>) -> Result<(), CliError> {
        let Self { name, format } = self;
        consumers::release(pool, &name).await?;
        let sentence = format!(
            "released consumer `{name}`; the next worker to register this name inherits its event keys and \
             offsets"
        );
        format.print(sentence, &json!({ "consumer": name }))
    }
}
