use std::fmt;
use std::marker::PhantomData;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use sqlx::Pool;

use super::config::{Subscription, WorkerConfig};
use super::run::Run;
use super::shutdown::Signal;
use super::{Intervals, Notice, WorkerError};
use handstamp_core::message::{Arguments, Provides};
use handstamp_inbox::apply::{Consumer, DatabaseOf, NeedsOf};
use handstamp_inbox::handler::Handler;
use handstamp_inbox::store::Store;
use handstamp_kafka::Kafka;
use handstamp_ops::health::Health;

/// Reads Kafka topics and applies each message once.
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
    /// `workers` of stored handlers.
    pub fn builder<DB: Store>(pool: Pool<DB>) -> WorkerBuilder<DB, ()> {
        WorkerBuilder {
            state: (),
            plan: WorkerConfig {
                pool,
                kafka: None,
                group: None,
                subscriptions: Vec::new(),
                called: Vec::new(),
                copies: false,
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
    plan: WorkerConfig<DB>,
    shutdown: Option<Signal>,
}

impl<DB: Store, S> WorkerBuilder<DB, S> {
    /// Sets the state that supplies the `State<…>` arguments of handlers added after this call.
    pub fn state<T>(self, state: T) -> WorkerBuilder<DB, T> {
        WorkerBuilder { state, plan: self.plan, shutdown: self.shutdown }
    }

    /// Sets the Kafka configuration.
    pub fn kafka(mut self, kafka: Kafka) -> Self {
        self.plan.kafka = Some(kafka);
        self
    }

    /// Puts the handlers added after this call into one Kafka consumer group.
    ///
    /// By default, each handler has its own group, named after its consumer. Handlers in one group share a client, and
    /// an offset is committed once all of them have processed it.
    pub fn group(mut self, group: impl Into<Arc<str>>) -> Self {
        self.plan.group = Some(group.into());
        self
    }

    /// Subscribes the handler `H` to `topic`.
    ///
    /// A name that begins with `^` is a regular expression, such as `r"^orders\..*"`. It never matches dead-letter
    /// topics (`….dlq`) or Kafka's internal topics (`__…`). When a matching topic is created later, the worker drains
    /// its running handlers, rejoins its groups and reads the new topic from the start. A matching topic is skipped
    /// while its retention exceeds the handler's `retention`.
    pub fn consume<H>(mut self, topic: impl Into<Arc<str>>) -> Self
    where
        H: Handler<Arguments: Arguments>,
        DB: Serves<DatabaseOf<H>>,
        S: Provides<NeedsOf<H>>,
    {
        let consumer = DB::consumer(Arc::new(Consumer::of::<H>(&self.state)));
        let group = self.plan.group.clone().unwrap_or_else(|| H::CONSUMER.into());
        let topic: Arc<str> = topic.into();
        let by_pattern = topic.starts_with('^');
        self.plan.subscriptions.push(Subscription { consumer, group, topic, by_pattern });
        self
    }

    /// Subscribes a list of handlers, as [`consume`](Self::consume) does for one:
    /// `.consumers(consumers![credit => "wallet.deposits", audit => "wallet.deposits"])`. Two handlers with the same
    /// consumer name are a compile error.
    pub fn consumers(self, handlers: impl ConsumerList<DB, S>) -> Self {
        handlers.add_to(self)
    }

    /// Runs `H` for the messages that other handlers pass to [`Inbox::enqueue`](crate::Inbox::enqueue).
    ///
    /// `H` reads no topic. It processes one message at a time, or up to `workers` concurrently, each on its own pool
    /// connection. Its keys are retained indefinitely.
    pub fn consume_enqueued<H>(mut self) -> Self
    where
        H: Handler<Arguments: Arguments>,
        DB: Serves<DatabaseOf<H>>,
        S: Provides<NeedsOf<H>>,
    {
        self.plan.called.push(DB::consumer(Arc::new(Consumer::of::<H>(&self.state))));
        self
    }

    /// Forwards dead letters to the topic `<topic>.dlq`, which must exist. They also stay in the database. A copy may
    /// be sent more than once.
    pub fn copy_dead_letters(mut self) -> Self {
        self.plan.copies = true;
        self
    }

    /// Overrides the one-hour interval between sweeps of expired keys. For tests.
    #[doc(hidden)]
    pub fn sweep_every(mut self, interval: Duration) -> Self {
        self.plan.sweep_every = Some(interval);
        self
    }

    /// Replaces the periods of the worker's timers. For tests.
    #[doc(hidden)]
    pub fn intervals(mut self, intervals: Intervals) -> Self {
        self.plan.intervals = intervals;
        self
    }

    /// Exports each day of keys (`inbox = by_day`) to `folder` before pruning it. The folder must exist.
    ///
    /// The file `<consumer>-<yyyy-mm-dd>.csv` lists each key, the time it was stored and its payload's fingerprint. A
    /// day that cannot be exported is not pruned.
    pub fn archive_days_in(mut self, folder: impl Into<PathBuf>) -> Self {
        self.plan.archive = Some(folder.into());
        self
    }

    /// Calls `observer` with every worker event, for metrics and tests. The observer must not block.
    pub fn observe(mut self, observer: impl Fn(&Notice) + Send + Sync + 'static) -> Self {
        self.plan.observers.push(Box::new(observer));
        self
    }

    /// Returns a handle for health probes. It also works before the worker starts and after it stops.
    #[must_use]
    pub fn health(&self) -> Health {
        self.plan.health.clone()
    }

    /// Stops when `signal` resolves, instead of at SIGTERM or Ctrl-C.
    pub fn with_graceful_shutdown(mut self, signal: impl Future<Output = ()> + Send + 'static) -> Self {
        self.shutdown = Some(Box::pin(signal));
        self
    }

    /// Reads and applies messages until shutdown.
    ///
    /// On shutdown, the worker gives running handlers up to 10 seconds (at most a quarter of `max.poll.interval.ms`),
    /// commits offsets and leaves the group. Handlers that take longer are rolled back, and their messages are
    /// redelivered. Allow 30 seconds before a SIGKILL.
    ///
    /// # Errors
    /// Fails at startup if the database or Kafka is unreachable or the configuration is invalid. Fails later if a
    /// handler ends its own transaction, a message fails permanently with `on_failure = stop`, or `park_limit` is
    /// reached. After startup, the worker waits for outages to end.
    pub async fn run(self) -> Result<(), WorkerError> {
        handstamp_inbox::precompiled!(Run<DB>).0(self.plan, self.shutdown).await
    }
}

impl<DB: Store, S> fmt::Debug for WorkerBuilder<DB, S> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let consumers = self.plan.subscriptions.iter().map(|s| (s.consumer.name(), &*s.topic));
        f.debug_struct("WorkerBuilder")
            .field("consumers", &consumers.collect::<Vec<_>>())
            .finish_non_exhaustive()
    }
}

