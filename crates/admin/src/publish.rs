use clap::Args;
use serde_json::json;

use super::brokers::Brokers;
use super::error::CliError;
use super::output::OutputFormat;
use handstamp_core::record::Record;
use handstamp_inbox::failure::BoxError;
use handstamp_kafka::{Admin, Publisher};

/// Publish a test event
///
/// Needs no database. An event published twice with the same ID is applied once.
#[derive(Debug, Args)]
pub(super) struct Publish {
    /// Destination topic
    topic: String,
    /// Payload, sent unchanged
    payload: String,
    /// Value of the `event_id` header; defaults to a new UUID
    #[arg(long, value_name = "ID")]
    event_id: Option<String>,
    /// Message key; events with the same key stay in order
    #[arg(long)]
    key: Option<String>,
    /// Create the topic with this many partitions if it does not exist
    #[arg(long, value_name = "PARTITIONS", value_parser = clap::value_parser!(i32).range(1..))]
    create: Option<i32>,
    #[command(flatten)]
    brokers: Brokers,
    #[command(flatten)]
    format: OutputFormat,
}

impl Publish {
    pub(super) async fn run(self) -> Result<(), CliError> {
        let Self { topic, payload, event_id, key, create, brokers, format } = self;
        let kafka = brokers.required()?;
        let admin = Admin::new(&kafka, "handstamp").map_err(CliError::failed)?;
        match create {
            Some(partitions) => admin.create_topic(&topic, partitions).await.map_err(CliError::failed)?,
            None => drop(admin.topic(&topic).map_err(CliError::failed)?),
        }
        let mut record = Record::to(&topic).payload(payload);
        if let Some(key) = key {
            record = record.key(key);
        }
        if let Some(id) = event_id {
            record = record.event_id(id);
        }
        let failed = |error: BoxError| CliError::failed(error.to_string());
        let publisher = Publisher::new(&kafka).map_err(|error| failed(error.into()))?;
        let event_id = publisher.publish(record).await.map_err(|error| failed(error.into()))?;
        format.print(format_args!("published {event_id} to {topic}"), &json!({ "event_id": event_id }))
    }
}
