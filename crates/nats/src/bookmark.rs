//! The position that the database stores: `FLOOR STREAM_CREATED TIME SCOPE`.

use handstamp_core::source::Demand;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value, json};

use crate::api::{ConsumerInfo, StreamInfo};
use crate::consumer::ConsumerSpec;
use crate::filter::Filter;

#[derive(Clone)]
pub(crate) struct Bookmark {
    /// Every message of the scope's filter up to this sequence is processed.
    pub floor: u64,
    pub stream_created: String,
    /// The server's time.
    pub time: String,
    pub scope: Option<Scope>,
    /// The durable consumer under whose name it is stored.
    pub group: Option<String>,
}

/// The durable consumer for which a bookmark vouches.
#[derive(Clone, Deserialize, Serialize)]
pub(crate) struct Scope {
    pub durable: String,
    pub filter: Filter,
    /// All its settings, as the server reports them.
    pub config: Map<String, Value>,
    /// The last sequence that `start_at = latest` skipped.
    pub skipped_to: u64,
    /// The last sequence that may have been acknowledged before it was reset or recreated.
    pub reread_to: u64,
    /// How many deliveries it has made.
    pub deliveries: u64,
    /// The stream sequence that they have reached.
    pub delivered_to: u64,
    /// The sequence from which this inbox processed the messages itself. Version 0.1.3 omits it, and the next fields,
    /// whenever it rewrites the bookmark.
    pub first_read: Option<u64>,
    /// What it had processed of the subjects that it no longer reads.
    #[serde(default)]
    pub dropped: Vec<Span>,
    /// Each filter that an edit has widened, with the sequence up to which the server delivered only its subjects.
    #[serde(default)]
    pub narrower: Vec<(Filter, u64)>,
}

/// Some subjects, whose messages are processed up to a sequence.
#[derive(Clone, Deserialize, Serialize)]
pub(crate) struct Span {
    pub filter: Filter,
    /// The messages up to this sequence were passed over, and may be unprocessed.
    pub after: u64,
    pub floor: u64,
    /// The server's time when that was so.
    pub time: String,
}

impl Bookmark {
    /// Returns the latest bookmark for any of a consumer's subjects, or else the latest of all. Its own is out of date if
    /// another durable consumer has read those subjects since.
    pub fn select<'a>(all: &'a [Self], spec: &ConsumerSpec) -> Option<&'a Self> {
        let own = all
            .iter()
            .filter_map(|bookmark| bookmark.scope.as_ref())
            .find(|scope| scope.durable == spec.name);
        let filter = own
            .filter(|_| spec.subjects.is_empty())
            .map_or_else(|| Filter::of(&spec.subjects), |scope| scope.filter.clone());
        let index = all.iter().position(|bookmark| match &bookmark.scope {
            Some(scope) => !scope.filter.intersection(&filter).0.is_empty(),
            None => bookmark.group.as_ref() == Some(&spec.name),
        });
        all.get(index.unwrap_or(0))
    }

    /// Returns the bookmarks of all durable consumers, latest first.
    pub fn all(demand: &Demand) -> Vec<Self> {
        demand.bookmark.as_deref().unwrap_or_default().lines().filter_map(Self::parse).collect()
    }

    /// Returns the name of the durable consumer that it describes.
    pub fn durable<'a>(&'a self, demand: &'a Demand) -> Option<&'a String> {
        self.scope.as_ref().map(|scope| &scope.durable).or(self.group.as_ref()).or(demand.group.as_ref())
    }

    /// Returns [`Scope::first_read`]. If that is unknown, another service may have processed every message.
    pub fn first_read(&self) -> u64 {
        self.scope.as_ref().and_then(|scope| scope.first_read).unwrap_or(self.floor + 1)
    }

    /// Returns what is processed, given the filter of its durable consumer.
    pub fn spans(&self, filter: &Filter) -> Vec<Span> {
        let mut spans: Vec<_> = self.scope.iter().flat_map(|scope| scope.dropped.clone()).collect();
        let (narrower, mut after) = (self.scope.iter().flat_map(|scope| scope.narrower.clone()), 0);
        for (filter, until) in narrower.chain([(filter.clone(), 0)]) {
            spans.push(Span { filter, after, floor: self.floor, time: self.time.clone() });
            after = until;
        }
        spans
    }

    fn parse(line: &str) -> Option<Self> {
        let mut words = line.split('\t').next()?.splitn(4, ' ');
        Some(Self {
            floor: words.next()?.parse().ok()?,
            stream_created: words.next()?.to_owned(),
            time: words.next()?.to_owned(),
            scope: words.next().and_then(|scope| serde_json::from_str(scope).ok()),
            group: group(line).map(str::to_owned),
        })
    }
}

fn group(line: &str) -> Option<&str> {
    Some(line.rsplit_once('\t')?.1)
}

/// Returns the other durable consumers that have certainly read some of this one's subjects.
pub(crate) fn predecessors(demand: &Demand, own: &Scope) -> Vec<String> {
    let reads_all = own.filter.0 == [">"];
    let lines = demand.bookmark.as_deref().unwrap_or_default().split('\n');
    let names = lines.filter_map(|line| match Bookmark::parse(line).and_then(|bookmark| bookmark.scope) {
        Some(scope) => (!scope.filter.intersection(&own.filter).0.is_empty()).then_some(scope.durable),
        None => group(line).or(demand.group.as_deref()).filter(|_| reads_all).map(str::to_owned),
    });
    names.filter(|name| *name != own.durable).collect()
}

/// Returns whether a worker may have read a durable consumer with this name, even if it stored no bookmark.
pub(crate) fn was_read(demand: &Demand, name: &str) -> bool {
    let lines = demand.bookmark.as_deref().unwrap_or_default();
    // A bookmark that 0.1.2 stored names no group.
    lines.lines().any(|line| group(line).is_none_or(|group| group == name))
}

/// Returns the consumer's bookmark, unless its floor is unknown.
pub(crate) fn bookmark(stream: &StreamInfo, consumer: &ConsumerInfo, mut scope: Scope) -> Option<String> {
    let floor = consumer.floor();
    scope.deliveries = consumer.delivered.consumer_seq;
    scope.delivered_to =
        consumer.delivered.stream_seq.max(floor).max(stream.state.first_seq.saturating_sub(1));
    let is_known = floor > 0 || consumer.config.starts_at_sequence() || stream.state.last_seq == 0;
    is_known.then(|| format!("{floor} {} {} {}", stream.created, consumer.ts, json!(scope)))
}
