mod cancel;
mod discard;
mod list;
mod replay;
mod selection;
mod show;

use clap::Subcommand;

pub(super) use self::show::event_key;
use serde_json::{Value, json};

use super::database::Database;
use super::error::CliError;
use super::printable::one_line;
use super::utc::utc;
use handstamp_inbox::store::dead_letters::DeadLetter;

/// The most characters shown of a source's name or a message id.
const ORIGIN_WIDTH: usize = 200;

/// Inspect, replay and drop dead letters
#[derive(Debug, Subcommand)]
pub(super) enum Dlq {
    List(list::List),
    Show(show::Show),
    Replay(replay::Replay),
    Cancel(cancel::Cancel),
    Drop(discard::Discard),
}

impl Dlq {
    pub(super) async fn run(self, database: Database) -> Result<(), CliError> {
        match self {
            Self::List(list) => database.run(list).await,
            Self::Show(show) => database.run(show).await,
            Self::Replay(replay) => database.run(replay).await,
            Self::Cancel(cancel) => database.run(cancel).await,
            Self::Drop(discard) => database.run(discard).await,
        }
    }
}

/// Formats a dead letter's position or source for display.
pub(super) fn origin(letter: &DeadLetter) -> String {
    if let (Some(topic), Some(partition), Some(offset)) = (&letter.topic, letter.partition, letter.offset) {
        return format!("{topic}[{partition}]@{offset}");
    }
    let parts = [&letter.source, &letter.message_id].into_iter().flatten();
    parts.map(|part| one_line(part, ORIGIN_WIDTH)).collect::<Vec<_>>().join("@")
}

/// Returns a dead letter's state for display.
pub(super) fn state(letter: &DeadLetter) -> String {
    match (letter.closed_at, letter.retry_at()) {
        (Some(_), _) => letter.outcome.as_deref().unwrap_or("closed").to_owned(),
        (None, Some(at)) => format!("will be retried at {}", utc(at)),
        (None, None) if letter.replay_at.is_some() => "to be replayed".to_owned(),
        (None, None) if letter.needs_operator() => "needs you".to_owned(),
        (None, None) => "waits for an earlier message".to_owned(),
    }
}

/// Returns a dead letter's summary as a JSON object.
pub(crate) fn document(letter: &DeadLetter) -> Value {
    json!({
        "id": letter.id,
        "consumer": letter.consumer,
        "reason": letter.reason,
        "error": letter.error,
        "attempts": letter.attempts,
        "topic": letter.topic,
        "partition": letter.partition,
        "offset": letter.offset,
        "source": letter.source,
        "message_id": letter.message_id,
        "parked_at": utc(letter.parked_at),
        "closed_at": letter.closed_at.map(utc),
        "outcome": letter.outcome,
        "replay_at": letter.replay_at.map(utc),
        "retry_at": letter.retry_at().map(utc),
        "needs_operator": letter.needs_operator(),
        "replays": letter.replays,
        "replay_error": letter.replay_error,
        "relay_error": letter.relay_error,
    })
}
