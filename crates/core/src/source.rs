//! The interface between the worker and a broker that acknowledges messages one by one.
//!
//! A [`Source`] does I/O and holds no policy. The worker batches, retries, parks, extends deadlines and decides when to
//! acknowledge.

use std::time::{Duration, SystemTime};

pub use async_trait::async_trait;
use bytes::Bytes;

use crate::error::BoxError;
use crate::message::Message;

/// One queue, stream or subscription.
///
/// The worker calls [`open`](Self::open), then the other methods, then [`close`](Self::close), and repeats this after a
/// failed `receive`. At most one `receive` runs at a time, concurrently with calls to the other methods.
#[async_trait]
pub trait Source: Send + Sync + 'static {
    /// Identifies one delivery on one connection. Dropping it must not acknowledge the message.
    type Receipt: Send + Sync + 'static;

    /// Returns `broker:queue`, such as `rabbitmq:deposits`. The worker logs and stores this name, so it must be the
    /// same in every process and contain no secret.
    fn name(&self) -> String;

    /// Connects and reads the queue's settings. Must not take any message before the first `receive`.
    ///
    /// # Errors
    /// Any error fails the worker's startup. Later, the worker reports the error in its health and retries.
    async fn open(&self, demand: &Demand) -> Result<Terms, SourceError>;

    /// Returns up to `room` messages in the broker's order as soon as there are any, or none after about `wait`.
    /// `room` is at least 1. Should stop early once it has about [`Demand::max_bytes`].
    ///
    /// The worker cancels this call only when it will not receive again before `close`.
    ///
    /// # Errors
    /// An error makes the worker close and reopen the source, unless it is [`SourceError::Lost`].
    async fn receive(&self, room: usize, wait: Duration)
    -> Result<Vec<Delivery<Self::Receipt>>, SourceError>;

    /// Acknowledges, extends or releases deliveries. Returns one result per receipt, in the same order.
    ///
    /// There may be more receipts than the broker accepts in one request. A receipt from before `close` must never
    /// settle another message.
    async fn settle(&self, receipts: &[&Self::Receipt], how: Settle) -> Vec<Settled>;

    /// Returns a time such that every message sent before it is acknowledged, whichever process received it.
    ///
    /// The worker counts `retention` back from this time, and prunes no key until it is known. The worker polls this
    /// method, so a source may compare successive observations.
    ///
    /// # Errors
    /// The worker logs the error and keeps the previous time.
    async fn done_until(&self) -> Result<Option<SystemTime>, SourceError> {
        Ok(None)
    }

    /// Reports the messages that wait in the broker. The worker calls this every ten seconds while the source is open,
    /// and before a shutdown closes a source with a [group](Terms::group).
    ///
    /// # Errors
    /// Two errors in a row make an idle worker unready, and it reconnects.
    async fn backlog(&self) -> Result<Backlog, SourceError> {
        Ok(Backlog::default())
    }

    /// Changes how many unacknowledged messages the broker sends unasked, if [`Terms::prefetches`] is set. The change may
    /// take effect later, and must not return any message to the broker.
    async fn set_prefetch(&self, _messages: usize) {}

    /// Stops a broker that [sends unasked](Terms::prefetches) from sending more, until the next call of `receive`. The
    /// deliveries so far must stay valid. A worker that has lost its database calls this repeatedly, because each message
    /// that it took would use up a delivery.
    async fn pause(&self) {}

    /// Disconnects and stops prefetching. The broker redelivers what was not acknowledged.
    async fn close(&self) {}
}

