use clap::Args;
use sqlx::Pool;

use super::change::{Plan, consumer_and_admin};
use crate::brokers::Brokers;
use crate::database;
use crate::error::CliError;
use crate::output::OutputFormat;
use handstamp_inbox::api::Store;
use handstamp_kafka::Admin;

/// Copy a consumer group's committed offsets from Kafka to the database
///
/// The consumer then skips the records before them. If the offsets come from a consumer that ran without handstamp, run `consumers import` first.
#[derive(Debug, Args)]
pub(crate) struct Adopt {
    /// Consumer name
    consumer: String,
    /// Topic name
    #[arg(long)]
    topic: String,
    /// Copy the offsets of this group, such as a predecessor's, instead of the consumer's own
    #[arg(long)]
    group: Option<String>,
    #[command(flatten)]
    brokers: Brokers,
    /// Apply the change instead of previewing it
    #[arg(long)]
    yes: bool,
    #[command(flatten)]
    format: OutputFormat,
}

impl database::Command for Adopt {
    async fn run<DB: Store>(self, pool: &Pool<DB>) -> Result<(), CliError> {
        let Self { consumer, topic, group, brokers, yes, format } = self;
        let kafka = brokers.required()?;
        let (consumer, admin) = consumer_and_admin(pool, &consumer, &topic, &kafka).await?;
        let other = group.as_deref().map(|group| Admin::uncommitted(&kafka, group)).transpose();
        let admin = other.map_err(CliError::failed)?.unwrap_or(admin);
        let log = admin.topic(&topic).map_err(CliError::failed)?;
        let committed = admin.committed(&topic, &log).map_err(CliError::failed)?;
        if let Some(group) = group.filter(|_| committed.is_empty()) {
            let text = format!("group `{group}` has no committed offsets on topic `{topic}`; check its name");
            return Err(CliError::failed(text));
        }
        if committed.is_empty() {
            return Err(CliError::failed(format!(
                "the group of `{name}` has no committed offsets on topic `{topic}`; set start offsets with \
                 `handstamp progress reset {name} --topic {topic} --to-start`",
                name = consumer.name
            )));
        }
        let plan = Plan::new(pool, &consumer, &topic, &log, committed).await?;
        plan.require_own_records(pool).await?;
        plan.execute(pool, yes, "no changes made", format).await?;
        // A script that adopts must not appear to succeed.
        yes.ok_or_else(|| {
            CliError::failed("the records before these offsets would be skipped; add --yes to confirm")
        })
    }
}
