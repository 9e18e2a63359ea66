use clap::Args;
use serde_json::json;
use sqlx::Pool;

use super::import;
use crate::brokers::{Brokers, Kafka};
use crate::database;
use crate::error::CliError;
use crate::output::OutputFormat;
use handstamp_inbox::api::Store;
use handstamp_inbox::consumers::switches::{self, Switch};
use handstamp_inbox::consumers::{self, progress};
use handstamp_inbox::db::Consumer;
use handstamp_kafka::{Admin, MetadataClient};

/// Import a predecessor's ids and stop sharing its table, which rules out a rollback
///
/// It refuses while the predecessor runs, or is ahead of this consumer.
#[derive(Debug, Args)]
pub(crate) struct EndSwitch {
    /// Consumer name
    name: String,
    #[command(flatten)]
    ids: Ids,
    #[command(flatten)]
    brokers: Brokers,
    /// Apply the change instead of previewing it
    #[arg(long)]
    yes: bool,
    #[command(flatten)]
    format: OutputFormat,
}

#[derive(Debug, Args)]
#[group(required = true, multiple = false)]
struct Ids {
    /// A SELECT of each id in the predecessor's table, and the time it was processed
    #[arg(long, value_name = "SQL")]
    query: Option<String>,
    /// Import nothing, because the table is lost; an event that only the predecessor applied is applied again if it is
    /// resent or replayed
    #[arg(long)]
    without_ids: bool,
}

impl database::Command for EndSwitch {
    async fn run<DB: Store>(self, pool: &Pool<DB>) -> Result<(), CliError> {
        let Self { name, ids, brokers, yes, format } = self;
        let (kafka, consumer) = (brokers.required()?, consumers::get(pool, &name).await?);
        let document = |changed: bool| json!({ "consumer": name, "changed": changed });
        let switch = switches::find(pool, consumer.id).await?;
        let Some(group) = switch.as_ref().and_then(Switch::open_group) else {
            return format.print(format!("no changes made: `{name}` has no open switch"), &document(false));
        };
        require_handed_over(pool, &kafka, &consumer, group).await?;
        if !yes {
            let preview = format!(
                "group `{group}` has stopped, and `{name}` has caught up with it. Once the switch has ended, that \
                 consumer would apply events twice; no changes made, add --yes to confirm"
            );
            return format.print(preview, &document(false));
        }
        let imported = match &ids.query {
            Some(query) => import::run(pool, &consumer, query).await?.0 + ". ",
            None => String::new(),
        };
        // The predecessor may have been started during a long import.
        require_handed_over(pool, &kafka, &consumer, group).await?;
        switches::end(pool, &consumer, group).await?;
        let sentence = format!(
            "{imported}The switch of `{name}` has ended. Once it has for every handler, drop the table of group `{group}`, \
             so that its consumer cannot run again"
        );
        format.print(sentence, &document(true))
    }
}

/// Checks that the predecessor has stopped, and that the consumer will read no record that it processed.
async fn require_handed_over<DB: Store>(
    pool: &Pool<DB>,
    kafka: &Kafka,
    consumer: &Consumer,
    group: &str,
) -> Result<(), CliError> {
    let name = &consumer.name;
    let described = MetadataClient::new(kafka).and_then(|client| client.group(group));
    let described =
        described.map_err(|error| CliError::failed(format!("cannot describe group `{group}`: {error}")))?;
    if let Some((_, members @ 1..)) = described {
        return Err(CliError::failed(format!(
            "group `{group}` still has {members} member(s), which would apply the same events as `{name}`; stop them, \
             and run the command again once their sessions have expired"
        )));
    }
    let admin = Admin::new(kafka, group).map_err(CliError::failed)?;
    for topic in &consumer.topics {
        let Some(log) = admin.find_topic(topic).map_err(CliError::failed)? else { continue };
        let (theirs, rows) = (
            admin.committed(topic, &log).map_err(CliError::failed)?,
            progress::read(pool, consumer.id, topic).await?,
        );
        let is_reached = |(partition, offset): (&i32, &i64)| {
            rows.iter().any(|row| row.partition.partition == *partition && row.next >= *offset)
        };
        if rows.is_empty() || !theirs.iter().all(is_reached) {
            return Err(CliError::failed(format!(
                "`{name}` has not caught up with group `{group}` on topic `{topic}`; start its workers with their \
                 `Predecessor`, check `handstamp doctor` for halted partitions, and run the command again"
            )));
        }
    }
    Ok(())
}
