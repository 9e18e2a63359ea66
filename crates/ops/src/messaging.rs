//! Span attributes from OpenTelemetry's
//! [conventions for Kafka](https://opentelemetry.io/docs/specs/semconv/messaging/kafka/).
//!
//! They are set on the OpenTelemetry span instead of as `tracing` fields, so log lines do not repeat them. The message
//! key is omitted because it often identifies a person.

use std::sync::Arc;

use tracing::Span;
use tracing_opentelemetry::OpenTelemetrySpanExt as _;

use handstamp_core::message::Message;

/// Describes a span that processes `messages`, which come from one topic.
pub(super) fn describe(span: &Span, group: &Arc<str>, messages: &[&Message]) {
    if span.is_disabled() {
        return;
    }
    let Some(position) = messages.first().and_then(|message| message.position()) else { return };
    span.set_attribute("messaging.system", "kafka");
    span.set_attribute("messaging.operation.name", "process");
    span.set_attribute("messaging.operation.type", "process");
    span.set_attribute("messaging.consumer.group.name", Arc::clone(group));
    span.set_attribute("messaging.destination.name", Arc::clone(&position.topic));
    if messages
        .last()
        .and_then(|message| message.position())
        .is_some_and(|last| last.partition == position.partition)
    {
        span.set_attribute("messaging.destination.partition.id", position.partition.to_string());
    }
    if let [message] = messages {
        span.set_attribute("messaging.kafka.offset", position.offset);
        if message.payload().is_none() {
            span.set_attribute("messaging.kafka.message.tombstone", true);
        }
    } else {
        span.set_attribute(
            "messaging.batch.message_count",
            i64::try_from(messages.len()).unwrap_or(i64::MAX),
        );
    }
}

/// Sets the attributes of a batch from the queue `source`, which is named `broker:queue`.
pub(super) fn describe_queue(span: &Span, source: &str, messages: &[&Message]) {
    let Some((broker, queue)) = source.split_once(':').filter(|_| !span.is_disabled()) else { return };
    let system = match broker {
        "sqs" => "aws_sqs",
        "pubsub" => "gcp_pubsub",
        "service-bus" => "servicebus",
        "share-groups" => "kafka",
        other => other,
    };
    span.set_attribute("messaging.system", system.to_owned());
    span.set_attribute("messaging.operation.name", "process");
    span.set_attribute("messaging.operation.type", "process");
    span.set_attribute("messaging.destination.name", queue.to_owned());
    if messages.len() > 1 {
        span.set_attribute(
            "messaging.batch.message_count",
            i64::try_from(messages.len()).unwrap_or(i64::MAX),
        );
    }
}
