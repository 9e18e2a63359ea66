use clap::Args;
use sqlx::Pool;

use super::format::document;
use crate::error::CliError;
use crate::printable::{one_line, printable};
use crate::utc::utc;
use crate::{database, output};
use handstamp_inbox::api::Store;
use handstamp_inbox::outbox::admin::OutboxFilter;
use handstamp_inbox::{consumers, outbox};

const CELL_WIDTH: usize = 60;

/// List unpublished events, oldest first
#[derive(Debug, Args)]
pub(crate) struct ListEvents {
    /// Only events published by this consumer
    consumer: Option<String>,
    /// Only this destination: a sink's name, or `kafka`
    #[arg(long, value_name = "DESTINATION")]
    via: Option<String>,
    /// Only this topic
    #[arg(long)]
    topic: Option<String>,
    /// Only events that the broker refused
    #[arg(long)]
    refused: bool,
    /// Maximum number of rows
    #[arg(long, default_value_t = 50, value_name = "N", value_parser = clap::value_parser!(u32).range(1..))]
    limit: u32,
    /// Print JSON
    #[arg(long)]
    json: bool,
}

impl database::Command for ListEvents {
    async fn run<DB: Store>(self, pool: &Pool<DB>) -> Result<(), CliError> {
        let Self { consumer, via, topic, refused, limit, json } = self;
        if let Some(consumer) = consumer.as_ref().filter(|name| *name != outbox::admin::APPLICATION) {
            consumers::get(pool, consumer).await?;
        }
        let filter =
            OutboxFilter { ids: Vec::new(), consumer, destination: via, topic, refused_only: refused };
        let mut entries = outbox::admin::list(pool, &filter, limit.saturating_add(1)).await?;
        let more = entries.len() > limit as usize;
        entries.truncate(limit as usize);
        if json {
            return output::json(&entries.iter().map(document).collect::<Vec<_>>());
        }
        let mut table =
            output::table(["id", "consumer", "via", "topic", "message key", "written", "state", "cause"]);
        for entry in &entries {
            let cause = entry.error.clone().or_else(|| entry.blocked_by.map(|id| format!("event {id}")));
            table.add_row([
                entry.id.to_string(),
                entry.consumer.clone(),
                entry.destination.clone(),
                one_line(&entry.topic, CELL_WIDTH),
                one_line(&printable(entry.key.as_deref().unwrap_or(b"-")), CELL_WIDTH),
                utc(entry.written_at),
                entry.state().to_owned(),
                one_line(&cause.unwrap_or_default(), CELL_WIDTH),
            ]);
        }
        let empty = if filter == OutboxFilter::default() { "the outbox is empty" } else { "no events match" };
        output::table_or(&table, empty)?;
        if more {
            output::more_rows(limit)?;
        }
        Ok(())
    }
}
