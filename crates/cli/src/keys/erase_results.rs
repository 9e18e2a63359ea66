use std::time::Duration;

use clap::Args;
use serde_json::json;
use sqlx::Pool;

use super::{KeyEncoding, parse};
use crate::database;
use crate::error::CliError;
use crate::output::OutputFormat;
use handstamp_core::duration;
use handstamp_inbox::retention;
use handstamp_inbox::store::retention::result_erasure::{self, ResultSelection};
use handstamp_inbox::store::{Store, consumers};

/// Delete results that a handler stored, and keep their keys
///
/// A resubmitted message is still a duplicate, but has no result.
#[derive(Debug, Args)]
pub(crate) struct EraseResults {
    /// Consumer name
    consumer: String,
    /// The result of this idempotency key, written as for `seen`
    #[arg(long, value_name = "KEY")]
    event_key: Option<String>,
    /// Type of --event-key, overriding the consumer's key definition
    #[arg(long = "as", value_enum, value_name = "KIND", requires = "event_key")]
    kind: Option<KeyEncoding>,
    /// The results stored at least this long ago, such as 30d
    #[arg(long, value_name = "DURATION", value_parser = duration::parse)]
    older_than: Option<Duration>,
    /// Apply the change instead of previewing it
    #[arg(long)]
    yes: bool,
    #[command(flatten)]
    format: OutputFormat,
}

impl database::Command for EraseResults {
    async fn run<DB: Store>(self, pool: &Pool<DB>) -> Result<(), CliError> {
        let Self { consumer: name, event_key, kind, older_than, yes, format } = self;
        let consumer = consumers::get(pool, &name).await?;
        let selection = match (event_key, older_than) {
            (Some(key), None) => ResultSelection::Key(parse(&consumer, &key, kind)?),
            // PostgreSQL rounds a result's time, so one that was just stored may have the next second.
            (None, Some(age)) if age.is_zero() => {
                ResultSelection::Before(retention::now(pool).await?.before(-2))
            }
            // The cutoff is exclusive.
            (None, Some(age)) => {
                ResultSelection::Before(retention::now(pool).await?.before(age.as_secs().cast_signed() - 1))
            }
            _ => return Err(CliError::usage("specify either --event-key or --older-than")),
        };
        let (results, verb, note) = if yes {
            (result_erasure::erase(pool, &consumer, &selection).await?, "erased", "their keys stay")
        } else {
            (
                result_erasure::count(pool, consumer.id, &selection).await?,
                "would erase",
                "add --yes to confirm",
            )
        };
        format.print(
            format_args!("{verb} {results} stored result(s) of `{name}`; {note}"),
            &json!({ "consumer": name, "erased": yes, "results": results }),
        )
    }
}
