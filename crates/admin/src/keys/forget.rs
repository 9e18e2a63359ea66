use clap::Args;
use clap::builder::NonEmptyStringValueParser;
use serde_json::json;
use sqlx::Pool;

use super::{KeyArgs, ResolvedKey};
use crate::error::CliError;
use crate::output::OutputFormat;
use crate::utc::utc;
use crate::{database, output};
use handstamp_inbox::api::Store;
use handstamp_inbox::consumers::switches;
use handstamp_inbox::retention::lookup::{forget, look_up};

const NOTHING_RUNS: &str = "A record that was already consumed is still skipped, even after a reset; \
                            `handstamp reapply` runs one again, and needs its key in the inbox";

/// Delete an event key from the inbox, so that a republished event applies again
///
/// This runs nothing, and does not undo the handler's writes. A Kafka record that was already consumed stays skipped, even after
/// `progress reset`; to run that again, use `reapply`.
#[derive(Debug, Args)]
pub(crate) struct Forget {
    #[command(flatten)]
    args: KeyArgs,
    /// Reason to record in the audit table
    #[arg(long, value_parser = NonEmptyStringValueParser::new())]
    reason: String,
    /// Apply the change instead of previewing it
    #[arg(long)]
    yes: bool,
    #[command(flatten)]
    format: OutputFormat,
}

impl database::Command for Forget {
    async fn run<DB: Store>(self, pool: &Pool<DB>) -> Result<(), CliError> {
        let Self { args, reason, yes, format } = self;
        let resolved = args.resolve(pool, true).await?;
        let ResolvedKey { consumer, name, stored, .. } = &resolved;
        let consumer_name = &consumer.name;
        let document =
            |since| json!({ "consumer": consumer_name, "key": name, "since": since, "forgotten": yes });
        let group = switches::find(pool, consumer.id).await?.and_then(|switch| switch.group);
        let note = group.map_or_else(String::new, |group| {
            format!(". A worker with the `Predecessor` still skips the event until you delete its id from the table of group `{group}`")
        });
        if yes {
            let at = forget(pool, consumer_name, resolved.key(), &reason).await?;
            let at = utc(at.unix());
            let sentence =
                format!("deleted key {name} of `{consumer_name}`, processed at {at}{note}. {NOTHING_RUNS}");
            return format.print(sentence, &document(at));
        }
        let at = look_up(pool, consumer.id, stored).await?.check_deletable(consumer_name, name)?;
        let at = utc(at.unix());
        if format.json {
            return output::json(&document(at));
        }
        output::text(format_args!(
            "would delete key {name} of `{consumer_name}`, processed at {at}. The handler's writes remain. \
             A new record with this event key would be applied a second time{note}. {NOTHING_RUNS}"
        ))?;
        output::text("no changes made; add --yes to confirm")
    }
}
