//! Checks the settings of a stream and its consumer.

use std::collections::BTreeSet;
use std::time::Duration;

use handstamp_core::source::Terms;

use crate::api::{ConsumerConfig, ConsumerInfo, StreamConfig};

/// The server's default `ack_wait`.
const DEFAULT_ACK_WAIT: Duration = Duration::from_secs(30);

/// Converts a duration that applies only if it is positive.
pub(crate) fn duration(nanoseconds: i64) -> Option<Duration> {
    u64::try_from(nanoseconds).ok().filter(|nanoseconds| *nanoseconds > 0).map(Duration::from_nanos)
}

/// Returns the shortest time after which the server takes a message or the pin away from a silent worker.
pub(crate) fn hold(consumer: &ConsumerConfig) -> Duration {
    let deadlines = consumer.backoff.iter().copied().chain([consumer.ack_wait, consumer.priority_timeout]);
    deadlines.filter_map(duration).min().unwrap_or(DEFAULT_ACK_WAIT)
}

/// Returns whether only a deleted message leaves a gap in the stream sequence. A mirror may filter its origin.
pub(crate) fn delivers_every_sequence(stream: &StreamConfig, consumer: &ConsumerConfig) -> bool {
    stream.retention == "limits"
        && stream.mirror.is_none()
        && consumer.deliver_policy != "last_per_subject"
        && consumer.filters().next().is_none()
}

/// Returns the reason if the source cannot read this consumer without losing messages.
pub(crate) fn check(
    consumer: &ConsumerConfig,
    subjects: &BTreeSet<String>,
    needs_order: bool,
) -> Result<(), &'static str> {
    let has_other_filters = !subjects.is_empty()
        && consumer.filters().collect::<BTreeSet<_>>() != subjects.iter().collect::<BTreeSet<_>>();
    let refusals = [
        (!consumer.deliver_subject.is_empty(), "is a push consumer; name a pull consumer"),
        (
            consumer.ack_policy != "explicit",
            "does not acknowledge messages one by one; recreate it with `ack_policy: explicit`",
        ),
        (consumer.max_deliver > 0, "silently skips a message after `max_deliver` deliveries; set it to -1"),
        (
            needs_order && consumer.is_pinned() && !consumer.starts_at_sequence(),
            "could be reset to before its start; recreate it with `deliver_policy: all` or `by_start_sequence`",
        ),
        (consumer.headers_only, "delivers no payloads; unset `headers_only`"),
        (
            has_other_filters,
            "filters other subjects than `NatsStream::subject` names; edit the consumer, or name a new one",
        ),
    ];
    refusals.into_iter().find(|(applies, _)| *applies).map_or(Ok(()), |(_, reason)| Err(reason))
}

pub(crate) fn terms(
    stream: &StreamConfig,
    consumer: &ConsumerInfo,
    is_clustered: bool,
    needs_order: bool,
) -> Terms {
    let config = &consumer.config;
    let discards_old = stream.discard == "old" && (stream.max_msgs > 0 || stream.max_bytes > 0);
    let warnings = [
        (
            stream.storage == "memory",
            "the stream is lost when its servers stop; recreate it with `storage: file`",
        ),
        (
            stream.persist_mode == "async",
            "the stream confirms messages before it writes them; recreate it without `persist_mode: async`",
        ),
        (
            is_clustered && stream.num_replicas < 3,
            "the stream does not tolerate the failure of a server; set `num_replicas: 3`",
        ),
        (discards_old, "the stream deletes unprocessed messages when it is full; set `discard: new`"),
        (
            stream.max_msgs_per_subject > 0 && !stream.discard_new_per_subject,
            "the stream deletes a subject's unprocessed messages at `max_msgs_per_subject`; set `discard_new_per_subject`",
        ),
        (
            config.inactive_threshold > 0,
            "the server deletes the consumer while no worker reads; unset `inactive_threshold`",
        ),
        (
            config.mem_storage,
            "the consumer loses its position when its servers stop; recreate it without `mem_storage`",
        ),
        (consumer.paused, "the consumer is paused on the server; run `nats consumer resume`"),
        (
            config.is_pinned() && !needs_order,
            "only one worker reads at a time; for all to read, use a consumer without `priority_policy: pinned_client`",
        ),
    ];
    let mut terms = Terms::default();
    terms.hold = Some(hold(config));
    terms.window = duration(stream.max_age);
    terms.unordered =
        (!config.is_pinned()).then(|| "use a consumer with `priority_policy: pinned_client`".to_owned());
    terms.warnings =
        warnings.into_iter().filter(|(applies, _)| *applies).map(|(_, text)| text.to_owned()).collect();
    terms
}
