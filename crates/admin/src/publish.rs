use std::pin::pin;
use std::time::Duration;

use clap::Args;
use serde_json::json;
use tokio::time::timeout;

use super::brokers::Brokers;
use super::error::CliError;
use super::logs;
use super::output::OutputFormat;
use handstamp_core::record::Record;
use handstamp_inbox::failure::BoxError;
use handstamp_kafka::{Admin, Publisher};

/// How long a send may take before the command prints the log, which says why it waits.
const QUIET_WAIT: Duration = Duration::from_secs(4);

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
    /// Add a header, such as tenant=acme; can be repeated
    #[arg(long, value_name = "NAME=VALUE", value_parser = name_and_value)]
    header: Vec<(String, String)>,
    /// Create the topic with this many partitions if it does not exist
    #[arg(long, value_name = "PARTITIONS", value_parser = clap::value_parser!(i32).range(1..))]
    create: Option<i32>,
    #[command(flatten)]
    brokers: Brokers,
    #[command(flatten)]
    format: OutputFormat,
}

fn name_and_value(header: &str) -> Result<(String, String), &'static str> {
    let (name, value) = header.split_once('=').ok_or("write it as NAME=VALUE")?;
    Ok((name.to_owned(), value.to_owned()))
}

impl Publish {
    pub(super) async fn run(self) -> Result<(), CliError> {
        let Self { topic, payload, event_id, key, header, create, brokers, format } = self;
        let kafka = brokers.required()?;
        let admin = Admin::new(&kafka, "handstamp").map_err(CliError::failed)?;
        match create {
            Some(partitions) => admin.create_topic(&topic, partitions).await.map_err(CliError::failed)?,
            None => drop(admin.topic(&topic).map_err(CliError::failed)?),
        }
        let mut record = Record::to(&topic).payload(payload);
        for (name, value) in header {
            record = record.header(name, value);
        }
        if let Some(key) = key {
            record = record.key(key);
        }
        if let Some(id) = event_id {
            record = record.event_id(id);
        }
        let failed = |error: BoxError| CliError::failed(error.to_string());
        let publisher = Publisher::new(&kafka).map_err(|error| failed(error.into()))?;
        let mut sending = pin!(publisher.publish(record));
        let sent = if let Ok(sent) = timeout(QUIET_WAIT, &mut sending).await {
            sent
        } else {
            logs::install();
            sending.await
        };
        let event_id = sent.map_err(|error| failed(error.into()))?;
        format.print(format_args!("published {event_id} to {topic}"), &json!({ "event_id": event_id }))
    }
}