/// What the worker needs from a source.
#[derive(Clone, Debug)]
#[non_exhaustive]
#[expect(clippy::struct_excessive_bools, reason = "they are independent facts")]
pub struct Demand {
    /// The consumer's name, which is a suitable default for a broker's consumer group.
    pub consumer: String,
    /// Whether the handler relies on the broker's order. False only with `order = none`.
    pub ordered: bool,
    /// Whether the handler has `start_at = latest` and has never read this source. A source that cannot honour it must fail.
    pub starts_at_latest: bool,
    /// Whether the handler has `retention`. A source that can never answer [`Source::done_until`] should warn.
    pub prunes: bool,
    /// The keys of messages that were sent before this time may be pruned, now or soon, whatever the handler's options
    /// are today. The inbox can lack later keys too, so do not reread anything that the bookmark covers.
    pub pruned_before: Option<SystemTime>,
    /// The most unacknowledged messages that the worker holds. A client that prefetches needs no more.
    pub max_messages: usize,
    /// The most bytes that a client should prefetch or return at once.
    pub max_bytes: usize,
    /// How many unacknowledged messages the broker should send unasked, until [`Source::set_prefetch`] changes it.
    pub prefetch: usize,
    /// The [group](Terms::group) in which the consumer last read this source. [`Self::group_name`] prefers it to `consumer`,
    /// which a rename changes.
    pub group: Option<String>,
    /// The last [`Backlog::bookmark`] that a worker reported. Resume after it if the broker has no position for the group.
    pub bookmark: Option<String>,
    /// Whether the database may have lost what the group acknowledged after the bookmark, because its server has changed, no
    /// worker has reported lately, or a report has vanished. A source that can replay must then read again from the bookmark,
    /// or return [`SourceError::Occupied`] while the group has other readers. Without other readers, it should always read again.
    pub rereads: bool,
    /// Whether the group's other readers are known to use the same database, so that they do not prevent reading again.
    pub went_back: bool,
    /// What the name of a group must start with. [`Self::group_name`] applies it.
    pub group_prefix: String,
}

impl Demand {
    /// Returns the demand of a handler with default options.
    #[must_use]
    pub fn new(consumer: impl Into<String>) -> Self {
        Self {
            consumer: consumer.into(),
            ordered: true,
            starts_at_latest: false,
            prunes: false,
            pruned_before: None,
            max_messages: 2_000,
            max_bytes: 16 << 20,
            prefetch: 2_000,
            group: None,
            bookmark: None,
            rereads: false,
            went_back: false,
            group_prefix: String::new(),
        }
    }

    /// Returns the group to read in: `chosen` or else `default`, after the prefix. Without a choice or a prefix, it is the
    /// last one.
    #[must_use]
    pub fn group_name(&self, chosen: Option<&str>, default: &str) -> String {
        let last = self.group.clone().filter(|_| chosen.is_none() && self.group_prefix.is_empty());
        last.unwrap_or_else(|| format!("{}{}", self.group_prefix, chosen.unwrap_or(default)))
    }
}

/// A queue's settings. Start from `Terms::default()` and set what applies.
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct Terms {
    /// How long the broker waits before it redelivers a message. The worker extends deliveries by this much every third
    /// of it. `None` if they need no extension.
    pub hold: Option<Duration>,
    /// How long a delivery can be in flight in total. The worker closes and reopens the source before then.
    pub max_hold: Option<Duration>,
    /// The number of deliveries after which the broker drops or dead-letters a message.
    pub delivery_limit: Option<u32>,
    /// How long after it was sent a message can be delivered. `None` if that is unbounded or unknown.
    pub window: Option<Duration>,
    /// The consumer group, if the broker delivers each message to every group. Otherwise only one handler can read it.
    pub group: Option<String>,
    /// Tells this queue from one with the same name on another server, such as `host:port`. It must contain no secret.
    pub server: String,
    /// Whether the broker sends messages before `receive` asks for them. The worker then receives them all, and limits
    /// them with [`Source::set_prefetch`].
    pub prefetches: bool,
    /// Whether releasing messages and closing counts no delivery. A worker without a database then returns them despite
    /// the delivery limit.
    pub closes_for_free: bool,
    /// Whether groups can read different parts of the source, so that each needs its own bookmark, which must be one
    /// line without tabs. [`Demand::bookmark`] then has a line per group, latest first. Its first tab-separated field is
    /// the bookmark, if any, and its last is the group. A replaced group's line has no others. The slowest group sets the
    /// retention cutoff.
    pub bookmark_per_group: bool,
    /// The groups from which this one takes over. They hold back the retention cutoff only while workers read them.
    pub replaced_groups: Vec<String>,
    /// Set if the broker keeps no order, to the remedy, such as `use a FIFO queue`.
    pub unordered: Option<String>,
    /// Settings that can lose or reorder messages, each with its remedy. The log and `handstamp doctor` show them.
    pub warnings: Vec<String>,
}

/// The messages that wait in the broker. Start from `Backlog::default()` and set what applies.
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct Backlog {
    /// How many wait to be delivered, if the broker tells. If some wait and no worker receives any, the queue is stalled.
    pub messages: Option<u64>,
    /// Whether `messages` can lag by so much that it proves no stall.
    pub is_approximate: bool,
    /// For a broker that keeps acknowledged messages: a position up to which all are acknowledged. The worker stores it
    /// and passes it back as [`Demand::bookmark`].
    pub bookmark: Option<String>,
}

