use clap::Args;
use serde_json::json;
use sqlx::Pool;

use crate::brokers::{Brokers, Kafka};
use crate::database;
use crate::error::CliError;
use crate::output::OutputFormat;
use handstamp_inbox::api::Store;
use handstamp_inbox::consumers;
use handstamp_inbox::consumers::progress::TrackedPartition;
use handstamp_inbox::consumers::start_over::{is_established, rewind, start_over};
use handstamp_inbox::db::Consumer;
use handstamp_inbox::status::heartbeats;

/// Make one or all consumers of a development database apply every message again
///
/// Deletes its event keys, results, dead letters, jobs and one-off timers, and moves it to the start of its Kafka topics. The
/// handler's own tables stay as they are, so empty them too. Run it as the owner of the inbox tables.
///
/// It refuses while a worker is running. The exception is --all on a recreated database, whose Kafka consumers have halted
/// before applying anything: it then only moves them, and deletes nothing.
#[derive(Debug, Args)]
pub(crate) struct StartOver {
    /// Consumer name
    #[arg(required_unless_present = "all", conflicts_with = "all")]
    name: Option<String>,
    /// Every consumer of a database that is at most a day old
    #[arg(long)]
    all: bool,
    /// The database's name, or its file's. With --all, --yes needs it, so that a wrong `DATABASE_URL` changes nothing
    #[arg(long, value_name = "NAME", requires = "all")]
    database_name: Option<String>,
    #[command(flatten)]
    brokers: Brokers,
    /// Apply the change instead of previewing it
    #[arg(long)]
    yes: bool,
    #[command(flatten)]
    format: OutputFormat,
}

impl database::Command for StartOver {
    async fn run<DB: Store>(self, pool: &Pool<DB>) -> Result<(), CliError> {
        let Self { name, all, database_name, brokers, yes, format } = self;
        let (actual, place) = (database::name(pool), database::describe(pool));
        if all && (yes || database_name.is_some()) && database_name.as_ref() != Some(&actual) {
            return Err(CliError::failed(format!(
                "nothing was changed: this is {place}; if that is a development database, give its name with --database-name"
            )));
        }
        if all && is_established(pool).await? {
            return Err(CliError::failed(format!(
                "nothing was changed: {place} has been in use for over a day, so it may be production; recreate it, or name \
                 each consumer in place of --all"
            )));
        }
        let consumers = match &name {
            Some(name) => vec![consumers::get(pool, name).await?],
            None => consumers::list(pool).await?,
        };
        let kafka = if consumers.iter().all(|consumer| consumer.topics.is_empty()) {
            None
        } else {
            brokers.kafka()?
        };
        let mut plans = Vec::new();
        for consumer in &consumers {
            let starts = starts(consumer, kafka.as_ref())?;
            let deleted = start_over(pool, consumer, &starts, false).await?;
            plans.push((consumer, starts, deleted));
        }
        let workers = heartbeats::latest(pool).await?;
        let running = consumers
            .iter()
            .find(|consumer| workers.iter().any(|beat| beat.consumer == consumer.id && beat.is_live()));
        if let Some(Consumer { name, .. }) = running {
            plans.retain(|(_, starts, _)| !starts.is_empty());
            let halted = heartbeats::halted_partitions(pool).await?;
            let is_recreated =
                !halted.is_empty() && plans.iter().all(|(.., deleted)| deleted.keys + deleted.rows == 0);
            if !(all && is_recreated) {
                return Err(CliError::failed(format!(
                    "`{name}` cannot start over: a worker is running it; stop that first, or wait 30 seconds if it was killed"
                )));
            }
        }
        let (mut keys, mut rows, mut partitions) = (0, 0, 0);
        for (consumer, starts, deleted) in &plans {
            match (yes, running) {
                (true, Some(_)) => rewind(pool, consumer, starts).await?,
                (true, None) => _ = start_over(pool, consumer, starts, true).await?,
                (false, _) => {}
            }
            (keys, rows, partitions) = (keys + deleted.keys, rows + deleted.rows, partitions + starts.len());
        }
        let owner =
            name.as_ref().map_or_else(|| format!("every consumer in {place}"), |name| format!("`{name}`"));
        let what = format!("{keys} event key(s) and {rows} dead letter(s) or job(s) of {owner}");
        let sentence = if yes {
            format!("deleted {what}, and moved it to the start of {partitions} partition(s)")
        } else {
            let flags = if all { "--database-name, with the database's name, and --yes" } else { "--yes" };
            let losses = if running.is_some() {
                ""
            } else {
                ", and its other messages, timers and calls in doubt lost"
            };
            format!(
                "would delete {what}, and move it to the start of {partitions} partition(s). Its records would be \
                 applied again{losses}, so never do this in production\nno changes made; add {flags} to confirm"
            )
        };
        let document =
            json!({ "consumer": name, "keys": keys, "rows": rows, "partitions": partitions, "changed": yes });
        format.print(sentence, &document)
    }
}

/// Returns the first offset of each partition that a consumer reads.
#[cfg(feature = "kafka")]
fn starts(consumer: &Consumer, kafka: Option<&Kafka>) -> Result<Vec<(TrackedPartition, i64)>, CliError> {
    let Some(group) = consumer.group.as_ref().filter(|_| !consumer.topics.is_empty()) else {
        return Ok(Vec::new());
    };
    let admin = handstamp_kafka::Admin::new(kafka.ok_or_else(crate::brokers::missing)?, group)
        .map_err(CliError::failed)?;
    let mut starts = Vec::new();
    for topic in &consumer.topics {
        let log = admin.topic(topic).map_err(CliError::failed)?;
        starts.extend(log.partitions.iter().map(|partition| {
            let tracked = TrackedPartition {
                topic: topic.as_str().into(),
                partition: partition.partition,
                cluster: log.cluster.as_str().into(),
                topic_id: log.id,
                incarnation: 1,
            };
            (tracked, partition.low)
        }));
    }
    Ok(starts)
}

#[cfg(not(feature = "kafka"))]
fn starts(consumer: &Consumer, _: Option<&Kafka>) -> Result<Vec<(TrackedPartition, i64)>, CliError> {
    if consumer.topics.is_empty() {
        return Ok(Vec::new());
    }
    Err(CliError::failed("this consumer reads Kafka, and the CLI was built without the `kafka` feature"))
}
