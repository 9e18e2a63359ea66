//! Formats dead letters for the commands and the console.

use serde_json::{Value, json};
use uuid::Uuid;

use super::LetterStates;
use crate::printable::one_line;
use crate::utc::utc;
use handstamp_core::key::Kind;
use handstamp_inbox::waiting::WaitingRow;

/// The most characters shown of a source's name or a message id.
const ORIGIN_WIDTH: usize = 200;

/// Formats a dead letter's position or source for display.
pub(crate) fn origin(letter: &WaitingRow) -> String {
    if let (Some(topic), Some(partition), Some(offset)) = (&letter.topic, letter.partition, letter.offset) {
        return format!("{topic}[{partition}]@{offset}");
    }
    if letter.began_as_job() {
        return "job queue".to_owned();
    }
    let parts = [&letter.source, &letter.message_id].into_iter().flatten();
    parts.map(|part| one_line(part, ORIGIN_WIDTH)).collect::<Vec<_>>().join("@")
}

/// Counts a message's attempts, before and after it was parked.
pub(crate) fn attempts(row: &WaitingRow) -> i32 {
    row.attempts.saturating_add(row.replays)
}

pub(crate) fn last_error(job: &WaitingRow) -> &str {
    job.replay_error.as_deref().unwrap_or(&job.error)
}

/// Formats a stored key like the `processed_messages` view: UUIDs and text as they are, other keys in hexadecimal.
pub(crate) fn event_key(stored: &[u8]) -> String {
    const UUID: u8 = Kind::Uuid as u8;
    const TEXT: u8 = Kind::Text as u8;
    let readable = match stored {
        [UUID, uuid @ ..] => Uuid::from_slice(uuid).ok().map(|uuid| uuid.to_string()),
        [TEXT, text @ ..] => str::from_utf8(text).ok().map(str::to_owned),
        _ => None,
    };
    readable.unwrap_or_else(|| hex::encode(stored))
}

/// Returns a dead letter's summary as a JSON object.
pub(crate) fn document(letter: &WaitingRow, states: &LetterStates) -> Value {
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
        "job": letter.began_as_job(),
        "message_id": letter.message_id,
        "parked_at": utc(letter.parked_at),
        "closed_at": letter.closed_at.map(utc),
        "erased_at": letter.erased_at.map(utc),
        "outcome": letter.outcome,
        "replay_at": letter.replay_at.map(utc),
        "retry_at": letter.retry_at().map(utc),
        "needs_operator": states.needs_operator(letter),
        "awaits_deploy": states.awaits_deploy(letter),
        "may_have_acted": states.may_have_acted(letter),
        "blocks": states.blocking(letter).blocks,
        "blocked_by": states.blocking(letter).blocked_by,
        "replays": letter.replays,
        "replay_error": letter.replay_error,
        "relay_error": letter.relay_error,
    })
}