/// A received message.
#[derive(Debug)]
#[non_exhaustive]
pub struct Delivery<R> {
    /// The message. Its payload and headers must not differ between deliveries. `order = key` uses its key.
    pub message: Message,
    /// The handle that settles this delivery.
    pub receipt: R,
    /// The broker's ordering unit. By default, messages of one unit are applied in the order received.
    pub order: Option<Bytes>,
    /// Whether the message may have been delivered before. The worker tracks such messages in the database, to find one
    /// that crashes the process. Set it if the broker does not say.
    pub redelivered: bool,
    /// Whether the message may have been acknowledged before, because the source went back in a log. If it has an id
    /// and a dead letter, open or dropped, the worker only acknowledges it. This costs a query per receive.
    pub reread: bool,
    /// Whether a bookmark shows that the message was processed. The worker only acknowledges it.
    pub processed: bool,
    /// How many deliveries count towards the broker's limit, including this one. The worker moves a message to the
    /// database once half of the limit is spent. Without a count, it moves every redelivered message.
    pub deliveries: Option<u32>,
    /// A delivery limit that this delivery reveals, if the source could not read it for its [`Terms`].
    pub delivery_limit: Option<u32>,
    /// Identifies the broker's copy of the message, if it can be redelivered while the worker holds it. The newer
    /// receipt then replaces the older one. Two messages must never share it, so do not use an id that producers set.
    pub identity: Option<String>,
    /// Why the source could not unwrap the message. The worker parks it, so `message` must contain all of it.
    pub malformed: Option<String>,
}

impl<R> Delivery<R> {
    /// Creates the first delivery of an unordered message.
    pub fn new(message: Message, receipt: R) -> Self {
        Self {
            message,
            receipt,
            order: None,
            redelivered: false,
            reread: false,
            processed: false,
            deliveries: None,
            delivery_limit: None,
            identity: None,
            malformed: None,
        }
    }

    /// Converts the receipt, for a source that wraps another.
    pub fn map_receipt<T>(self, convert: impl FnOnce(R) -> T) -> Delivery<T> {
        let Self {
            message,
            receipt,
            order,
            redelivered,
            reread,
            processed,
            deliveries,
            delivery_limit,
            identity,
            malformed,
        } = self;
        Delivery {
            message,
            receipt: convert(receipt),
            order,
            redelivered,
            reread,
            processed,
            deliveries,
            delivery_limit,
            identity,
            malformed,
        }
    }
}

/// What to do with a delivery.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Settle {
    /// Remove the message. Its effects or its dead letter are committed.
    Ack,
    /// Postpone its redelivery until this long from now.
    Extend(Duration),
    /// Make it available again, in its original order. The worker calls `close` next, so a source that releases
    /// everything there need do nothing.
    Release,
}

/// The result of settling one delivery.
#[derive(Debug)]
pub enum Settled {
    /// The broker accepted the request.
    Done,
    /// The receipt is no longer valid, and the broker may redeliver the message.
    Expired,
    /// The request failed. The worker retries it.
    Failed(SourceError),
}

/// A failure of a source. Its text must contain no secret, and should name the remedy.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum SourceError {
    /// The broker is unreachable or failing.
    #[error("{0}")]
    Unavailable(BoxError),
    /// An operator must act: the queue is missing, the credentials are wrong, or an option cannot be honoured.
    #[error("{0}")]
    Misconfigured(String),
    /// The group is ahead of the bookmark, and has readers that do not report to this database. The worker waits, because
    /// they may have just crashed.
    #[error(
        "group `{0}` is ahead of this database, and has readers that do not use it; if they belong to another environment, \
         give each its own `.group_prefix(…)`"
    )]
    Occupied(String),
    /// The broker deleted unprocessed messages. The worker reports them and keeps receiving.
    #[error("the broker deleted {messages} unprocessed message(s): {cause}")]
    Lost {
        /// How many it deleted.
        messages: u64,
        /// Why, and how to prevent it.
        cause: String,
    },
}

impl SourceError {
    /// Wraps a client's error in [`SourceError::Unavailable`].
    pub fn unavailable(error: impl Into<BoxError>) -> Self {
        Self::Unavailable(error.into())
    }
}
