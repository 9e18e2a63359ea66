//! Sends outbox events in batches of one topic each, within a broker's limits.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::fmt::Display;
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use async_trait::async_trait;
use futures_util::future::join_all;
use sha2::{Digest, Sha256};
use tokio::time::{Instant, timeout_at};

use crate::error::BoxError;
use crate::record::{EVENT_ID, NewEvent};
use crate::round::{THROTTLED, is_unanswered, next_round};
use crate::sink::{RefusalScope, Sent};
use crate::source::SourceError;

/// Bounds the requests in flight, and so the events that a timeout repeats.
const MAX_PARALLEL: usize = 16;
/// Covers what a sink adds to an event: ids, and the names and types of attributes.
const OVERHEAD_BYTES: usize = 512;

/// The part of a sink that differs between brokers.
#[async_trait]
pub trait BatchSender: Sync {
    /// An event in the client's format.
    type Entry: Send;

    /// The most entries in a batch.
    const MAX_ENTRIES: usize;
    /// The most bytes in a batch. A larger event is sent alone.
    const MAX_BYTES: usize;

    /// Returns whether the topic keeps the order of a key.
    fn is_ordered(&self, _topic: &str) -> bool {
        true
    }

    /// Converts an event. `index` is unique within its batch.
    ///
    /// # Errors
    /// Returns why the broker cannot carry the event.
    fn encode(&self, index: usize, event: &NewEvent) -> Result<Self::Entry, BoxError>;

    /// Returns one result per entry. A pending entry is sent again, alone.
    ///
    /// # Errors
    /// An error applies to every entry, and leaves the topic's later events pending.
    async fn send_batch(&self, topic: &str, entries: Vec<Self::Entry>) -> Result<Vec<Sent>, SourceError>;
}

struct Batch {
    indices: Vec<usize>,
    bytes: usize,
}

/// Implements `Sink::send`. An event is sent only after its key's previous one was acknowledged.
pub async fn send<S: BatchSender>(sender: &S, events: &[&NewEvent], limit: Duration) -> Vec<Sent> {
    let started = Instant::now();
    let mut results: Vec<_> = events.iter().map(|_| Sent::Pending).collect();
    let mut sizes: Vec<_> = events.iter().copied().map(size).collect();
    let mut failed_topics = HashSet::<&str>::new();
    // A round that starts late would time out, and its events would be sent twice.
    while started.elapsed() < limit / 2 {
        let mut round = next_round(events, &results, |event| sender.is_ordered(&event.topic));
        round.retain(|&index| !failed_topics.contains(events[index].topic.as_str()));
        if round.is_empty() {
            break;
        }
        let (mut in_flight, mut requests) = (Vec::new(), Vec::new());
        for Batch { mut indices, .. } in pack::<S>(&round, events, &sizes) {
            let (topic, mut entries) = (events[indices[0]].topic.as_str(), Vec::new());
            for index in std::mem::take(&mut indices) {
                match sender.encode(index, events[index]) {
                    Ok(entry) => {
                        indices.push(index);
                        entries.push(entry);
                    }
                    Err(error) => results[index] = refused(error),
                }
            }
            if !entries.is_empty() {
                in_flight.push((topic, indices));
                requests.push(timeout_at(started + limit, sender.send_batch(topic, entries)));
            }
        }
        let responses = join_all(requests).await;
        for ((topic, indices), response) in in_flight.into_iter().zip(responses) {
            let response = response
                .unwrap_or_else(|_| Err(SourceError::unavailable("the broker did not answer in time")));
            let outcomes = response.unwrap_or_else(|error| {
                failed_topics.insert(topic);
                indices.iter().map(|_| failed(&error)).collect()
            });
            for (index, outcome) in indices.into_iter().zip(outcomes) {
                // If the event is still pending, it now fills a batch.
                sizes[index] = S::MAX_BYTES;
                results[index] = outcome;
            }
        }
    }
    results
}

/// Divides a round into concurrent batches. Events that do not fit wait for the next round.
fn pack<S: BatchSender>(round: &[usize], events: &[&NewEvent], sizes: &[usize]) -> Vec<Batch> {
    let mut batches = Vec::<Batch>::new();
    for &index in round {
        let with_room = batches.iter().position(|batch| {
            batch.indices.len() < S::MAX_ENTRIES
                && batch.bytes + sizes[index] <= S::MAX_BYTES
                && events[batch.indices[0]].topic == events[index].topic
        });
        if let Some(position) = with_room {
            batches[position].indices.push(index);
            batches[position].bytes += sizes[index];
        } else if batches.len() < MAX_PARALLEL {
            batches.push(Batch { indices: vec![index], bytes: sizes[index] });
        }
    }
    batches
}

