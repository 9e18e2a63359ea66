mod discard;
mod list;
mod retry;
mod selection;
mod show;

use clap::Subcommand;
use serde_json::{Value, json};

use super::database::Database;
use super::error::CliError;
use super::printable::lossless;
use super::utc::utc;
use handstamp_inbox::store::outbox_admin::OutboxEntry;

/// Inspect, retry and drop events that have not reached their broker yet
#[derive(Debug, Subcommand)]
pub(super) enum Outbox {
    List(list::ListEvents),
    Show(show::ShowEvent),
    Retry(retry::RetryEvents),
    Drop(discard::DropEvents),
}

impl Outbox {
    pub(super) async fn run(self, database: Database) -> Result<(), CliError> {
        match self {
            Self::List(list) => database.run(list).await,
            Self::Show(show) => database.run(show).await,
            Self::Retry(retry) => database.run(retry).await,
            Self::Drop(discard) => database.run(discard).await,
        }
    }
}

fn not_found(id: i64) -> CliError {
    CliError::failed(format!(
        "there is no outbox event {id}; it may have been published or dropped. See `handstamp outbox list`"
    ))
}

fn document(entry: &OutboxEntry) -> Value {
    json!({
        "id": entry.id,
        "consumer": entry.consumer,
        "destination": entry.destination,
        "event_id": entry.event_id,
        "topic": entry.topic,
        "message_key": entry.key.as_deref().map(lossless),
        "payload_bytes": entry.payload_bytes,
        "state": entry.state(),
        "blocked_by": entry.blocked_by,
        "written_at": utc(entry.written_at),
        "retry_at": entry.retry_at.map(utc),
        "error": entry.error,
    })
}
