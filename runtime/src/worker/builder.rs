use std::fmt;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use sqlx::Pool;

use super::config::WorkerConfig;
use super::run::Run;
use super::server::{Server, Shutdown};
use super::shutdown::Signal;
use super::sink::AnySink;
use crate::error::WorkerError;
use crate::notice::Notice;
use crate::outbox::Outbox;
use handstamp_core::error::BoxError;
use handstamp_core::message::{Arguments, Provides};
use handstamp_core::sink::Sink;
use handstamp_core::source::Source;
use handstamp_inbox::api::handler::Handler;
use handstamp_inbox::api::{DatabaseOf, Limits, NeedsOf, Store};
use handstamp_inbox::apply::Consumer;
use handstamp_ops::Intervals;
use handstamp_ops::health::Health;

/// Reads Kafka topics and queues, and applies each message once.
///
/// ```no_run
/// use handstamp::{Json, Kafka, Worker, idempotent};
/// # use sqlx::{PgConnection, PgPool};
/// # #[derive(serde::Deserialize)] struct Deposit { account_id: i64, amount: i64 }
///
/// #[idempotent(consumer = "wallet-credits", key = header("event_id"))]
/// async fn credit(Json(d): Json<Deposit>, conn: &mut PgConnection) -> sqlx::Result<()> {
///     sqlx::query("INSERT INTO deposits (account, amount) VALUES ($1, $2)")
///         .bind(d.account_id).bind(d.amount).execute(conn).await?;
///     Ok(())
/// }
///
/// # async fn f(pool: PgPool) -> Result<(), Box<dyn std::error::Error>> {
/// Worker::builder(pool)
///     .kafka(Kafka::from_env()?)
///     .consume::<credit>("wallet.deposits")
///     .run()
///     .await?;
/// # Ok(()) }
/// ```
#[derive(Debug)]
pub enum Worker {}

impl Worker {
    /// Starts building a worker that writes the inbox and the handlers' changes through `pool`.
    ///
    /// The pool needs one connection per concurrent transaction, two spare connections, and one for each of the
    /// `workers` of jobs and stored messages. A handler with `effect = lease(…)` needs one for all its `workers`. If the
    /// application shares the pool, see [`WorkerBuilder::max_connections`].
    pub fn builder<DB: Store>(pool: Pool<DB>) -> WorkerBuilder<DB, ()> {
        WorkerBuilder {
            state: (),
            config: WorkerConfig {
                pool,
                consumers: Vec::new(),
                #[cfg(feature = "kafka")]
                log: crate::log::LogConfig::new(),
                queues: Vec::new(),
                group_prefix: String::new(),
                elsewhere: Vec::new(),
                sinks: Vec::new(),
                enqueued: Vec::new(),
                limits: Vec::new(),
                refusal: None,
                has_outbox: false,
                writer: Arc::default(),
                has_server: false,
                max_connections: None,
                intervals: Intervals::default(),
                sweep_every: None,
                archive: None,
                observers: Vec::new(),
                health: Health::default(),
            },
            shutdown: None,
        }
    }
}

/// Configures and runs a worker. `S` is the type of its state.
#[must_use = "a worker does nothing before `.run().await`"]
pub struct WorkerBuilder<DB: Store, S> {
    state: S,
    pub(super) config: WorkerConfig<DB>,
    shutdown: Option<Signal>,
}

impl<DB: Store, S> WorkerBuilder<DB, S> {
    /// Sets the state that supplies the `State<…>` arguments of handlers added after this call.
    pub fn state<T>(self, state: T) -> WorkerBuilder<DB, T> {
        WorkerBuilder { state, config: self.config, shutdown: self.shutdown }
    }

    /// Runs the handler `H` for the messages of a queue. See [`docs::sources`](crate::docs::sources).
    ///
    /// A handler may read several queues and topics. It applies an event that arrives on more than one of them once.
    pub fn consume_from<H>(mut self, source: impl Source) -> Self
    where
        H: Handler<Arguments: Arguments>,
        DB: Serves<DatabaseOf<H>>,
        S: Provides<NeedsOf<H>>,
    {
        let consumer = self.add::<H>();
        self.config.queues.push((consumer, crate::queue::erase(source)));
        self
    }

    /// Puts `prefix` before the name of every group, so that environments can share a broker: `.group_prefix("staging-")`.
    ///
    /// It applies to Kafka's consumer groups and share groups, Redis's groups and JetStream's durable consumers, but not to
    /// the group of a predecessor. A consumer whose group changes resumes from the database's progress.
    pub fn group_prefix(mut self, prefix: impl Into<String>) -> Self {
        self.config.group_prefix = prefix.into();
        self
    }

