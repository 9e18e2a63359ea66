use std::collections::BTreeMap;

use clap::Args;
use serde_json::json;
use sqlx::Pool;

use super::import;
use crate::brokers::{Brokers, Kafka};
use crate::database;
use crate::error::CliError;
use crate::output::OutputFormat;
use handstamp_flow::NextOffset;
use handstamp_flow::switch::{Word, is_handed_over};
use handstamp_inbox::api::Store;
use handstamp_inbox::consumers::old_table::{self, OldTable};
use handstamp_inbox::consumers::switches::{self, Switch};
use handstamp_inbox::consumers::{self, progress};
use handstamp_inbox::db::Consumer;
use handstamp_kafka::{Admin, MetadataClient, PartitionLog};

const UNCOMPARED: &str = "warning: the old table cannot be read, so an event whose id was not imported applies again if it is resent\n";

/// Import a predecessor's ids, so that its table and the `Predecessor` can go
///
/// It imports exactly the ids that the handler's claim finds, so its role must be able to run that. It refuses while the predecessor runs, or is ahead of this consumer.
#[derive(Debug, Args)]
pub(crate) struct EndSwitch {
    /// Consumer name
    name: String,
    /// Import nothing, because the table is lost or `consumers import` has run. It refuses while the table has ids that were not
    /// imported; if the table is lost, their events are applied again when they are resent or replayed
    #[arg(long)]
    without_ids: bool,
    #[command(flatten)]
    brokers: Brokers,
    /// Apply the change instead of previewing it
    #[arg(long)]
    yes: bool,
    #[command(flatten)]
    format: OutputFormat,
}

impl database::Command for EndSwitch {
    async fn run<DB: Store>(self, pool: &Pool<DB>) -> Result<(), CliError> {
        let Self { name, without_ids, brokers, yes, format } = self;
        let (kafka, consumer) = (brokers.required()?, consumers::get(pool, &name).await?);
        let document = |changed: bool| json!({ "consumer": name, "changed": changed });
        let unchanged =
            || format.print(format!("no changes made: `{name}` has no open switch"), &document(false));
        let Some(Switch { group: Some(group), claim, is_open, .. }) =
            &switches::find(pool, consumer.id).await?
        else {
            return unchanged();
        };
        let query = match claim.as_ref().filter(|_| !without_ids) {
            Some(claim) => OldTable::new(claim).all_ids(pool).await.map(Some),
            None => Ok(None),
        };
        // An ended switch imports again for as long as it has its table.
        if !is_open && !matches!(query, Ok(Some(_))) {
            return unchanged();
        }
        let offsets = require_handed_over(pool, &kafka, &consumer, group).await?;
        let query = query?;
        let is_complete = match claim {
            Some(claim) => !without_ids || require_imported(pool, &consumer, claim).await?,
            None if without_ids => false,
            None => {
                return Err(CliError::failed(format!(
                    "no worker has proved a claim of `{name}`, so its ids are unknown. Deploy a claim that finds them, or \
                     import them with `handstamp consumers import` and add --without-ids"
                )));
            }
        };
        let caveat = if is_complete { "" } else { UNCOMPARED };
        if old_table::has_respelled_ids(pool, consumer.id).await? {
            return Err(CliError::failed(format!(
                "`{name}` has parked events whose ids the table spells differently; change its key as their errors say, and \
                 replay them first"
            )));
        }
        if !yes {
            let preview = format!(
                "{caveat}group `{group}` has stopped, and `{name}` has caught up with it. Once the switch has ended and \
                 the `Predecessor` is removed, that consumer would apply events twice; no changes made, add --yes to confirm"
            );
            return format.print(preview, &document(false));
        }
        let imported = match &query {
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
            "{caveat}{imported}The switch of `{name}` has ended. Before you remove the `Predecessor`, drop or fence the table of \
             group `{group}`, so that its consumer cannot run again"
        );
        format.print(sentence, &document(true))
    }
}

/// Checks that the inbox has every id that the claim finds. Returns `false` if the table cannot tell.
async fn require_imported<DB: Store>(
    pool: &Pool<DB>,
    consumer: &Consumer,
    claim: &str,
) -> Result<bool, CliError> {
    let Some(query) = OldTable::new(claim).stored_ids(pool).await? else { return Ok(false) };
    match consumers::import::count_missing(pool, consumer, &query).await? {
        0 => Ok(true),
        missing => Err(CliError::failed(format!(
            "`{}` lacks {missing} event key(s) for ids that the old table still has, so a resend would apply again. Import \
             all of this consumer's ids with `handstamp consumers import`, and run the command again. If its \
             `retention` prunes them, select CURRENT_TIMESTAMP as their time",
            consumer.name
        ))),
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
    let may_read = MetadataClient::new(kafka).and_then(|client| {
        client.may_read(group, &consumer.topics).map_err(|error| {
            if error.is_refused() {
                format!("{error}; this needs DESCRIBE on the group, and on each topic that it reads")
            } else {
                client.explain(group, &error)
            }
        })
    });
    if may_read.map_err(|error| CliError::failed(format!("cannot describe group `{group}`: {error}")))? {
        return Err(CliError::failed(format!(
            "group `{group}` still has members that may read the topics of `{name}`, and would apply the same events; stop \
             them, and run the command again once their sessions have expired"
        )));
    }
    let admin = Admin::uncommitted(kafka, group).map_err(CliError::failed)?;
    let mut offsets = BTreeMap::new();
    for topic in &consumer.topics {
        let Some(log) = admin.find_topic(topic).map_err(CliError::failed)? else { continue };
        let rows = progress::read(pool, consumer.id, topic).await?;
        if !rows.is_empty() && !rows.iter().any(|row| log.has_identity_of(&row.partition)) {
            continue;
        }
        let theirs = admin.committed(topic, &log).map_err(CliError::failed)?;
        let is_reached = |log: &PartitionLog| {
            let row = rows.iter().find(|row| row.partition.partition == log.partition);
            let theirs = theirs.get(&log.partition).copied().map(NextOffset);
            is_handed_over(row.map(|row| NextOffset(row.next)), theirs, log.low == log.high)
        };
        if rows.is_empty() || !log.partitions.iter().all(is_reached) {
            return Err(CliError::failed(format!(
                "`{name}` has not caught up with group `{group}` on topic `{topic}`; start its workers with their \
                 `Predecessor`, check `handstamp doctor` for halted partitions, and run the command again. To switch \
                 with a stop instead, run `handstamp progress adopt {name} --topic {topic} --group {}` first",
                Word(group)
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
