//! Each broker's source and sink, against its server. Run them with `tests/external/brokers/run`.

mod calls;
mod conformance;
mod examples;
mod nats;
mod nats_cluster;
mod nats_login;
mod nats_node;
mod nats_operators;
mod nats_sink;
mod operators;
mod outages;
mod outbox;
mod permissions;
mod pubsub;
mod rabbitmq;
mod reader_changes;
mod redis;
mod redis_operators;
mod service_bus;
mod service_bus_limits;
mod sink_batches;
mod sinks;
mod sqs;
mod sqs_options;
