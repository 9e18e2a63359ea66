//! Each broker's source and sink, against its server. Run them with `tests/external/brokers/run`.

mod calls;
mod conformance;
mod examples;
mod outbox;
mod pubsub;
mod rabbitmq;
mod redis;
mod sinks;
mod sqs;
