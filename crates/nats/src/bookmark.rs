//! Where a durable consumer starts.

use handstamp_core::source::{Demand, SourceError};
use serde_json::json;

use crate::api::{ApiError, ConsumerInfo, MessageResponse, StreamInfo};
use crate::connection::Connection;

/// Returns `floor created time`, from which [`first_sequence`] resumes.
pub(crate) fn bookmark(stream: &StreamInfo, consumer: &ConsumerInfo) -> Option<String> {
    let is_known = consumer.floor() > 0 || consumer.config.starts_at_sequence();
    is_known.then(|| format!("{} {} {}", consumer.floor(), stream.created, consumer.ts))
}

/// Returns where a new consumer starts, or `None` for the stream's first message.
pub(crate) async fn first_sequence(
    connection: &Connection,
    name: &str,
    stream: &StreamInfo,
    demand: &Demand,
) -> Result<Option<u64>, SourceError> {
    let state = &stream.state;
    if demand.starts_at_latest {
        return Ok(Some(state.last_seq + 1));
    }
    // A work queue has deleted what was acknowledged.
    let bookmark = demand.bookmark.as_deref().filter(|_| stream.config.retention != "workqueue");
    let Some((floor, created, time)) = bookmark.and_then(parse) else { return Ok(None) };
    if created == stream.created {
        // A stream that was restored from an older backup gives processed sequences to new messages.
        let later = first_stored_since(connection, name, time).await?;
        return Ok(Some(later.unwrap_or(u64::MAX).min(floor.min(state.last_seq) + 1)));
    }
    // A recreated stream has only later messages.
    if floor > 0 && state.messages > 0 && precedes(&state.first_ts, time) {
        return Err(SourceError::Misconfigured(format!(
            "the stream was restored without its durable consumer, which had processed the messages up to sequence \
             {floor} at {time}; create it with the `opt_start_seq` of the first unprocessed message"
        )));
    }
    Ok(None)
}

async fn first_stored_since(
    connection: &Connection,
    stream: &str,
    time: &str,
) -> Result<Option<u64>, SourceError> {
    let request = json!({ "start_time": time, "next_by_subj": ">", "no_hdr": true });
    match connection.call::<MessageResponse>(&format!("STREAM.MSG.GET.{stream}"), Some(request)).await? {
        // A server that does not know `start_time` returns its first message.
        Ok(MessageResponse { message }) => Ok((!precedes(&message.time, time)).then_some(message.seq)),
        Err(error) if error.err_code == ApiError::MESSAGE_NOT_FOUND => Ok(None),
        Err(error) => Err(error.classify()),
    }
}

/// Compares the server's UTC times, which sort as text without their `Z`.
fn precedes(time: &str, other: &str) -> bool {
    time.trim_end_matches('Z') < other.trim_end_matches('Z')
}

fn parse(bookmark: &str) -> Option<(u64, &str, &str)> {
    let mut parts = bookmark.split(' ');
    Some((parts.next()?.parse().ok()?, parts.next()?, parts.next()?))
}
