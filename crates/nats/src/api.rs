//! The parts of JetStream's JSON API that the source and sink read. Durations are in nanoseconds, and a limit that is
//! zero or negative does not apply.

use std::fmt;
use std::time::Duration;

use handstamp_core::source::SourceError;
use serde::Deserialize;
use serde::de::{DeserializeOwned, IgnoredAny};
use time::OffsetDateTime;
use time::format_description::well_known::Rfc3339;

/// An error that JetStream returned.
#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub(crate) struct ApiError {
    /// The class of the error, as in HTTP.
    pub code: u16,
    pub err_code: u32,
    pub description: String,
}

impl ApiError {
    pub const ACCOUNT_FULL: u32 = 10_002;
    pub const CONSUMER_NOT_FOUND: u32 = 10_014;
    pub const MESSAGE_NOT_FOUND: u32 = 10_037;
    pub const NOT_ENABLED_FOR_ACCOUNT: u32 = 10_039;
    pub const STREAM_NOT_FOUND: u32 = 10_059;
    pub const NOT_ENABLED: u32 = 10_076;
    pub const STORE_FAILED: u32 = 10_077;
    pub const STREAM_SEALED: u32 = 10_109;
    pub const CONSUMER_EXISTS: u32 = 10_148;
    pub const INVALID_RESET: u32 = 10_204;

    pub fn classify(self) -> SourceError {
        let remedy = match (self.err_code, self.code) {
            (Self::STREAM_NOT_FOUND, _) => "create the stream, or check its name and the user's account",
            (Self::NOT_ENABLED | Self::NOT_ENABLED_FOR_ACCOUNT, _) => {
                "enable JetStream for the user's account"
            }
            (_, 400) => "check the source's options against the stream's settings and the account's limits",
            _ => return SourceError::unavailable(format!("JetStream request failed: {self}")),
        };
        SourceError::Misconfigured(format!("JetStream refused the request: {self}; {remedy}"))
    }
}

impl fmt::Display for ApiError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} (error {})", self.description, self.err_code)
    }
}

#[derive(Deserialize)]
pub(crate) struct StreamInfo {
    pub created: String,
    pub config: StreamConfig,
    pub state: StreamState,
    mirror: Option<Origin>,
    #[serde(default)]
    sources: Vec<Origin>,
}

impl StreamInfo {
    /// Returns how long ago the stream had every message of the streams that it copies, or `None` if it lags.
    pub fn staleness(&self) -> Option<Duration> {
        self.mirror.iter().chain(&self.sources).try_fold(Duration::ZERO, |longest, origin| {
            let silence = Duration::from_nanos(origin.active.try_into().ok()?);
            (origin.lag == 0 && origin.error.is_none()).then(|| longest.max(silence))
        })
    }
}

/// A stream that another one copies.
#[derive(Deserialize)]
struct Origin {
    lag: u64,
    /// How long ago it last responded, or -1.
    active: i64,
    error: Option<IgnoredAny>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
pub(crate) struct StreamConfig {
    pub retention: String,
    pub storage: String,
    pub discard: String,
    pub persist_mode: String,
    pub mirror: Option<IgnoredAny>,
    pub num_replicas: u32,
    pub max_age: i64,
    pub max_msgs: i64,
    pub max_bytes: i64,
    pub max_msgs_per_subject: i64,
    pub discard_new_per_subject: bool,
}

#[derive(Deserialize)]
pub(crate) struct StreamState {
    pub messages: u64,
    pub first_ts: String,
    pub first_seq: u64,
    pub last_seq: u64,
}

/// How long a reader counts as live after its last message. A worker that restarts after a crash waits for longer.
const LIVE_FOR: time::Duration = time::Duration::seconds(15);

#[derive(Deserialize)]
pub(crate) struct ConsumerInfo {
    pub created: String,
    /// The server's time.
    #[serde(default)]
    pub ts: String,
    pub config: ConsumerConfig,
    pub delivered: Sequences,
    /// Every delivery up to this one is acknowledged.
    pub ack_floor: Sequences,
    pub num_ack_pending: u64,
    /// The number of messages that were never delivered.
    pub num_pending: u64,
    /// The number of pull requests that wait for messages.
    #[serde(default)]
    pub num_waiting: u64,
    #[serde(default)]
    pub paused: bool,
    #[serde(default)]
    pub priority_groups: Vec<PriorityGroupState>,
}

impl ConsumerInfo {
    /// Returns the stream sequence at which the consumer started. It is an estimate if the settings do not say.
    pub fn start(&self) -> u64 {
        if self.config.starts_at_sequence() {
            return self.config.opt_start_seq.max(1);
        }
        self.delivered.stream_seq.saturating_sub(self.delivered.consumer_seq) + 1
    }

