use super::super::consumers::Consumer;

/// A benchmark variant.
pub struct Variant {
    pub name: &'static str,
    pub program: Program,
    /// How many transactions it may run at a time.
    pub connections: u32,
    pub kind: Kind,
    /// How many milliseconds each request to the database is delayed by.
    pub link_ms: u64,
    /// It gets one in so many of the messages, so that slow variants do not take all of the time.
    pub one_in: u64,
    /// A reference rate in messages per second, from a Python consumer on another machine.
    pub published: Option<f64>,
    pub what: &'static str,
}

/// What consumes the messages.
#[derive(Clone, Copy, Debug)]
pub enum Program {
    Lab(Consumer),
    /// Spring Kafka, with the listener of this name.
    Spring(&'static str),
}

/// A variant's bottleneck. Only variants of one kind are comparable on one chart.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    /// A transaction for each message.
    Each,
    /// Batched transactions with sequential statements.
    Batch,
    /// Batched transactions with set-based statements.
    Bulk,
}

/// Each variant has a line here, a consumer of the same name, and targets in `ratios.rs`. All have six lanes and a
/// matching pool, unless their description says otherwise.
pub const VARIANTS: [Variant; 35] = [
    published("a1", Consumer::A1, 445.1, "one lane, no inbox, automatic offset commits"),
    published("a2", Consumer::A2, 447.5, "the same, 100 messages at a time"),
    published("b", Consumer::B, 347.8, "one lane, no inbox, an offset commit for each message"),
    variant("seed_loop", Consumer::SeedLoop, Kind::Each, 100, "inbox, an offset commit for each message"),
    variant(
        "handwritten",
        Consumer::Handwritten,
        Kind::Each,
        40,
        "inbox, `pool.begin()` for each message, offsets committed in the background",
    ),
    variant(
        "handwritten_kept",
        Consumer::HandwrittenKept,
        Kind::Each,
        40,
        "the same, on a connection that the lane keeps",
    ),
    variant("default", Consumer::C, Kind::Each, 40, "handstamp with default options"),
    variant("by_key", Consumer::EachByKey, Kind::Each, 40, "the same, with order = key"),
    spring("spring", "record", Kind::Each, 40, "Spring Kafka's record listener, inbox"),
    Variant {
        link_ms: 1,
        ..variant("default_remote", Consumer::C, Kind::Each, 80, "default over a 1 ms link")
    },
    Variant {
        link_ms: 1,
        connections: 24,
        ..variant("by_key_remote", Consumer::EachByKey, Kind::Each, 80, "by_key over a 1 ms link, 24 lanes")
    },
    Variant { link_ms: 1, ..spring("spring_remote", "record", Kind::Each, 80, "spring over a 1 ms link") },
    Variant {
        link_ms: 1,
        ..variant(
            "handwritten_kept_remote",
            Consumer::HandwrittenKept,
            Kind::Each,
            80,
            "handwritten_kept over a 1 ms link",
        )
    },
    Variant {
        link_ms: 3,
        ..variant("default_far", Consumer::C, Kind::Each, 160, "default over a 3 ms link")
    },
    Variant {
        link_ms: 3,
        connections: 24,
        ..variant("by_key_far", Consumer::EachByKey, Kind::Each, 80, "by_key over a 3 ms link, 24 lanes")
    },
    Variant { link_ms: 3, ..spring("spring_far", "record", Kind::Each, 160, "spring over a 3 ms link") },
    variant("raw_each", Consumer::RawEach, Kind::Each, 40, "statements only, from memory"),
    variant(
        "handwritten_batch",
        Consumer::HandwrittenBatch,
        Kind::Batch,
        4,
        "inbox, up to 500 waiting messages per transaction",
    ),
    variant("pipelined", Consumer::Pipelined, Kind::Batch, 4, "500 per transaction, statements pipelined"),
    variant("no_inbox", Consumer::NoInbox, Kind::Batch, 4, "500 per transaction, no inbox"),
    variant("batched", Consumer::Batched, Kind::Batch, 4, "handstamp with batch = 500"),
    variant("batched_by_key", Consumer::OrderKey, Kind::Batch, 4, "the same, with order = key"),
    variant("write_only", Consumer::WriteOnly, Kind::Batch, 4, "handstamp with an Effects handler"),
    spring("spring_batch", "batch", Kind::Batch, 4, "Spring Kafka's batch listener, inbox, JDBC batches"),
    variant("raw", Consumer::Raw, Kind::Batch, 4, "statements only, 500 per transaction, from memory"),
    variant(
        "handwritten_bulk",
        Consumer::HandwrittenBulk,
        Kind::Bulk,
        1,
        "set-based, up to 5,000 per transaction",
    ),
    variant("bulk_no_inbox", Consumer::BulkNoInbox, Kind::Bulk, 1, "the same, no inbox"),
    variant("bulk", Consumer::Bulk, Kind::Bulk, 1, "handstamp with a Vec handler"),
    variant("bulk_raw", Consumer::BulkRaw, Kind::Bulk, 1, "set-based statements only, from memory"),
    remote("handwritten_remote", Consumer::HandwrittenBatch, "handwritten_batch over a 1 ms link"),
    remote("remote", Consumer::Batched, "batched over a 1 ms link"),
    variant("handwritten_apply", Consumer::HandwrittenApply, Kind::Each, 20, "inbox, four callers on a pool"),
    variant("apply", Consumer::Apply, Kind::Each, 20, "handstamp's apply, four callers on a pool"),
    variant(
        "handwritten_jobs",
        Consumer::HandwrittenBacklog,
        Kind::Batch,
        20,
        "inbox, one lane, SKIP LOCKED, 100 per transaction",
    ),
    variant("jobs", Consumer::Backlog, Kind::Batch, 20, "batched on an enqueued backlog"),
];

const fn variant(
    name: &'static str,
    consumer: Consumer,
    kind: Kind,
    one_in: u64,
    what: &'static str,
) -> Variant {
    Variant {
        name,
        program: Program::Lab(consumer),
        connections: 6,
        kind,
        link_ms: 0,
        one_in,
        published: None,
        what,
    }
}

const fn spring(
    name: &'static str,
    listener: &'static str,
    kind: Kind,
    one_in: u64,
    what: &'static str,
) -> Variant {
    Variant { program: Program::Spring(listener), ..variant(name, Consumer::C, kind, one_in, what) }
}

const fn published(name: &'static str, consumer: Consumer, figure: f64, what: &'static str) -> Variant {
    Variant { published: Some(figure), ..variant(name, consumer, Kind::Each, 100, what) }
}

const fn remote(name: &'static str, consumer: Consumer, what: &'static str) -> Variant {
    Variant { link_ms: 1, ..variant(name, consumer, Kind::Batch, 20, what) }
}

impl Variant {
    /// Returns its share of the messages.
    pub fn share(&self, messages: u64) -> u64 {
        (messages / self.one_in).max(1)
    }
}