/// Estimates an event's encoded size.
#[must_use]
pub fn size(event: &NewEvent) -> usize {
    OVERHEAD_BYTES + parts(event).into_iter().map(<[u8]>::len).sum::<usize>()
}

/// Refuses one record.
#[must_use]
pub fn refused(error: impl Display) -> Sent {
    Sent::Refused { error: error.to_string(), refused: RefusalScope::Record }
}

/// Returns an entry's result if the broker refused a batch of this many `entries` without naming the invalid one.
#[must_use]
pub fn invalid_batch(entries: usize, error: impl Display) -> Sent {
    if entries > 1 { Sent::Pending } else { refused(error) }
}

/// Refuses the topic if an operator must act. Otherwise the outcome is unknown.
#[must_use]
pub fn failed(error: &SourceError) -> Sent {
    match error {
        SourceError::Misconfigured(error) => {
            Sent::Refused { error: error.clone(), refused: RefusalScope::Topic }
        }
        error => Sent::Unknown(error.to_string()),
    }
}

/// The topics for which the broker has asked a sink to slow down, each with the end of its pause and the error.
///
/// The relay repeats a failed round at once, and waits only if that delivers nothing. A sink therefore fails a paused
/// topic's events without sending them. It must not sleep, which would delay its other topics.
#[derive(Default)]
pub struct Throttle(Mutex<HashMap<String, (Instant, String)>>);

impl Throttle {
    /// The pause if the broker names none. Quotas are per second, and the relay waits as long between attempts.
    pub const PAUSE: Duration = Duration::from_secs(1);

    /// Pauses a topic, and returns the result of the event that the broker turned away.
    pub fn pause(&self, topic: &str, duration: Duration, error: impl Display) -> Sent {
        let (now, error) = (Instant::now(), format!("{THROTTLED}{error}"));
        let mut pauses = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        pauses.retain(|_, (until, _)| now < *until);
        pauses.insert(topic.to_owned(), (now + duration, error.clone()));
        Sent::Unknown(error)
    }

    /// Checks that a topic may be sent to.
    ///
    /// # Errors
    /// Repeats the broker's error until the pause ends.
    pub fn check(&self, topic: &str) -> Result<(), SourceError> {
        match self.0.lock().unwrap_or_else(PoisonError::into_inner).get(topic) {
            Some((until, error)) if Instant::now() < *until => Err(SourceError::unavailable(error.clone())),
            _ => Ok(()),
        }
    }
}

/// Returns whether a send failed in a way that a new connection might fix. A broker that throttles has answered.
#[must_use]
pub fn needs_reconnect(sent: &Sent) -> bool {
    is_unanswered(sent)
}

/// Returns the headers and the event's id, for a broker whose attributes are a map of text.
///
/// # Errors
/// Fails if a header is binary or repeated.
pub fn text_headers(event: &NewEvent) -> Result<BTreeMap<&str, &str>, BoxError> {
    let mut headers = BTreeMap::from([(EVENT_ID, event.event_id.as_str())]);
    for (name, value) in &event.headers {
        let name = str::from_utf8(name)?;
        let value = str::from_utf8(value.unwrap_or_default()).map_err(|_| {
            format!("the broker needs text in header `{name}`; encode it, for example as base64")
        })?;
        if headers.insert(name, value).is_some() {
            return Err(format!("the broker allows header `{name}` only once").into());
        }
    }
    Ok(headers)
}

/// Returns a key as the name of an ordering unit: itself if it is text that the broker accepts, or else its hash.
#[must_use]
pub fn unit_name(key: &[u8], is_accepted: impl FnOnce(&str) -> bool) -> String {
    let text = str::from_utf8(key).ok().filter(|key| !key.is_empty() && is_accepted(key));
    text.map_or_else(|| digest(&[key]), String::from)
}

/// Hashes the event's id and content. A broker silently drops a repeated id, so only an identical event may repeat it.
#[must_use]
pub fn deduplication_id(event: &NewEvent) -> String {
    digest(&parts(event))
}

fn parts(event: &NewEvent) -> [&[u8]; 4] {
    let id = event.event_id.as_bytes();
    [
        id,
        event.key.as_deref().unwrap_or(id),
        event.payload.as_deref().unwrap_or_default(),
        event.headers.as_encoded(),
    ]
}

fn digest(parts: &[&[u8]]) -> String {
    hex::encode(
        parts.iter().fold(Sha256::new(), |digest, part| digest.chain_update(Sha256::digest(part))).finalize(),
    )
}
