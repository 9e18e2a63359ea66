use std::time::Duration;

use crate::transaction::Isolation;
use handstamp_core::tenant::TenantSource;
use handstamp_flow::start::First;
use handstamp_flow::waiting::TenantLimits;
use handstamp_flow::{FailurePolicy, Millis, OnFailure, OnUnknown, Order, RateLimit, STORE_BATCH};

/// The default `batch` of handlers that write a whole batch at once.
pub(crate) const BULK: usize = 5_000;

/// The options of `#[idempotent]` beyond `consumer` and `key`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[expect(clippy::struct_excessive_bools, reason = "they are independent options")]
pub struct Options {
    pub failures: FailurePolicy,
    pub timeout: Duration,
    pub(crate) has_explicit_order: bool,
    pub order: Order,
    pub batch: Option<usize>,
    pub start_at: StartAt,
    /// `None` for the default, which depends on the key.
    pub(crate) on_tombstone: Option<OnTombstone>,
    pub on_out_of_range: OnOutOfRange,
    pub(crate) on_collision: OnCollision,
    pub(crate) volatile: &'static [&'static str],
    pub(crate) on_late: OnLate,
    /// Whether it has `event_time = key`.
    pub(crate) has_time_in_key: bool,
    pub retention: Option<Duration>,
    pub by_day: bool,
    pub lease: Option<Duration>,
    pub(crate) on_unknown: OnUnknown,
    pub rate_limit: Option<RateLimit>,
    pub workers: Option<u16>,
    /// `workers` without `mode = stored`.
    pub job_workers: Option<u16>,
    /// As the database stores it.
    pub schedule: Option<&'static str>,
    pub forward: &'static [&'static str],
    pub tenant: Option<TenantSource>,
    pub per_tenant: TenantLimits,
    /// Whether the key is `idempotency_key`.
    pub is_request: bool,
    pub upsert: bool,
    /// `None` for the database's default.
    pub(crate) isolation: Option<Isolation>,
}

/// Where a consumer that has never run starts reading.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum StartAt {
    /// At the start of the log.
    Earliest,
    /// At the end of the log: only what is published from now on is read.
    Latest,
}

impl StartAt {
    pub fn first(self) -> First {
        match self {
            Self::Earliest => First::Beginning,
            Self::Latest => First::End,
        }
    }
}

/// The policy for a tombstone when the handler, its key or its filter requires a payload.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum OnTombstone {
    /// Skip and count the message. The offset advances.
    Skip,
    /// Park the message as a dead letter.
    Park,
}

/// The policy for a start offset that is outside the log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum OnOutOfRange {
    /// Halt the partition and report how many offsets are missing.
    Stop,
    /// Resume at the start of the log if Kafka has deleted the offset, and log the gap. An offset beyond the end means
    /// log truncation, which this option does not affect.
    Earliest,
}

/// The policy for a message whose key was already applied with a different payload or message key.
///
/// Payloads are compared by hashes that the inbox stores with the key. JSON is compared by value.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum OnCollision {
    /// Park the message, because two events appear to share a key.
    Park,
    /// Skip the message and report `Disposition::Collision`.
    Skip,
    /// Treat the message as a duplicate without comparing payloads. Saves up to 24 bytes per stored key.
    Off,
}

/// The policy for an event that has an unknown key but is older than pruned keys. It may be a republished duplicate.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum OnLate {
    /// Park the message for an operator to review.
    Park,
    /// Apply the message.
    Apply,
    /// Skip the message and report `Disposition::Expired`.
    Skip,
}

/// The policy for a message that repeatedly causes database failures while others succeed. Typical causes are a
/// long-held lock or a statement that exhausts the server's resources.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum OnStuck {
    /// Retry indefinitely, blocking the messages ordered after it. The log and the health report show a warning.
    Wait,
    /// Park the message as a dead letter.
    Park,
}

impl Options {
    /// Returns the defaults listed in the documentation of `#[idempotent]`.
    #[must_use]
    pub const fn new() -> Self {
        Self {
            failures: FailurePolicy::DEFAULT,
            timeout: Duration::from_secs(30),
            has_explicit_order: false,
            order: Order::Partition,
            batch: None,
            start_at: StartAt::Earliest,
            on_tombstone: None,
            on_out_of_range: OnOutOfRange::Stop,
            on_collision: OnCollision::Park,
            volatile: &[],
            on_late: OnLate::Park,
            has_time_in_key: false,
            retention: None,
            by_day: false,
            lease: None,
            on_unknown: OnUnknown::Park,
            rate_limit: None,
            workers: None,
            job_workers: None,
            schedule: None,
            forward: &[],
            tenant: None,
            per_tenant: TenantLimits::NONE,
            is_request: false,
            upsert: false,
            isolation: None,
        }
    }

