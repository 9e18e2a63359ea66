//! Where a durable consumer starts.

use handstamp_core::source::{Demand, SourceError};

use crate::api::{ConsumerInfo, StreamInfo};

/// Returns `floor created time`, from which [`first_sequence`] resumes.
pub(crate) fn bookmark(stream: &StreamInfo, consumer: &ConsumerInfo) -> Option<String> {
    let is_known = consumer.floor() > 0 || consumer.config.starts_at_sequence();
    is_known.then(|| format!("{} {} {}", consumer.floor(), stream.created, consumer.ts))
}

/// Returns where a new consumer starts, or `None` for the stream's first message.
pub(crate) fn first_sequence(stream: &StreamInfo, demand: &Demand) -> Result<Option<u64>, SourceError> {
    let state = &stream.state;
    if demand.starts_at_latest {
        return Ok(Some(state.last_seq + 1));
    }
    // A work queue has deleted what was acknowledged.
    let bookmark = demand.bookmark.as_deref().filter(|_| stream.config.retention != "workqueue");
    let Some((floor, created, time)) = bookmark.and_then(parse) else { return Ok(None) };
    if created == stream.created && floor <= state.last_seq {
        return Ok(Some(floor + 1));
    }
    // Without their `Z`, these UTC times sort as text. A recreated stream has only later messages.
    if floor > 0 && state.messages > 0 && state.first_ts.trim_end_matches('Z') < time.trim_end_matches('Z') {
        return Err(SourceError::Misconfigured(format!(
            "the stream was restored without its durable consumer, which had processed the messages up to sequence \
             {floor} at {time}; create it with the `opt_start_seq` of the first unprocessed message"
        )));
    }
    Ok(None)
}

fn parse(bookmark: &str) -> Option<(u64, &str, &str)> {
    let mut parts = bookmark.split(' ');
    Some((parts.next()?.parse().ok()?, parts.next()?, parts.next()?))
}
