use clap::Args;
use sqlx::Pool;

use super::change::{Plan, consumer_and_admin};
use crate::brokers::Brokers;
use crate::error::CliError;
use crate::output::OutputFormat;
use crate::{database, output};
use handstamp_core::key::KeySource;
use handstamp_inbox::api::Store;
use handstamp_inbox::consumers::progress::{self, UNKNOWN_END};
use handstamp_inbox::consumers::switches;
use handstamp_kafka::{Admin, PartitionLog, TopicLog};

/// Set a consumer's start offsets, overriding Kafka and the database
///
/// Records that were applied or filtered stay skipped. To apply filtered ones, use `progress apply-filtered`, and to
/// run applied ones again, `reapply`. To apply everything again, see "Rebuild a projection" in the manual.
///
/// Records at offsets that this consumer never read, because it started or was reset past them, are applied unless their
/// event keys are in the inbox.
#[derive(Debug, Args)]
pub(crate) struct Reset {
    /// Consumer name
    consumer: String,
    /// Topic name
    #[arg(long)]
    topic: String,
    /// Only this partition
    #[arg(long, value_name = "N")]
    partition: Option<i32>,
    #[command(flatten)]
    target: Target,
    #[command(flatten)]
    brokers: Brokers,
    /// Read records that a predecessor processed, although those whose ids it had pruned are applied again
    #[arg(long)]
    despite_predecessor: bool,
    /// Apply the change instead of previewing it
    #[arg(long)]
    yes: bool,
    #[command(flatten)]
    format: OutputFormat,
}

#[derive(Debug, Args)]
#[group(required = true, multiple = false)]
struct Target {
    /// Start at the earliest offset; records that were already applied or filtered are skipped
    #[arg(long)]
    to_start: bool,
    /// Start at the latest offset; unread messages are never applied
    #[arg(long)]
    to_end: bool,
    /// Start at this offset (one partition only)
    #[arg(long, value_name = "OFFSET")]
    to: Option<i64>,
}

impl database::Command for Reset {
    async fn run<DB: Store>(self, pool: &Pool<DB>) -> Result<(), CliError> {
        let Self { consumer, topic, partition, target, brokers, despite_predecessor, yes, format } = self;
        let kafka = brokers.required()?;
        let (consumer, admin) = consumer_and_admin(pool, &consumer, &topic, &kafka).await?;
        let log = admin.topic(&topic).map_err(CliError::failed)?;
        if target.to.is_some() && partition.is_none() && log.partitions.len() > 1 {
            return Err(CliError::failed(format!(
                "topic `{topic}` has {} partitions, so --to requires --partition",
                log.partitions.len()
            )));
        }
        // The offset given for such a row decides which of its keys are released.
        if target.to.is_none() && consumer.key_definition == KeySource::Position.to_string() {
            let rows = progress::read(pool, consumer.id, &topic).await?;
            let mut chosen =
                rows.iter().filter(|row| partition.is_none_or(|number| number == row.partition.partition));
            if let Some(row) =
                chosen.find(|row| row.log_end == Some(UNKNOWN_END) && log.has_identity_of(&row.partition))
            {
                return Err(CliError::failed(format!(
                    "{topic}[{}] was truncated, and `key = position` cannot tell old records from new ones: give the \
                     truncation offset with --partition and --to",
                    row.partition.partition
                )));
            }
        }
        let mut offsets = Vec::new();
        for log in chosen(&topic, &log, partition)? {
            offsets.push((log.partition, target.offset(&topic, log)?));
        }
        let plan = Plan::new(pool, &consumer, &topic, &log, offsets).await?;
        if !despite_predecessor {
            plan.require_own_records(pool).await?;
        }
        plan.execute(pool, yes, "no changes made; add --yes to confirm", format).await?;
        // An exact offset is the operator's answer to a partition that halted at an id which a predecessor's table lacks.
        if let Some((row, _)) = plan.rewinds().find(|_| yes && target.to.is_some())
            && let Some(switch) = switches::find(pool, consumer.id).await?
            && let Some(group) = switch.open_group()
        {
            let theirs = Admin::new(&kafka, group).and_then(|admin| admin.committed(&topic, &log));
            let offset = theirs.map_err(CliError::failed)?.remove(&row.partition.partition).unwrap_or(0);
            switches::accept_gap(pool, consumer.id, &row.partition, offset).await?;
        }
        if format.json {
            return Ok(());
        }
        output::text(format_args!(
            "records that were applied or filtered stay skipped; to apply filtered ones, run \
             `handstamp progress apply-filtered {} --topic {topic}`, and to run applied ones again, `handstamp reapply`\n\
             records at offsets that this consumer never read are applied, unless their event keys are in the inbox",
            consumer.name
        ))
    }
}

impl Target {
    fn offset(&self, topic: &str, log: &PartitionLog) -> Result<i64, CliError> {
        let PartitionLog { partition, low, high } = *log;
        match self.to {
            Some(offset) if offset < low || offset > high => Err(CliError::failed(format!(
                "offset {offset} is out of range for {topic}[{partition}]; choose one in {low}..{high}"
            ))),
            Some(offset) => Ok(offset),
            None if self.to_end => Ok(high),
            None => Ok(low),
        }
    }
}

fn chosen<'a>(
    topic: &str,
    log: &'a TopicLog,
    partition: Option<i32>,
) -> Result<Vec<&'a PartitionLog>, CliError> {
    let Some(partition) = partition else {
        return Ok(log.partitions.iter().collect());
    };
    let found = log.partition(partition).ok_or_else(|| {
        let count = log.partitions.len();
        CliError::failed(format!(
            "topic `{topic}` has no partition {partition}: it has {count}, numbered from 0"
        ))
    })?;
    Ok(vec![found])
}