    /// Sets the maximum number of attempts per message.
    #[must_use]
    pub const fn attempts(mut self, attempts: u32) -> Self {
        self.failures.attempts = attempts;
        self
    }

    /// Sets how long a `failed` dead letter is retried automatically, in milliseconds. 0 disables these retries.
    #[must_use]
    pub const fn retry_for_ms(mut self, milliseconds: u64) -> Self {
        self.failures.retry_for = if milliseconds == 0 { None } else { Some(Millis(milliseconds)) };
        self
    }

    /// Disables the circuit breaker.
    #[must_use]
    pub const fn without_breaker(mut self) -> Self {
        self.failures.breaker = false;
        self
    }

    /// Sets the timeout for one handler call, in milliseconds.
    #[must_use]
    pub const fn timeout_ms(mut self, milliseconds: u64) -> Self {
        self.timeout = Duration::from_millis(milliseconds);
        self
    }

    /// Sets the policy for messages that fail permanently.
    #[must_use]
    pub const fn on_failure(mut self, on_failure: OnFailure) -> Self {
        self.failures.on_failure = on_failure;
        self
    }

    /// Sets how many dead letters in a row slow the consumer, and how many unrecorded calls pause it. 0 disables both.
    #[must_use]
    pub const fn park_limit(mut self, messages: u32) -> Self {
        self.failures.park_limit = if messages == 0 { None } else { Some(messages) };
        self.failures.unrecorded_limit = self.failures.park_limit;
        self
    }

    /// Sets which messages of a partition are applied in order.
    #[must_use]
    pub const fn order(mut self, order: Order) -> Self {
        self.order = order;
        self.has_explicit_order = true;
        self
    }

    /// Sets the maximum number of messages per transaction. 1 disables batching.
    #[must_use]
    pub const fn batch(mut self, messages: usize) -> Self {
        self.batch = Some(messages);
        self
    }

    /// Sets the batch size unless the attribute specifies one.
    #[must_use]
    pub(crate) fn or_batch(self, messages: usize) -> Self {
        Self { batch: self.batch.or(Some(messages)), ..self }
    }

    /// Returns how many stored messages are processed concurrently, or 0 without `mode = stored` or `workers`.
    pub fn stored_workers<DB: crate::api::Store>(&self) -> usize {
        self.workers.or(self.job_workers).map_or(0, |workers| usize::from(workers).min(DB::WRITERS))
    }

    /// Returns how many of a broker's messages a transaction takes. Storing them calls no handler.
    pub fn broker_batch_size(&self) -> usize {
        self.batch_size().max(if self.workers.is_some() { STORE_BATCH } else { 1 })
    }

    /// Returns the maximum number of handler calls per transaction.
    pub fn batch_size(&self) -> usize {
        self.batch.unwrap_or(1)
    }

    /// Sets where a new consumer starts reading.
    #[must_use]
    pub const fn start_at(mut self, start_at: StartAt) -> Self {
        self.start_at = start_at;
        self
    }

    /// Sets the policy for tombstones that the handler cannot accept.
    #[must_use]
    pub const fn on_tombstone(mut self, on_tombstone: OnTombstone) -> Self {
        self.on_tombstone = Some(on_tombstone);
        self
    }

    /// Sets the policy for a known key with a different payload.
    #[must_use]
    pub const fn on_collision(mut self, on_collision: OnCollision) -> Self {
        self.on_collision = on_collision;
        self
    }

