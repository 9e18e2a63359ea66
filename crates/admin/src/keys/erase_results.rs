use std::time::Duration;

use clap::Args;
use serde_json::json;
use sqlx::Pool;

use super::{KeyEncoding, parse};
use crate::database;
use crate::error::CliError;
use crate::output::OutputFormat;
use crate::utc::utc;
use handstamp_core::duration;
use handstamp_inbox::api::Store;
use handstamp_inbox::api::request::CALLER;
use handstamp_inbox::consumers::{self, in_shell};
use handstamp_inbox::db::Consumer;
use handstamp_inbox::retention;
use handstamp_inbox::retention::result_erasure::{self, ResultSelection};
use handstamp_inbox::retention::results::CallerHash;

/// Delete saved results and replies, and keep their event keys
///
/// A resubmitted message is still a duplicate, but has no result. A retried request gets 410.
#[derive(Debug, Args)]
pub(crate) struct EraseResults {
    /// Consumer name. With --caller, the default is every consumer
    #[arg(required_unless_present = "caller")]
    consumer: Option<String>,
    /// The replies to this caller, spelled exactly as in its scope
    #[arg(long, value_name = "ID", conflicts_with_all = ["event_key", "older_than"])]
    caller: Option<String>,
    /// The replies that were saved without their caller, which --caller cannot find
    #[arg(long, conflicts_with_all = ["caller", "event_key", "older_than"])]
    without_caller: bool,
    /// The result of this event key, written as for `seen`
    #[arg(long, value_name = "KEY")]
    event_key: Option<String>,
    /// Type of --event-key, overriding the consumer's key definition
    #[arg(long = "as", value_enum, value_name = "KIND", requires = "event_key")]
    kind: Option<KeyEncoding>,
    /// The results saved at least this long ago, such as 30d
    #[arg(long, value_name = "DURATION", value_parser = duration::parse)]
    older_than: Option<Duration>,
    /// Apply the change instead of previewing it
    #[arg(long)]
    yes: bool,
    #[command(flatten)]
    format: OutputFormat,
}

impl EraseResults {
    async fn selection<DB: Store>(
        &self,
        pool: &Pool<DB>,
        consumer: &Consumer,
    ) -> Result<ResultSelection, CliError> {
        Ok(match (&self.caller, &self.event_key, self.older_than) {
            _ if self.without_caller && consumer.key_definition.contains(CALLER) => {
                ResultSelection::WithoutCaller
            }
            _ if self.without_caller => {
                return Err(CliError::usage("--without-caller needs a consumer that answers requests"));
            }
            (Some(caller), ..) => ResultSelection::Caller(CallerHash::new(caller)),
            (_, Some(key), None) => ResultSelection::Key(parse(consumer, key, self.kind)?),
            // PostgreSQL rounds a result's time, so one that was just stored may have the next second.
            (_, None, Some(age)) if age.is_zero() => {
                ResultSelection::Before(retention::now(pool).await?.before(-2))
            }
            // The cutoff is exclusive.
            (_, None, Some(age)) => {
                ResultSelection::Before(retention::now(pool).await?.before(age.as_secs().cast_signed() - 1))
            }
            _ => {
                return Err(CliError::usage(
                    "specify one of --caller, --without-caller, --event-key and --older-than",
                ));
            }
        })
    }
}

impl database::Command for EraseResults {
    async fn run<DB: Store>(self, pool: &Pool<DB>) -> Result<(), CliError> {
        let selected = match &self.consumer {
            Some(name) => vec![consumers::get(pool, name).await?],
            None => consumers::list(pool).await?,
        };
        let (mut results, mut unsearched) = (0, Vec::new());
        for consumer in &selected {
            let selection = self.selection(pool, consumer).await?;
            results += if self.yes {
                result_erasure::erase(pool, consumer, &selection).await?
            } else {
                result_erasure::count(pool, consumer.id, &selection).await?
            };
            if self.caller.is_some()
                && consumer.key_definition.contains(CALLER)
                && let Some(last) = result_erasure::last_without_caller(pool, consumer.id).await?
            {
                unsearched.push((&consumer.name, last));
            }
        }
        let (verb, note) =
            if self.yes { ("erased", "their keys stay") } else { ("would erase", "add --yes to confirm") };
        let whose =
            self.consumer.as_ref().map_or_else(|| "all consumers".to_owned(), |name| format!("`{name}`"));
        let mut lines = vec![format!("{verb} {results} saved result(s) of {whose}; {note}")];
        for (name, last) in &unsearched {
            lines.push(format!(
                "`{name}` also has replies from version 0.1.3, which name no caller; the last is from {}. Wait until they are \
                 pruned, or erase all of those with `handstamp erase-results {} --without-caller`",
                utc(last.unix()),
                in_shell(name)
            ));
        }
        let unsearched: Vec<_> = unsearched.into_iter().map(|(name, _)| name).collect();
        let document = json!({ "consumer": self.consumer, "erased": self.yes, "results": results, "without_callers": unsearched });
        self.format.print(lines.join("\n"), &document)
    }
}
