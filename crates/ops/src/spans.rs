use std::sync::Arc;

use tracing::Span;
use tracing::field::Empty;

use handstamp_core::message::Message;

/// Creates the span of one transaction, from acquiring a connection to the commit. The handler runs inside it.
///
/// A batch has one span, which covers `offset` to `last_offset`. A batch of several partitions names none of them.
#[cfg_attr(not(feature = "otel"), expect(unused_variables, reason = "only OpenTelemetry records the group"))]
pub fn apply(consumer: &'static str, group: &Arc<str>, messages: &[&Message], attempt: u32) -> Span {
    let first = messages.first().and_then(|message| message.position());
    let last = messages.last().and_then(|message| message.position());
    let range = first.zip(last).filter(|(first, last)| first.partition == last.partition);
    let span = tracing::info_span!(
        "handstamp.apply",
        otel.kind = Empty,
        consumer,
        topic = first.map(|position| &*position.topic),
        partition = range.map(|(first, _)| first.partition),
        offset = range.map(|(first, _)| first.offset),
        last_offset = range.map(|(_, last)| last.offset),
        messages = messages.len(),
        attempt,
    );
    #[cfg(feature = "otel")]
    super::messaging::describe(&span, group, messages);
    #[cfg(feature = "otel")]
    handstamp_core::trace::link_to_producers(&span, messages);
    span
}

/// Returns the span of a batch whose messages come from the queue `source`.
pub fn queue(consumer: &'static str, source: &Arc<str>, messages: &[&Message], attempt: u32) -> Span {
    let span = apply(consumer, source, messages, attempt);
    span.record("topic", &**source);
    #[cfg(feature = "otel")]
    super::messaging::describe_queue(&span, source, messages);
    span
}