/// An entry in a [`consumers!`](crate::consumers) list: a handler and its topics.
#[derive(Clone, Debug)]
pub struct Listed<H> {
    topics: Vec<Arc<str>>,
    handler: PhantomData<fn() -> H>,
}

/// Creates a handler's list entry. This is a trait because `<credit as List>` resolves `credit` only as a type.
#[doc(hidden)]
pub trait List: Handler + Sized {
    #[must_use]
    fn reading<const TOPICS: usize>(topics: [Arc<str>; TOPICS]) -> Listed<Self> {
        Listed { topics: topics.into(), handler: PhantomData }
    }
}

impl<H: Handler> List for H {}

/// A [`consumers!`](crate::consumers) list for a worker with database `DB` and state `S`.
pub trait ConsumerList<DB: Store, S> {
    /// Subscribes each handler to its topics.
    #[doc(hidden)]
    fn add_to(self, worker: WorkerBuilder<DB, S>) -> WorkerBuilder<DB, S>;
}

impl<DB: Store, S> ConsumerList<DB, S> for () {
    fn add_to(self, worker: WorkerBuilder<DB, S>) -> WorkerBuilder<DB, S> {
        worker
    }
}

impl<DB, S, H, R> ConsumerList<DB, S> for (Listed<H>, R)
where
    H: Handler<Arguments: Arguments>,
    DB: Serves<DatabaseOf<H>>,
    S: Provides<NeedsOf<H>>,
    R: ConsumerList<DB, S>,
{
    fn add_to(self, mut worker: WorkerBuilder<DB, S>) -> WorkerBuilder<DB, S> {
        for topic in self.0.topics {
            worker = worker.consume::<H>(topic);
        }
        self.1.add_to(worker)
    }
}

/// Requires a worker and its handlers to use the same type of database.
#[diagnostic::on_unimplemented(
    message = "this worker's pool is of `{Self}`, but the handler writes to `{Other}`",
    label = "a handler of another database",
    note = "effects and inbox commit in one transaction: build a second worker with a `Pool<{Other}>`"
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