    /// Names the consumers that read this worker's topics or queues in other deployments with the same database.
    ///
    /// A new consumer does not start while another one of its topic is missing from the worker, because it may be that
    /// one under a new name. The consumers in this list do not count as missing.
    pub fn deployed_elsewhere(mut self, consumers: impl IntoIterator<Item = impl Into<String>>) -> Self {
        self.config.elsewhere.extend(consumers.into_iter().map(Into::into));
        self
    }

    /// Replaces `workers`, `rate_limit` or `per_tenant` in the attribute of `H`, so that they can change without a rebuild. Call it
    /// before adding the handler.
    ///
    /// Give every process the same rates and the same `running`, because each enforces its own. The worker refuses to start
    /// with a value that the attribute would refuse.
    pub fn limits_for<H: Handler>(mut self, limits: Limits) -> Self {
        if self.config.consumers.iter().any(|consumer| consumer.name() == H::CONSUMER) {
            let text =
                format!("`limits_for` follows consumer `{}`; call it before adding the handler", H::CONSUMER);
            self.config.refusal.get_or_insert(text);
        }
        self.config.limits.push((H::CONSUMER, limits));
        self
    }

    pub(super) fn add<H>(&mut self) -> Arc<Consumer<DB>>
    where
        H: Handler<Arguments: Arguments>,
        DB: Serves<DatabaseOf<H>>,
        S: Provides<NeedsOf<H>>,
    {
        let mut consumer = Consumer::of::<H>(&self.state);
        for (name, limits) in self.config.limits.iter().filter(|(name, _)| *name == H::CONSUMER) {
            if let Err(error) = consumer.set_limits(limits) {
                self.config
                    .refusal
                    .get_or_insert(format!("the limits of consumer `{name}` are invalid: {error}"));
            }
        }
        if let Some(first) = self.config.consumers.iter().find(|other| other.name() == H::CONSUMER) {
            consumer.share_ingestion(first);
        }
        let consumer = DB::consumer(Arc::new(consumer));
        self.config.consumers.push(Arc::clone(&consumer));
        consumer
    }

    /// Runs `H` for the [jobs](crate::Job) that are submitted to it.
    ///
    /// `H` reads no topic. It processes one message at a time, or up to `workers` concurrently, each on its own pool
    /// connection unless it makes an external call. The worker also retries and replays its dead letters, so use this for the handlers of
    /// webhooks and [`apply`](crate::apply()) too. A worker with only such handlers needs no broker.
    pub fn consume_enqueued<H>(mut self) -> Self
    where
        H: Handler<Arguments: Arguments>,
        DB: Serves<DatabaseOf<H>>,
        S: Provides<NeedsOf<H>>,
    {
        self.add::<H>();
        self.config.enqueued.push(H::CONSUMER);
        self
    }

    /// Relays the outbox events that were published with [`via(destination)`](crate::Record::via) through `sink`.
    ///
    /// The name is shared by every consumer in the database, so all workers must give it the same meaning. See
    /// [`docs::external_calls`](crate::docs::external_calls).
    pub fn publish_to(mut self, destination: impl Into<String>, sink: impl Sink + 'static) -> Self {
        self.config.sinks.push((destination.into(), AnySink::new(sink)));
        self
    }

    /// Returns an [`Outbox`] for application code, and makes this worker send its events: to Kafka if it has
    /// `.kafka(…)`, and to its sinks. Such a worker needs no handler.
    pub fn outbox(&mut self) -> Outbox {
        self.config.has_outbox = true;
        Outbox::of_worker(&self.config.writer, &self.config.pool)
    }

    /// Makes the worker plan with this many of the pool's connections, and leave the rest to the application.
    ///
    /// Handlers never hold more. Maintenance shares two of them, and exceeds that only while its short statements overlap.
    /// The default is the whole pool, or half of it with [`run_with`](Self::run_with).
    pub fn max_connections(mut self, connections: u32) -> Self {
        self.config.max_connections = Some(connections);
        self
    }

    /// Overrides the one-hour interval between sweeps of expired keys. For tests.
    #[doc(hidden)]
    pub fn sweep_every(mut self, interval: Duration) -> Self {
        self.config.sweep_every = Some(interval);
        self
    }

    /// Replaces the periods of the worker's timers. For tests.
    #[doc(hidden)]
    pub fn intervals(mut self, intervals: Intervals) -> Self {
        self.config.intervals = intervals;
        self
    }

    /// Exports each day of keys (`inbox = by_day`) to `folder` before pruning it. The folder must exist.
    ///
    /// The file `<consumer>-<yyyy-mm-dd>.csv` lists each key, the time it was stored and its payload's fingerprint. A
    /// day that cannot be exported is not pruned.
    pub fn archive_days_in(mut self, folder: impl Into<PathBuf>) -> Self {
        self.config.archive = Some(folder.into());
        self
    }

