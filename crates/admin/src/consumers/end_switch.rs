use std::collections::BTreeMap;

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
use handstamp_kafka::{Admin, MetadataClient, PartitionLog};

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
        let offsets = require_handed_over(pool, &kafka, &consumer, group).await?;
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
        // The predecessor may have been started during a long import, or assign its partitions without joining the group.
        if require_handed_over(pool, &kafka, &consumer, group).await? != offsets {
            let text = format!(
                "group `{group}` is still committing offsets; stop its consumer, and run the command again"
            );
            return Err(CliError::failed(text));
        }
        switches::end(pool, &consumer, group).await?;
        let sentence = format!(
            "{imported}The switch of `{name}` has ended. Once it has for every handler, drop the table of group `{group}`, \
             so that its consumer cannot run again"
        );
        format.print(sentence, &document(true))
    }
}

/// Checks that the predecessor has stopped, and that the consumer will read no record that it processed. Returns the
/// predecessor's offsets, by topic and partition.
async fn require_handed_over<DB: Store>(
    pool: &Pool<DB>,
    kafka: &Kafka,
    consumer: &Consumer,
    group: &str,
) -> Result<BTreeMap<String, BTreeMap<i32, i64>>, CliError> {
    let name = &consumer.name;
    let may_read = MetadataClient::new(kafka).and_then(|client| client.may_read(group, &consumer.topics));
    if may_read.map_err(|error| CliError::failed(format!("cannot describe group `{group}`: {error}")))? {
        return Err(CliError::failed(format!(
            "group `{group}` still has members that may read the topics of `{name}`, and would apply the same events; stop \
             them, and run the command again once their sessions have expired"
        )));
    }
    let admin = Admin::new(kafka, group).map_err(CliError::failed)?;
    let mut offsets = BTreeMap::new();
    for topic in &consumer.topics {
        let Some(log) = admin.find_topic(topic).map_err(CliError::failed)? else { continue };
        let rows = progress::read(pool, consumer.id, topic).await?;
        if !rows.is_empty() && !rows.iter().any(|row| log.has_identity_of(&row.partition)) {
            continue;
        }
        let theirs = admin.committed(topic, &log).map_err(CliError::failed)?;
        // A partition with records and no row is halted, and would be read from its start.
        let is_reached =
            |log: &PartitionLog| match rows.iter().find(|row| row.partition.partition == log.partition) {
                Some(row) => theirs.get(&log.partition).is_none_or(|offset| row.next >= *offset),
                None => log.low == log.high,
            };
        if rows.is_empty() || !log.partitions.iter().all(is_reached) {
            return Err(CliError::failed(format!(
                "`{name}` has not caught up with group `{group}` on topic `{topic}`; start its workers with their \
                 `Predecessor`, check `handstamp doctor` for halted partitions, and run the command again. To switch \
                 with a stop instead, run `handstamp progress adopt {name} --topic {topic} --group {group} --yes` first"
            )));
        }
        offsets.insert(topic.clone(), theirs);
    }
    if offsets.is_empty() {
        let text =
            format!("these brokers have none of the topics that `{name}` has read; use those of its workers");
        return Err(CliError::failed(text));
    }
    Ok(offsets)
}
