use clap::Args;
use serde_json::json;
use sqlx::Pool;

use crate::database;
use crate::error::CliError;
use crate::output::Told;
use handstamp_inbox::store::{Store, pauses};

/// Stop a consumer's handler on every worker, until it is resumed. Messages wait in the broker
#[derive(Debug, Args)]
pub(crate) struct Pause {
    /// Consumer name
    name: String,
    /// Why it is paused, for the workers' logs and the console
    #[arg(long, default_value = pauses::BY_OPERATOR)]
    reason: String,
    #[command(flatten)]
    told: Told,
}

/// Resume a consumer that an operator or its park limit has paused
#[derive(Debug, Args)]
pub(crate) struct Resume {
    /// Consumer name
    name: String,
    #[command(flatten)]
    told: Told,
}

impl database::Command for Pause {
    async fn run<DB: Store>(self, pool: &Pool<DB>) -> Result<(), CliError> {
        let Self { name, reason, told } = self;
        let changed = pauses::set(pool, &name, Some(&reason)).await?;
        let sentence = if changed {
            format!("paused consumer `{name}`; within seconds, its workers start no more handlers")
        } else {
            format!("consumer `{name}` is already paused")
        };
        told.say(sentence, &json!({ "consumer": name, "paused": true, "changed": changed }))
    }
}

impl database::Command for Resume {
    async fn run<DB: Store>(self, pool: &Pool<DB>) -> Result<(), CliError> {
        let Self { name, told } = self;
        let changed = pauses::set(pool, &name, None).await?;
        let sentence = if changed {
            format!("resumed consumer `{name}`")
        } else {
            format!("consumer `{name}` is not paused")
        };
        told.say(sentence, &json!({ "consumer": name, "paused": false, "changed": changed }))
    }
}
