//! Message consumers, background jobs, cron schedules, webhooks, idempotent HTTP requests and a transactional
//! outbox, on PostgreSQL or SQLite.
//!
//! Brokers redeliver, clients retry and workers crash. Add one attribute to a handler, and its database writes are
//! still applied once. This handler reads Kafka; [jobs](docs::jobs), schedules and requests need no broker.
//!
//! ```no_run
//! use handstamp::{Json, Kafka, Worker, idempotent};
//! use sqlx::{PgConnection, PgPool};
//!
//! #[derive(serde::Deserialize)]
//! struct Deposit {
//!     account_id: i64,
//!     amount: i64,
//! }
//!
//! #[idempotent(consumer = "wallet-credits", key = header("event_id"))]
//! async fn credit(Json(d): Json<Deposit>, conn: &mut PgConnection) -> sqlx::Result<()> {
//!     let deposit = "INSERT INTO accounts (id, balance) VALUES ($1, $2)
//!                    ON CONFLICT (id) DO UPDATE SET balance = accounts.balance + $2";
//!     sqlx::query(deposit)
//!         .bind(d.account_id)
//!         .bind(d.amount)
//!         .execute(conn)
//!         .await?;
//!     Ok(())
//! }
//!
//! # async fn run() -> Result<(), Box<dyn std::error::Error>> {
//! let pool = PgPool::connect(&std::env::var("DATABASE_URL")?).await?;
//! handstamp::migrate(&pool).await?;
//! Worker::builder(pool).kafka(Kafka::from_env()?).consume::<credit>("wallet.deposits").run().await?;
//! # Ok(()) }
//! ```
//!
//! [`#[idempotent]`](idempotent) turns a function into a handler. The message's key, the handler's writes and
//! the consumer's progress commit in one *inbox transaction*. A [`Worker`] reads Kafka or a queue, and acknowledges
//! after that transaction. [`apply()`] runs the same handler for a message from another source.
//!
//! The [manual](docs) starts at [`docs::getting_started`].
//!
//! # Guarantee
//!
//! If the handler returns `Ok`, its writes are applied exactly once per consumer and key, through any sequence
//! of process kills, evictions, broker disconnects and database crashes. This holds as long as the database
//! keeps the commits that it acknowledged, keys are retained for longer than a message can be redelivered, and
//! a key identifies one event.
//!
//! Effects outside the database happen at least once, with a stable [`Inbox::idempotency_key`] and an optional
//! [lease](docs::external_calls). See also [`docs::limitations`].
//!
//! # Outcomes
//!
//! | Message | Default outcome |
//! |---|---|
//! | Has a new key | [`Disposition::Applied`] |
//! | Has a known key | Skipped: [`Disposition::Duplicate`] |
//! | Does not match `when` | Skipped: [`Disposition::Filtered`] |
//! | Has an old [version](docs::versions) | Skipped: [`Disposition::Stale`] |
//! | Arrives with `mode = stored` | Persisted and processed later: [`Disposition::Stored`] |
//! | Is unreadable, reuses a key with another payload, or is [rejected](reject) | Parked as a dead letter |
//! | Fails in the handler | Retried, then parked |
//! | Fails because of the database | Retried indefinitely |
//!
//! `on_failure = block` keeps retrying instead of parking, and `on_failure = stop` stops the worker. Under every
//! policy, a handler that ends its own transaction stops the worker and leaves dead letters
//! ([`WorkerError::TransactionEnded`]). [`docs::failures`] covers all reasons for parking, and replay.
//!
//! # Common tasks
//!
//! | Task | See |
//! |---|---|
//! | Create the tables | [`migrate()`], [`migration_sql`] |
//! | Identify and decode events | [`docs::keys`], [`docs::formats`] |
//! | Publish events | [`Inbox::publish`] in a handler, [`Outbox`] in your own transactions |
//! | Take a retried POST | [`docs::requests`] |
//! | Run work after a commit, or at a time | [`docs::jobs`], [`docs::timers`], [`docs::schedules`] |
//! | Run beside an API | [`WorkerBuilder::run_with`], [`Health::is_serving`] |
//! | Increase throughput | [`docs::batching`], [`docs::scaling`] |
//! | Test a handler | [`docs::testing`] |
//! | Deploy | [`docs::operations`], [`docs::retention`], [`docs::upgrading`] |
//! | Monitor | [`WorkerBuilder::health`], [`WorkerBuilder::observe`], [`docs::metrics`], [`docs::runbook`] |
//!
//! # Features
//!
//! `kafka` and `postgres` are enabled by default. [`docs::features`] lists the others.
#![deny(missing_docs)]
#![cfg_attr(
    not(any(feature = "postgres", feature = "sqlite")),
    allow(dead_code, reason = "no worker can be built")
)]

mod context;
// The conformance suite uses `#[idempotent]`, which names this crate.
extern crate self as handstamp;

#[doc(hidden)]
#[path = "private.rs"]
pub mod __private;
mod avro;
mod batch;
mod direct;
#[cfg(doc)]
pub mod docs;
mod error;
#[cfg(feature = "kafka")]
mod log;
mod notice;
mod outbox;
#[cfg(feature = "kafka")]
mod predecessor;
mod queue;
mod request;
mod startup;
#[cfg(feature = "testing")]
pub mod testing;
mod worker;

/// The `handstamp` command line, to embed in your own binary.
#[cfg(feature = "cli")]
pub mod cli {
    #[doc(inline)]
    pub use handstamp_cli::main;
}