    /// Returns whether a client is reading. The server fills a busy one's pulls at once, so none of those waits.
    pub fn has_reader(&self) -> bool {
        let parse = |time: &str| OffsetDateTime::parse(time, &Rfc3339).ok();
        let is_recent = |sequences: &Sequences| {
            let times = parse(&self.ts).zip(sequences.last_active.as_deref().and_then(parse));
            times.is_some_and(|(now, active)| now - active < LIVE_FOR)
        };
        self.num_waiting > 0
            || is_recent(&self.delivered)
            || is_recent(&self.ack_floor)
            || self.priority_groups.iter().any(|group| !group.pinned_client_id.is_empty())
    }

    /// Returns whether every message for the consumer is acknowledged.
    pub fn is_drained(&self) -> bool {
        // The counts come from the leader's memory and the sequences from its store. They disagree during a reset.
        self.num_pending == 0
            && self.num_ack_pending == 0
            && self.ack_floor.consumer_seq == self.delivered.consumer_seq
    }

    /// Returns the stream sequence up to which the consumer needs no message.
    pub fn floor(&self) -> u64 {
        // A replicated consumer's own floor is 0 until its first acknowledgement, wherever it started.
        let skipped = if self.delivered.consumer_seq == 0 { self.delivered.stream_seq } else { 0 };
        self.ack_floor.stream_seq.max(self.config.opt_start_seq.saturating_sub(1)).max(skipped)
    }
}

/// All of a consumer's settings, including those that [`ConsumerConfig`] omits.
#[derive(Deserialize)]
pub(crate) struct RawConsumerInfo {
    pub config: serde_json::Map<String, serde_json::Value>,
}

#[derive(Default, Deserialize, PartialEq)]
#[serde(default)]
pub(crate) struct ConsumerConfig {
    pub deliver_policy: String,
    pub opt_start_seq: u64,
    pub ack_policy: String,
    pub ack_wait: i64,
    pub backoff: Vec<i64>,
    pub max_deliver: i64,
    pub filter_subject: String,
    pub filter_subjects: Vec<String>,
    pub deliver_subject: String,
    pub headers_only: bool,
    pub mem_storage: bool,
    pub inactive_threshold: i64,
    pub max_batch: i64,
    pub max_bytes: i64,
    pub max_expires: i64,
    pub priority_groups: Vec<String>,
    pub priority_policy: String,
    pub priority_timeout: i64,
}

impl ConsumerConfig {
    /// Returns whether the server delivers to one client at a time.
    pub fn is_pinned(&self) -> bool {
        self.priority_policy == "pinned_client"
    }

    /// Returns whether the settings say which message was the first.
    pub fn starts_at_sequence(&self) -> bool {
        matches!(self.deliver_policy.as_str(), "all" | "by_start_sequence")
    }

    pub fn filters(&self) -> impl Iterator<Item = &String> {
        self.filter_subjects.iter().chain([&self.filter_subject]).filter(|filter| !filter.is_empty())
    }
}

#[derive(Deserialize)]
pub(crate) struct Sequences {
    pub consumer_seq: u64,
    pub stream_seq: u64,
    /// When they last advanced. The server forgets it when it restarts.
    pub last_active: Option<String>,
}

#[derive(Deserialize)]
pub(crate) struct PriorityGroupState {
    #[serde(default)]
    pub pinned_client_id: String,
}

#[derive(Deserialize)]
pub(crate) struct MessageResponse {
    pub message: StoredMessage,
}

#[derive(Deserialize)]
pub(crate) struct StoredMessage {
    pub seq: u64,
    pub time: String,
}

/// A stream's confirmation that it has stored a message, now or earlier.
#[derive(Deserialize)]
pub(crate) struct PublishAck {
    pub stream: String,
    pub seq: u64,
}

/// Parses a response, which is either a `T` or an error.
pub(crate) fn parse<T: DeserializeOwned>(payload: &[u8]) -> serde_json::Result<Result<T, ApiError>> {
    #[derive(Deserialize)]
    struct Envelope {
        error: Option<ApiError>,
    }

    match serde_json::from_slice::<Envelope>(payload)?.error {
        Some(error) => Ok(Err(error)),
        None => serde_json::from_slice(payload).map(Ok),
    }
}