    /// Sets the JSON pointers of the members that the collision check ignores.
    #[must_use]
    pub const fn volatile(mut self, pointers: &'static [&'static str]) -> Self {
        self.volatile = pointers;
        self
    }

    /// Sets the policy for events older than pruned keys.
    #[must_use]
    pub const fn on_late(mut self, on_late: OnLate) -> Self {
        self.on_late = on_late;
        self
    }

    /// Declares that each key supplies its event's time.
    #[must_use]
    pub const fn time_in_key(mut self) -> Self {
        self.has_time_in_key = true;
        self
    }

    /// Sets the policy for a message that repeatedly causes database failures while others succeed.
    #[must_use]
    pub const fn on_stuck(mut self, on_stuck: OnStuck) -> Self {
        self.failures.parks_stuck = matches!(on_stuck, OnStuck::Park);
        self
    }

    /// Sets the minimum key retention, in milliseconds.
    #[must_use]
    pub const fn retention_ms(mut self, milliseconds: u64) -> Self {
        self.retention = Some(Duration::from_millis(milliseconds));
        self
    }

    /// Stores keys in daily tables, by the timestamp in their version 7 UUID.
    #[must_use]
    pub const fn by_day(mut self) -> Self {
        self.by_day = true;
        self
    }

    /// Declares that the handler calls an external service, and sets the lease duration in milliseconds.
    #[must_use]
    pub const fn lease_ms(mut self, milliseconds: u64) -> Self {
        self.lease = Some(Duration::from_millis(milliseconds));
        self
    }

    /// Sets the policy for an external call whose outcome is unknown.
    #[must_use]
    pub const fn on_unknown(mut self, on_unknown: OnUnknown) -> Self {
        self.on_unknown = on_unknown;
        self
    }

    /// Limits the external calls that all processes start in a period, in milliseconds.
    ///
    /// # Panics
    /// If either is 0.
    #[must_use]
    pub const fn rate_limit(mut self, calls: u32, period_ms: u64) -> Self {
        assert!(calls > 0 && period_ms > 0, "a rate limit needs at least one call and one millisecond");
        self.rate_limit = Some(RateLimit { calls, period: Millis(period_ms) });
        self
    }

    /// Persists messages first, then processes up to `workers` of them concurrently.
    #[must_use]
    pub const fn stored(mut self, workers: u16) -> Self {
        self.workers = Some(workers);
        self
    }

    /// Runs up to `workers` enqueued jobs concurrently.
    #[must_use]
    pub const fn job_workers(mut self, workers: u16) -> Self {
        self.job_workers = Some(workers);
        self
    }

    /// Sets the schedule, in the form that the attribute has checked and encoded.
    #[must_use]
    pub const fn schedule(mut self, encoded: &'static str) -> Self {
        self.schedule = Some(encoded);
        self
    }

    /// Sets the headers that the handler's events, jobs and timers inherit from its message.
    #[must_use]
    pub const fn forward(mut self, headers: &'static [&'static str]) -> Self {
        self.forward = headers;
        self
    }

    /// Sets where a message has its tenant.
    #[must_use]
    pub const fn tenant(mut self, source: TenantSource) -> Self {
        self.tenant = Some(source);
        self
    }

    /// Limits how many of one tenant's messages all processes run at once.
    #[must_use]
    pub const fn tenant_running(mut self, messages: u32) -> Self {
        self.per_tenant.running = Some(messages);
        self
    }

    /// Like [`Self::rate_limit`], for each tenant.
    #[must_use]
    pub const fn tenant_rate_limit(mut self, calls: u32, period_ms: u64) -> Self {
        self.per_tenant.rate_limit = self.rate_limit(calls, period_ms).rate_limit;
        self
    }

    /// Declares that the handler answers requests. Their caller gets every failure, so nothing is parked.
    #[must_use]
    pub const fn request(mut self) -> Self {
        self.is_request = true;
        self.on_failure(OnFailure::Block).on_collision(OnCollision::Skip).on_late(OnLate::Apply).batch(1)
    }

    /// Disables key storage. The handler may be called again for an event that it already applied.
    #[must_use]
    pub const fn upsert(mut self) -> Self {
        self.upsert = true;
        self
    }

    /// Sets the isolation level of the handler's transactions, instead of the database's default.
    #[must_use]
    pub const fn isolation(mut self, isolation: Isolation) -> Self {
        self.isolation = Some(isolation);
        self
    }

    /// Sets the policy for a start offset that is outside the log.
    #[must_use]
    pub const fn on_out_of_range(mut self, on_out_of_range: OnOutOfRange) -> Self {
        self.on_out_of_range = on_out_of_range;
        self
    }
}

impl Default for Options {
    fn default() -> Self {
        Self::new()
    }
}
