//! The `reapply` command.

mod report;
mod selection;

use std::collections::{BTreeMap, HashMap};

use clap::builder::NonEmptyStringValueParser;
use clap::{ArgGroup, Args};
use sqlx::Pool;

use self::report::Report;
use self::selection::RecordSelection;
use crate::brokers::Brokers;
use crate::error::CliError;
use crate::keys::definition;
use crate::output::OutputFormat;
use crate::progress::consumer_and_admin;
use crate::{database, keys};
use handstamp_core::key::KeySource;
use handstamp_core::utc;
use handstamp_inbox::api::Store;
use handstamp_inbox::consumers::switches;
use handstamp_inbox::db::Consumer;
use handstamp_inbox::keys::layout;
use handstamp_inbox::retention::reapply::{self, ReapplyRequest, SelectedRecord};
use handstamp_inbox::status::heartbeats::{self, ReapplyTerms};
use handstamp_kafka::Records;

/// The most records in one transaction.
const BATCH_SIZE: usize = 200;

const OUTPUTS: &str = "the handler can submit jobs and publish events, whose ids depend on their order. One that the fix has \
    moved gets a new id and runs again, as does one that its consumer no longer retains. If the earlier ones have kept their \
    places, add --same-outputs";

/// Run a consumer's handler again for events that it has applied, reading them from their Kafka topic
///
/// Deploy the fixed handler first. Each event runs once more, after any later events that have applied meanwhile, and nothing
/// undoes the writes of its first run. Repeating the command runs nothing again. It skips parked, rejected and dropped events.
#[derive(Debug, Args)]
#[command(group(ArgGroup::new("events").args(["event_key", "until"]).required(true).multiple(true)))]
pub(crate) struct Reapply {
    /// Consumer name
    consumer: String,
    /// Topic name
    #[arg(long)]
    topic: String,
    /// Only the event with this event key, as `seen` takes it; can be repeated
    #[arg(long, value_name = "KEY")]
    event_key: Vec<String>,
    /// Only records with this message key
    #[arg(long, value_name = "KEY")]
    message_key: Option<String>,
    /// Only records from this time on, such as 2027-01-08T02:00:00Z. Without it, the command reads the whole topic
    #[arg(long, value_name = "TIME", value_parser = utc::parse)]
    since: Option<i64>,
    /// Only records before this time
    #[arg(long, value_name = "TIME", value_parser = utc::parse, requires = "since")]
    until: Option<i64>,
    /// Reason to record in the audit table
    #[arg(long, value_parser = NonEmptyStringValueParser::new())]
    reason: String,
    /// Also run the events that were last applied again for another --reason
    #[arg(long)]
    again: bool,
    /// Confirm that the handler submits and publishes what it did before in the same order, with any additions after that
    #[arg(long)]
    same_outputs: bool,
    #[command(flatten)]
    brokers: Brokers,
    /// Apply the change instead of previewing it
    #[arg(long)]
    yes: bool,
    #[command(flatten)]
    format: OutputFormat,
}

impl database::Command for Reapply {
    async fn run<DB: Store>(self, pool: &Pool<DB>) -> Result<(), CliError> {
        let Self {
            consumer,
            topic,
            event_key,
            message_key,
            since,
            until,
            reason,
            again,
            same_outputs,
            brokers,
            yes,
            format,
        } = self;
        let times = since.unwrap_or(0).saturating_mul(1000)
            ..until.map_or(i64::MAX, |until| until.saturating_mul(1000));
        if times.is_empty() {
            return Err(CliError::usage("--until must be later than --since"));
        }
        let kafka = brokers.required()?;
        let (consumer, admin) = consumer_and_admin(pool, &consumer, &topic, &kafka).await?;
        let (source, terms) = handler(pool, &consumer).await?;
        if terms.has_outputs && yes && !same_outputs {
            return Err(CliError::failed(format!("nothing was changed: {OUTPUTS}")));
        }
        let named = event_key.into_iter().map(|name| Ok((keys::parse(&consumer, &name, None)?, name)));
        let named: BTreeMap<_, _> = named.collect::<Result<_, CliError>>()?;
        let log = admin.topic(&topic).map_err(CliError::failed)?;
        let group = consumer.group.as_deref().unwrap_or_default();
        let open = || Records::open(&kafka, group, &topic, &log, times.start).map_err(CliError::failed);
        let selection =
            RecordSelection { source, log: &log, times: times.clone(), message_key, named: &named };
        let rivals = if terms.has_filter { selection.rivals(open()?)? } else { HashMap::new() };
        let mut records = open()?;
        let mut report = Report::new(named.clone(), std::mem::take(&mut records.truncated));
        let request =
            ReapplyRequest { consumer: &consumer, reason: &reason, is_again: again, is_confirmed: yes };
        let (mut records, mut batch) = (selection.of(records).peekable(), Vec::new());
        while let Some(record) = records.next() {
            match record? {
                Some(record) => batch.push(SelectedRecord {
                    rivals: rivals.get(&record.key).copied().unwrap_or_default(),
                    ..record
                }),
                None => report.unreadable += 1,
            }
            if batch.len() == BATCH_SIZE || (records.peek().is_none() && !batch.is_empty()) {
                let outcomes = reapply::queue(pool, request, &batch).await?;
                report.extend(batch.drain(..).map(|record| record.key).zip(outcomes));
            }
        }
        let warning = if terms.has_outputs && !same_outputs { format!("{OUTPUTS}\n") } else { String::new() };
        format.print(warning + &report.text(&consumer.name, yes), &report.document(&consumer.name, yes))
    }
}

/// Returns what reads the consumer's event keys, unless its events must not be applied again.
async fn handler<DB: Store>(
    pool: &Pool<DB>,
    consumer: &Consumer,
) -> Result<(KeySource, ReapplyTerms), CliError> {
    let refusal =
        |obstacle| CliError::failed(format!("`{}` cannot apply events again: {obstacle}", consumer.name));
    let mut workers = heartbeats::latest(pool).await?;
    workers.retain(|heartbeat| {
        heartbeat.consumer == consumer.id && heartbeat.is_live() && !heartbeat.status.direct
    });
    if workers.is_empty() {
        return Err(refusal("no worker is running it; deploy the fixed handler first"));
    }
    let terms: Option<Vec<_>> = workers.iter().map(|heartbeat| heartbeat.status.reapply).collect();
    let terms = terms.ok_or_else(|| {
        refusal(
            "a worker's handler has `effect`, `newer`, `sequence` or `mode = upsert`, or is of release 0.2",
        )
    })?;
    if switches::find(pool, consumer.id).await?.is_some_and(|switch| switch.open_group().is_some()) {
        return Err(refusal("its switch from another consumer is still open"));
    }
    let source = definition::parse(layout::split(&consumer.key_definition).0).ok_or_else(|| {
        refusal("only its program can read its event keys; run `handstamp forget` for each, and republish the events")
    })?;
    let any = |has: fn(&ReapplyTerms) -> bool| terms.iter().any(has);
    Ok((source, ReapplyTerms { has_filter: any(|it| it.has_filter), has_outputs: any(|it| it.has_outputs) }))
}
