use clap::Args;
use clap::builder::NonEmptyStringValueParser;
use serde_json::json;
use sqlx::Pool;

use super::{KeyEncoding, stored};
use crate::database;
use crate::error::CliError;
use crate::output::OutputFormat;
use crate::printable::printable;
use handstamp_inbox::api::Store;
use handstamp_inbox::consumers;
use handstamp_inbox::dead_letters::sequences::SetVersion;

/// Set the last applied version of an entity in a `sequence`
///
/// Use it to skip a version that was never published, or to adopt `sequence` for entities that already exist.
#[derive(Debug, Args)]
pub(crate) struct SetVersionArgs {
    /// Consumer name
    consumer: String,
    /// The entity: the value that the handler's `per` reads
    entity: String,
    /// The handler's `per`, such as 'json("/account")'
    #[arg(long, value_name = "DEFINITION", required_unless_present = "kind", conflicts_with = "kind")]
    per: Option<String>,
    /// The type of the entity's key, instead of --per
    #[arg(long = "as", value_enum, value_name = "KIND")]
    kind: Option<KeyEncoding>,
    /// The sequence resumes after this version
    #[arg(long, value_name = "VERSION", allow_negative_numbers = true, value_parser = clap::value_parser!(i64).range(-1..1 << 62))]
    to: i64,
    /// The reason, for the audit table
    #[arg(long, value_parser = NonEmptyStringValueParser::new())]
    reason: String,
    /// Apply the change instead of previewing it
    #[arg(long)]
    yes: bool,
    #[command(flatten)]
    format: OutputFormat,
}

impl database::Command for SetVersionArgs {
    async fn run<DB: Store>(self, pool: &Pool<DB>) -> Result<(), CliError> {
        let Self { consumer, entity, per, kind, to, reason, yes, format } = self;
        let consumer = consumers::get(pool, &consumer).await?.name;
        let name = printable(entity.as_bytes());
        let key = stored(per.as_deref().unwrap_or_default(), &entity, kind).map_err(|error| {
            CliError::usage(format!("cannot read entity `{name}`: {error}; check --per or --as"))
        })?;
        let request =
            SetVersion { consumer: &consumer, entity: &key, version: to, reason: &reason, dry_run: !yes };
        let before = request.run(pool).await?;
        let from = before.map_or_else(|| "no version".to_owned(), |version| format!("version {version}"));
        let change = format!("entity {name} of `{consumer}` from {from} to version {to}");
        let sentence = if yes {
            let condition =
                if before.is_none() { "; it has no effect unless the handler has `sequence`" } else { "" };
            format!("done: set {change}{condition}")
        } else {
            format!("would set {change}; add --yes to confirm")
        };
        format.print(
            sentence,
            &json!({ "consumer": consumer, "entity": entity, "from": before, "to": to, "changed": yes }),
        )
    }
}