pub use direct::{apply, apply_in, apply_in_with_state, apply_with_state};
pub use error::WorkerError;
#[cfg(feature = "avro")]
#[doc(inline)]
pub use handstamp_avro::SchemaRegistry;
#[doc(inline)]
pub use handstamp_core::key::{Key, KeyError};
#[cfg(feature = "protobuf")]
#[doc(inline)]
pub use handstamp_core::message::Protobuf;
#[doc(inline)]
pub use handstamp_core::message::{
    CloudEvent, EventId, FromMessage, FromRef, Headers, HeadersIter, Json, Message, MessageBuilder,
    MessageKey, Payload, Period, Position, State, Text,
};
#[doc(inline)]
pub use handstamp_core::record::{PublishError, Record, RecordBytes};
#[doc(inline)]
pub use handstamp_core::sink::{self, Sink};
#[doc(inline)]
pub use handstamp_core::source::{self, Source};
#[cfg(feature = "http")]
#[doc(inline)]
pub use handstamp_http::{
    Endpoint, InvalidSecret, ScopeFromExtractor, Signature, Verifier, VerifyError, Webhook, endpoint,
    endpoint_with_state, webhook, webhook_with_state,
};
#[doc(inline)]
pub use handstamp_inbox::api::Next;
#[doc(inline)]
pub use handstamp_inbox::api::confirm_call;
#[doc(inline)]
pub use handstamp_inbox::api::effects::Call;
#[cfg(feature = "postgres")]
#[doc(inline)]
pub use handstamp_inbox::api::effects::{Effect, EffectArguments, Effects};
#[doc(inline)]
pub use handstamp_inbox::api::follow_up::{
    AsConnection, AsTransaction, InvalidSchedule, Job, JobHandler, JobKey, Schedule, Timer, TimerAction,
};
#[doc(inline)]
pub use handstamp_inbox::api::handler::Handler;
#[cfg(feature = "sea-orm")]
#[doc(inline)]
pub use handstamp_inbox::api::orm::SeaOrmConnection;
#[doc(inline)]
pub use handstamp_inbox::api::request::{Caller, PathParams, Reply, Request, RequestHandler, Scope};
#[doc(inline)]
pub use handstamp_inbox::api::{Access, Inbox, Limits, Store};
#[doc(inline)]
pub use handstamp_inbox::apply::{Disposition, stored_result};
#[doc(inline)]
pub use handstamp_inbox::failure::{
    BoxError, Failure, FailureKind, NotSent, Postponed, Rejection, RetryAfter, not_sent, postpone, reject,
    retry_after,
};
#[doc(inline)]
pub use handstamp_inbox::jobs::{
    JobCancellation, JobFailure, JobRef, JobState, JobStatus, ResubmissionRefused,
};
#[doc(inline)]
pub use handstamp_inbox::migrate::{migrate, migration_sql, require_migrated};
#[doc(inline)]
pub use handstamp_inbox::timers::TimerName;
#[cfg(feature = "kafka")]
#[doc(inline)]
pub use handstamp_kafka::{Kafka, KafkaConfigError, OAuthToken, Partitioner, Publisher};
#[cfg(feature = "kafka")]
pub use handstamp_macros::consumers;
pub use handstamp_macros::idempotent;
#[cfg(feature = "nats")]
#[doc(inline)]
pub use handstamp_nats::{NatsEndpoint, NatsSink, NatsStream};
#[doc(inline)]
pub use handstamp_ops::health::{
    Health, HealthReport, OutboxHealth, PartitionHealth, PartitionState, Problem, QueueHealth, Warning,
};
#[cfg(feature = "pubsub")]
#[doc(no_inline)]
pub use handstamp_pubsub::google_cloud_auth;
#[cfg(feature = "pubsub")]
#[doc(inline)]
pub use handstamp_pubsub::{PubSub, PubSubSink};
#[cfg(feature = "rabbitmq")]
#[doc(inline)]
pub use handstamp_rabbitmq::{RabbitMq, RabbitMqSink};
#[cfg(feature = "redis")]
#[doc(inline)]
pub use handstamp_redis::{RedisSink, RedisStream};
#[cfg(feature = "service-bus")]
#[doc(inline)]
pub use handstamp_service_bus::{ServiceBus, ServiceBusSink};
#[cfg(feature = "share-groups")]
#[doc(inline)]
pub use handstamp_share_groups::ShareGroup;
#[cfg(feature = "sns")]
#[doc(inline)]
pub use handstamp_sqs::SnsSink;
#[cfg(feature = "sns")]
#[doc(no_inline)]
pub use handstamp_sqs::aws_sdk_sns;
#[cfg(feature = "sqs")]
#[doc(inline)]
pub use handstamp_sqs::{Sqs, SqsSink};
#[cfg(feature = "sqs")]
#[doc(no_inline)]
pub use handstamp_sqs::{aws_config, aws_sdk_sqs};
#[doc(no_inline)]
pub use metrics;
pub use notice::Notice;
pub use outbox::Outbox;
#[cfg(feature = "kafka")]
pub use predecessor::Predecessor;
pub use request::{respond, respond_with_state};
#[cfg(feature = "kafka")]
pub use worker::{ConsumerList, Listed};
pub use worker::{Shutdown, Worker, WorkerBuilder};

/// Runs the README's examples as doctests.
#[cfg(doctest)]
#[doc = include_str!("../../README.md")]
struct Readme;

/// Tests the attribute reference here, because the macro crate cannot depend on this one.
#[cfg(doctest)]
#[doc = include_str!(concat!(env!("HANDSTAMP_DOCS"), "/reference/attribute.md"))]
struct Manual;