    /// Calls `observer` with every worker event, for metrics and tests. The observer must not block.
    pub fn observe(mut self, observer: impl Fn(&Notice) + Send + Sync + 'static) -> Self {
        self.config.observers.push(Box::new(observer));
        self
    }

    /// Returns a handle for health probes. It also works before the worker starts and after it stops.
    #[must_use]
    pub fn health(&self) -> Health {
        self.config.health.clone()
    }

    /// Stops when `signal` resolves, instead of at SIGTERM or Ctrl-C.
    pub fn with_graceful_shutdown(mut self, signal: impl Future<Output = ()> + Send + 'static) -> Self {
        self.shutdown = Some(Box::pin(signal));
        self
    }

    /// Sets how long running handlers and requests may take to finish at a shutdown. The default is 10 seconds, and the
    /// maximum a day.
    ///
    /// Choose 5 seconds less than your platform allows before it kills the process, so that the worker can roll back
    /// and return what is left. The period also applies when Kafka revokes a partition, and a Kafka handler gets at most
    /// a quarter of `max.poll.interval.ms`.
    pub fn grace_period(mut self, period: Duration) -> Self {
        self.config.intervals.drain = period.min(Duration::from_hours(24));
        self
    }

    /// Reads and applies messages until shutdown. It takes over SIGTERM and Ctrl-C, so use [`run_with`](Self::run_with) if
    /// the process also has a server.
    ///
    /// On shutdown, the worker gives running handlers the [`grace_period`](Self::grace_period), commits offsets and
    /// leaves the group. Handlers that take longer are rolled back, and their messages are redelivered.
    ///
    /// # Errors
    /// Fails at startup if the database or a broker is unreachable or the configuration is invalid. Fails later if a
    /// handler ends its own transaction, or a message fails permanently with `on_failure = stop`.
    /// After startup, the worker waits for outages to end.
    pub async fn run(self) -> Result<(), WorkerError> {
        handstamp_inbox::precompiled!(Run<DB>).0(self.config, self.shutdown, None).await
    }

    /// Runs the worker together with a server, and stops both on shutdown or when either ends.
    ///
    /// ```no_run
    /// # use handstamp::{BoxError, WorkerBuilder};
    /// # async fn f(worker: WorkerBuilder<sqlx::Postgres, ()>, api: axum::Router) -> Result<(), BoxError> {
    /// let listener = tokio::net::TcpListener::bind("0.0.0.0:8080").await?;
    /// worker.run_with(|shutdown| axum::serve(listener, api).with_graceful_shutdown(shutdown)).await?;
    /// # Ok(()) }
    /// ```
    ///
    /// The server starts once the database knows the consumers, so that its first request can submit a job. It waits
    /// at most 5 seconds for that, and gets the grace period to finish its requests. The outbox relay stops after it.
    ///
    /// So that the server stays available, the worker plans with half of the pool, and waits for a broker that is
    /// unreachable at startup. It reads no broker until all have answered, but runs jobs and the relay. A wrong
    /// address looks like an outage, so check `/readyz` and the log after a deployment. Refused credentials still fail.
    ///
    /// # Errors
    /// As [`run`](Self::run), or [`WorkerError::Server`].
    pub async fn run_with<F, E>(mut self, server: impl FnOnce(Shutdown) -> F) -> Result<(), WorkerError>
    where
        F: IntoFuture<Output = Result<(), E>, IntoFuture: Send + 'static>,
        E: Into<BoxError>,
    {
        self.config.has_server = true;
        handstamp_inbox::precompiled!(Run<DB>).0(self.config, self.shutdown, Some(Server::spawn(server)))
            .await
    }
}

impl<DB: Store, S> fmt::Debug for WorkerBuilder<DB, S> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let consumers = self.config.consumers.iter().map(|consumer| consumer.name());
        f.debug_struct("WorkerBuilder")
            .field("consumers", &consumers.collect::<Vec<_>>())
            .finish_non_exhaustive()
    }
}

/// Requires a worker and its handlers to use the same type of database.
#[diagnostic::on_unimplemented(
    message = "this worker's pool is for `{Self}`, but the handler writes to `{Other}`",
    label = "this handler uses another database",
    note = "the handler's writes and its key commit together: build a second worker with a `Pool<{Other}>`"
)]
pub trait Serves<Other: Store>: Store {
    /// Returns the consumer unchanged, typed for this database.
    #[doc(hidden)]
    fn consumer(consumer: Arc<Consumer<Other>>) -> Arc<Consumer<Self>>;
}

impl<DB: Store> Serves<DB> for DB {
    fn consumer(consumer: Arc<Consumer<DB>>) -> Arc<Consumer<DB>> {
        consumer
    }
}
