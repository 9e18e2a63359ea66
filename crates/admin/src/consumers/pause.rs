use clap::Args;
use serde_json::json;
use sqlx::Pool;

use crate::database;
use crate::error::CliError;
use crate::output::OutputFormat;
use handstamp_inbox::api::Store;
use handstamp_inbox::consumers::pauses;

/// Some senders of webhooks never resend, so refusing them would lose events.
pub(crate) const DIRECT_CALLS: &str =
    "New requests get 503, and webhooks are stored, but `apply` calls continue.";

/// Stop a consumer's handler on every worker and endpoint, until it is resumed. Messages wait in the broker
#[derive(Debug, Args)]
pub(crate) struct Pause {
    /// Consumer name
    name: String,
    /// Why it is paused, for the workers' logs and the console
    #[arg(long, default_value = pauses::BY_OPERATOR)]
    reason: String,
    #[command(flatten)]
    format: OutputFormat,
}

/// Resume a consumer that is paused, or that its park limit has slowed
#[derive(Debug, Args)]
pub(crate) struct Resume {
    /// Consumer name
    name: String,
    #[command(flatten)]
    format: OutputFormat,
}

impl database::Command for Pause {
    async fn run<DB: Store>(self, pool: &Pool<DB>) -> Result<(), CliError> {
        let Self { name, reason, format } = self;
        let changed = pauses::set(pool, &name, Some(&reason)).await?;
        let sentence = if changed {
            format!(
                "paused consumer `{name}`; within seconds, its workers start no more handlers. {DIRECT_CALLS}"
            )
        } else {
            format!("consumer `{name}` is already paused. {DIRECT_CALLS}")
        };
        format.print(sentence, &json!({ "consumer": name, "paused": true, "changed": changed, "continues": ["webhook", "apply"] }))
    }
}

impl database::Command for Resume {
    async fn run<DB: Store>(self, pool: &Pool<DB>) -> Result<(), CliError> {
        let Self { name, format } = self;
        let changed = pauses::set(pool, &name, None).await?;
        let sentence = if changed {
            format!("resumed consumer `{name}`")
        } else {
            format!("consumer `{name}` is not paused")
        };
        format.print(sentence, &json!({ "consumer": name, "paused": false, "changed": changed }))
    }
}
