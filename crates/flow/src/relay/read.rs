//! What a relay asks the outbox, and the rows that it gets back.

/// One statement. It returns the rows of one part after the other, and events in the order of their ids.
#[derive(Clone, Debug)]
pub struct Read {
    pub kind: ReadKind,
    pub parts: Vec<ReadPart>,
    /// The ids of the suspects. A key is *ready* unless its first event is one of them, or is [`Readiness::Deferred`].
    pub suspects: Vec<i64>,
}

/// What each part of a [`Read`] returns. Topics and keys come in the index's order, and wrap around at its end.
///
/// A read visits only a few more keys of a topic than it needs. The key where it gives up counts as ready.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ReadKind {
    /// An [`EventRow`] for each of the shard's oldest events, whatever its topic.
    Oldest,
    /// An [`OutboxKey`] for each of the round's topics that has a ready key, starting after the part's topic.
    Topics,
    /// An [`OutboxKey`] for each of the topic's ready keys, starting after the part's key.
    Keys,
    /// An [`EventRow`] for each of the key's oldest events.
    Events,
}

#[derive(Clone, Debug)]
pub struct ReadPart {
    pub start: OutboxKey,
    /// The most rows.
    pub limit: usize,
}

/// Identifies the events that must stay in order. A field that a read does not need is empty.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct OutboxKey {
    pub shard: i16,
    pub topic: String,
    /// The message key as the index stores it. An event without one has a value of its own.
    pub value: Vec<u8>,
}

/// An event without its content.
#[derive(Clone, Debug)]
pub struct EventRow {
    pub key: OutboxKey,
    pub id: i64,
    pub bytes: usize,
    pub readiness: Readiness,
}

/// Whether a round may send an event. Unless it is `Ready`, it blocks the later events of its key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Readiness {
    Ready,
    /// It was refused, and is due again.
    Refused,
    /// It was stored as refused because it got no answer, and is due for a probe.
    Unanswered,
    /// It waits for its retry.
    Deferred,
}

impl Read {
    /// Asks for the oldest events of each shard.
    pub fn oldest(shards: impl IntoIterator<Item = i16>, limit: usize) -> Self {
        let part = |shard| ReadPart { start: OutboxKey { shard, ..OutboxKey::default() }, limit };
        Self { kind: ReadKind::Oldest, parts: shards.into_iter().map(part).collect(), suspects: Vec::new() }
    }
}
