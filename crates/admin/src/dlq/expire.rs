use std::time::Duration;

use clap::Args;
use serde_json::json;
use sqlx::Pool;

use crate::database;
use crate::error::CliError;
use crate::output::OutputFormat;
use handstamp_core::duration;
use handstamp_inbox::api::Store;
use handstamp_inbox::consumers;
use handstamp_inbox::retention::expiry;

/// Show or set how long a consumer's closed dead letters keep their contents
///
/// Workers and `prune` erase them after that. Open dead letters never expire.
#[derive(Debug, Args)]
pub(crate) struct Expire {
    /// Consumer name
    consumer: String,
    /// Erase each this long after it was closed, such as 30d. Includes those that are already closed
    #[arg(long, value_name = "DURATION", value_parser = duration::parse)]
    after: Option<Duration>,
    /// Keep them indefinitely, which is the default. Needs no --yes
    #[arg(long, conflicts_with = "after")]
    never: bool,
    /// Apply the change instead of previewing it
    #[arg(long)]
    yes: bool,
    #[command(flatten)]
    format: OutputFormat,
}

impl database::Command for Expire {
    async fn run<DB: Store>(self, pool: &Pool<DB>) -> Result<(), CliError> {
        let Self { consumer, after, never, yes, format } = self;
        let id = consumers::get(pool, &consumer).await?.id;
        let current = expiry::periods(pool).await?.remove(&id);
        let period = if never { None } else { after.or(current) };
        let expired = match period {
            Some(period) => expiry::count(pool, id, period).await?,
            None => 0,
        };
        let changed = period != current && (yes || never);
        if changed {
            expiry::set(pool, &consumer, period).await?;
        }
        let rule = match period.map(duration::exact) {
            None => "keep their contents indefinitely".to_owned(),
            Some(time) if changed || period == current => {
                format!("are erased after {time}, with {expired} due now")
            }
            Some(time) => {
                format!("would be erased after {time}, with {expired} due now; add --yes to confirm")
            }
        };
        let document = json!({
            "consumer": consumer,
            "after_seconds": period.as_ref().map(Duration::as_secs),
            "expired": expired,
            "changed": changed,
        });
        format.print(format_args!("closed dead letters of `{consumer}` {rule}"), &document)
    }
}
