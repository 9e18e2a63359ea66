use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use sqlx::{ConnectOptions, Pool};
use tokio::sync::{Notify, RwLock, mpsc, watch};
use tokio::task::{JoinHandle, JoinSet};
use tokio::time::timeout;
use tracing::{error, info, warn};
use uuid::Uuid;

use super::circuit::CircuitReporter;
use super::config::{Subscription, WorkerConfig};
use super::driver::{Driver, Parts};
use super::heartbeat::HeartbeatTask;
use super::notice::Observers;
use super::replays::Replays;
use super::shutdown::Signal;
use super::stored::{self, StoredWorker};
use super::sweeper::{Sweeper, Swept};
use super::topics::{Asked, Matching, unusable};
use super::windows::ExcludedTopic;
use super::{WorkerError, copies, shutdown, windows};
use handstamp_flow::{Config, LogScheduler};
use handstamp_inbox::apply::Consumer;
use handstamp_inbox::apply::banner;
use handstamp_inbox::failure::{Failure, FailureKind};
use handstamp_inbox::store::consumers::{self, ConsumerId};
use handstamp_inbox::store::{Store, pending, server};
use handstamp_kafka::{self as kafka, Broker, DlqForwarder, Kafka, NotReady, Topics};
use handstamp_ops::maintenance::ReplayMetrics;
use handstamp_ops::names;
use handstamp_ops::outbox::OutboxRelay;

/// Connections reserved for progress, start offsets, dead letters and the outbox.
const SPARE_CONNECTIONS: usize = 2;
/// The timeout of the direct connection attempt that diagnoses a pool failure.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// The delay before retrying a resubscription after a database or broker error.
const RETRY_DELAY: Duration = Duration::from_secs(1);
/// The capacity of the channel from the poll thread to the driver.
const HANDOVERS: usize = 4;

/// The worker's entry point, compiled once per database.
pub(super) struct Run<DB: Store>(pub(super) fn(WorkerConfig<DB>, Option<Signal>) -> Running);

type Running = BoxFuture<'static, Result<(), WorkerError>>;

impl<DB: Store> Run<DB> {
    pub(super) const NEW: Self = Self(|config, signal| Box::pin(run(config, signal)));
}

async fn run<DB: Store>(plan: WorkerConfig<DB>, signal: Option<Signal>) -> Result<(), WorkerError> {
    let runs = plan.health.runs();
    let result = until_stopped(plan, signal).await;
    runs.ended(result.as_ref().err().map(ToString::to_string));
    result
}

async fn until_stopped<DB: Store>(
    mut plan: WorkerConfig<DB>,
    signal: Option<Signal>,
) -> Result<(), WorkerError> {
    let kafka = plan.kafka.take().ok_or_else(|| {
        WorkerError::Configuration("the worker has no source: call `.kafka(Kafka::from_env()?)`".to_owned())
    })?;
    let at_once = check(&plan)?;
    let observers = Observers::new(
        std::mem::take(&mut plan.observers),
        consumers_of(&plan).map(|consumer| consumer.name()),
    );
    let mut stopped = pin!(shutdown::wait(signal));
    let asked = Asked::new(&plan.subscriptions)?;
    let mut matching = asked.matching(&kafka).await?;
    let mut has_run = false;
    let run = WorkerContext {
        id: Uuid::now_v7(),
        plan: &plan,
        asked: &asked,
        kafka: &kafka,
        observers: &observers,
        at_once,
    };
    loop {
        for pattern in asked.unmatched(&matching) {
            warn!("no topic matches `{pattern}`: it is looked for one that is made later");
        }
        match run.until_topics_change(&matching, stopped.as_mut()).await {
            Ok(ended) => match ended? {
                Some(now) => (matching, has_run) = (now, true),
                None => return Ok(()),
            },
            // This is a resubscription, not the first start, so wait for the outage to end.
            Err(error @ (WorkerError::Database(_) | WorkerError::Kafka(_))) if has_run => {
                warn!("cannot go on with the topics that match now, trying again: {error}");
                tokio::select! {
                    signal = &mut stopped => return signal,
                    () = tokio::time::sleep(RETRY_DELAY) => {}
                }
            }
            // A matched topic may have just been deleted.
            Err(error @ WorkerError::Configuration(_)) => match asked.matching(&kafka).await {
                Ok(now) if now != matching => matching = now,
                _ => return Err(error),
            },
            Err(error) => return Err(error),
        }
    }
}

/// The worker state that persists across resubscriptions.
struct WorkerContext<'a, DB: Store> {
    /// Identifies this worker's heartbeats.
    id: Uuid,
    plan: &'a WorkerConfig<DB>,
    asked: &'a Asked<'a, DB>,
    kafka: &'a Kafka,
    observers: &'a Observers,
    /// The maximum number of concurrent jobs per group.
    at_once: usize,
}

impl<DB: Store> WorkerContext<'_, DB> {
    /// Runs until shutdown, or until the set of matching topics changes. Returns the new set in that case.
    ///
    /// # Errors
    /// The outer error is a startup failure. The inner error is a failure while running.
    async fn until_topics_change(
        &self,
        matching: &Matching,
        mut stopped: Pin<&mut impl Future<Output = Result<(), WorkerError>>>,
    ) -> Result<Result<Option<Matching>, WorkerError>, WorkerError> {
        let Self { plan, asked, kafka, .. } = *self;
        let mut reading = asked.on(matching);
        let refused = prepare(&plan.pool, &mut reading, kafka).await?;
        let ids = register(plan, &reading).await?;
        let swept = windows::declare(&plan.pool, &reading, &ids).await.map_err(database)?;
        info!("{}", kafka.summary());
        announce(plan, &reading);
        names::describe();
        let joined = if reading.is_empty() { &plan.subscriptions } else { &reading };
        plan.health.update(|health| {
            health.running(by_group(joined).into_keys());
            health.left_out(refused.iter().map(ExcludedTopic::problem).collect());
        });

        let Tasks { stop, mut drivers, beside, last, outbox } = self.start(&reading, &ids, swept)?;
        let heartbeat = HeartbeatTask::spawn(self.id, plan, &reading, &ids, &self.observers.counters);
        let mut changed = pin!(asked.changed(kafka, matching, &refused));
        let mut result = Ok(());
        let (mut is_told, mut now_matching) = (false, None);
        while !drivers.is_empty() {
            let ended = tokio::select! {
                signal = &mut stopped, if !is_told => {
                    is_told = true;
                    info!("stopping: finishing what runs, then committing and leaving");
                    signal
                }
                now = &mut changed, if !is_told => {
                    (is_told, now_matching) = (true, Some(now));
                    info!("other topics match now: finishing what runs, then reading them as well");
                    Ok(())
                }
                Some(driver) = drivers.join_next() => {
                    driver.unwrap_or_else(|panic| Err(WorkerError::Internal(panic.to_string())))
                }
            };
            stop.0.send_replace(true);
            result = result.and(ended);
        }
        for task in beside {
            task.ended().await;
        }
        // Stop the relay last, so that it sends the events that handlers published while draining.
        last.0.send_replace(true);
        if let Some(outbox) = outbox {
            outbox.ended().await;
        }
        if result.is_err() || now_matching.is_none() {
            heartbeat.finish(result.as_ref().err()).await;
        }
        Ok(result.map(|()| now_matching))
    }

    /// Spawns the drivers, the workers for stored messages, and the maintenance tasks.
    fn start(
        &self,
        reading: &[Subscription<DB>],
        ids: &BTreeMap<&'static str, ConsumerId>,
        swept: Vec<Swept>,
    ) -> Result<Tasks, WorkerError> {
        let Self { plan, kafka, observers, at_once, .. } = *self;
        let (stop, stopping) = watch::channel(false);
        let stop = Stop(stop);
        let parked = Arc::new(Notify::new());
        let handling = Arc::default();
        let mut drivers = JoinSet::new();
        for (group, subscriptions) in by_group(reading) {
            let driver = client(plan, kafka, &group, &subscriptions, ids, at_once, observers, &parked)?;
            drivers.spawn(driver.run(stopping.clone()));
        }
        if reading.is_empty() {
            // Keep the worker alive to process messages from the database, although it has no topic to read.
            let mut stopping = stopping.clone();
            drivers.spawn(async move {
                let _told = stopping.wait_for(|stopping| *stopping).await;
                Ok(())
            });
        }
        for (consumer, id) in consumers(plan, ids, true) {
            let workers = stored_workers(plan, &*consumer);
            let replays = || replays(plan, [(Arc::clone(&consumer), id)], observers, &stopping, &handling);
            let (circuit, reporter) = (Arc::default(), CircuitReporter::new(consumer.name(), &plan.health));
            for worker in StoredWorker::all(workers, &consumer, plan.intervals.drain, &circuit, replays) {
                drivers.spawn(worker.run());
            }
            drivers.spawn(stored::count(plan.pool.clone(), id, circuit, reporter, stopping.clone()));
        }
        tokio::spawn(windows::look_for_expiry(kafka.clone()));
        let others = consumers(plan, ids, false);
        let replays = replays(plan, others, observers, &stopping, &handling).run(ids.clone());
        let mut beside = vec![MaintenanceTask {
            handle: tokio::spawn(replays),
            what: "replaying dead letters",
            then: "what was asked for is done after the next start",
        }];
        if plan.copies {
            tokio::spawn(copies::look_for_topics(kafka.clone(), topics(reading)));
            beside.push(MaintenanceTask {
                handle: copying(plan, kafka, ids, &parked, stopping.clone())?,
                what: "copying dead letters",
                then: "the database has them all, and what is not copied now is copied after the next start",
            });
        }
        if !swept.is_empty() {
            let sweeper = Sweeper {
                pool: plan.pool.clone(),
                kafka: kafka.clone(),
                consumers: swept,
                interval: plan.sweep_every,
                archive: plan.archive.clone(),
                observers: observers.clone(),
                health: plan.health.clone(),
            };
            beside.push(MaintenanceTask {
                handle: tokio::spawn(sweeper.run(stopping.clone())),
                what: "forgetting expired keys",
                then: "another process or the next start goes on with it",
            });
        }
        let (last, drained) = watch::channel(false);
        let outbox = publishes(plan).then(|| MaintenanceTask {
            handle: tokio::spawn(
                OutboxRelay::new(&plan.pool, handstamp_kafka::Sender::new(kafka))
                    .with_health(&plan.health)
                    .run(drained),
            ),
            what: "publishing",
            then: "what is left is sent after the next start",
        });
        Ok(Tasks { stop, drivers, beside, last: Stop(last), outbox })
    }
}

/// The tasks that run until the topics change or the worker stops.
struct Tasks {
    stop: Stop,
    /// The drivers and the tasks for stored messages. If one ends, the worker stops with its result.
    drivers: JoinSet<Result<(), WorkerError>>,
    beside: Vec<MaintenanceTask>,
    /// Stops the outbox relay once all handlers have finished.
    last: Stop,
    outbox: Option<MaintenanceTask>,
}

/// A background task whose failure does not stop the worker.
struct MaintenanceTask {
    handle: JoinHandle<()>,
    what: &'static str,
    then: &'static str,
}

impl MaintenanceTask {
    async fn ended(self) {
        let Self { handle, what, then } = self;
        if let Err(panic) = handle.await {
            error!("{what} ended: {panic}; {then}");
        }
    }
}

/// Signals spawned tasks to stop. Also signals on drop, in case the worker's future is dropped.
struct Stop(watch::Sender<bool>);

impl Drop for Stop {
    fn drop(&mut self) {
        self.0.send_replace(true);
    }
}

/// Validates the configuration without I/O. Returns the maximum number of concurrent jobs per group.
fn check<DB: Store>(plan: &WorkerConfig<DB>) -> Result<usize, WorkerError> {
    let refuse = |text: String| Err(WorkerError::Configuration(text));
    if plan.subscriptions.is_empty() {
        return refuse("the worker has nothing to do: call `.consume::<handler>(\"topic\")`".to_owned());
    }
    for (index, one) in plan.subscriptions.iter().enumerate() {
        if let Some(why) = unusable(&one.topic) {
            return refuse(format!("`{}`: {why}", path(one)));
        }
        for other in &plan.subscriptions[..index] {
            if one.consumer.name() != other.consumer.name() {
                continue;
            }
            let (name, here, there) = (one.consumer.name(), path(one), path(other));
            if here != there {
                return refuse(format!(
                    "`{there}` and `{here}` both say consumer = \"{name}\": each would take the other's messages for \
                     duplicates; give one of them another name"
                ));
            }
            if one.topic == other.topic {
                return refuse(format!("`{here}` is given topic `{}` twice: once is enough", one.topic));
            }
            if one.group != other.group {
                return refuse(format!("`{here}` is put into two groups: a consumer has one"));
            }
        }
    }
    for (index, consumer) in plan.called.iter().enumerate() {
        let name = consumer.name();
        if plan.called[..index].iter().any(|other| other.name() == name)
            || plan.subscriptions.iter().any(|one| one.consumer.name() == name)
        {
            return refuse(format!(
                "`{name}` is there twice: a handler that reads a topic is called by others as well, without `.consume_enqueued::<…>()`"
            ));
        }
        if consumer.options().retention.is_some() {
            return refuse(format!(
                "`{name}` reads no topic, and when its keys may be forgotten would not be known: leave `retention` out"
            ));
        }
    }
    let groups = by_group(&plan.subscriptions).len();
    let connections = usize::try_from(plan.pool.options().get_max_connections()).unwrap_or(usize::MAX);
    let stored = consumers_of(plan).map(|consumer| stored_workers(plan, &**consumer));
    let spare = SPARE_CONNECTIONS + stored.sum::<usize>();
    let wanted = groups + spare;
    if connections < wanted {
        return refuse(format!(
            "the pool has {connections} connections, and {groups} group(s) need at least {wanted} (one for each \
             group's handlers and {spare} to spare): raise `max_connections`, better to the number of \
             partitions read at a time and {spare}"
        ));
    }
    Ok(((connections - spare) / groups).min(DB::WRITERS).max(1))
}

/// Whether a handler may write to the outbox.
fn publishes<DB: Store>(plan: &WorkerConfig<DB>) -> bool {
    consumers_of(plan).any(|consumer| consumer.publishes())
}

/// Checks that the database and Kafka are ready. Removes pattern-matched topics that fail the retention check from
/// `reading`, and returns them.
async fn prepare<DB: Store>(
    pool: &Pool<DB>,
    reading: &mut Vec<Subscription<DB>>,
    kafka: &Kafka,
) -> Result<Vec<ExcludedTopic<DB>>, WorkerError> {
    let ready = async {
        let warnings = server::examine(pool).await?;
        handstamp_inbox::migrate::require_migrated(pool).await?;
        Ok(warnings)
    };
    match ready.await {
        Ok(warnings) => warnings.iter().for_each(|warning| warn!("{warning}")),
        Err(failure) => return Err(unreachable(pool).await.unwrap_or_else(|| database(failure))),
    }
    let batched = reading
        .iter()
        .map(|one| &one.consumer)
        .filter(|consumer| consumer.options().batch_size() > 1 && consumer.options().workers.is_none());
    let batched: Vec<_> = batched.map(|consumer| consumer.name()).collect();
    super::batching::check_row_security(pool, &batched).await;
    let topics: Vec<Arc<str>> = reading.iter().map(|one| Arc::clone(&one.topic)).collect();
    let asked = kafka.clone();
    tokio::task::spawn_blocking(move || kafka::check(&asked, &topics))
        .await
        .map_err(|panic| WorkerError::Internal(panic.to_string()))?
        .map_err(|not_ready| match not_ready {
            NotReady::Misconfigured(text) => WorkerError::Configuration(text),
            NotReady::Unavailable(text) => WorkerError::Kafka(text),
        })?;
    windows::check(reading, kafka).await
}

/// Registers all consumers with their current topics.
async fn register<DB: Store>(
    plan: &WorkerConfig<DB>,
    reading: &[Subscription<DB>],
) -> Result<BTreeMap<&'static str, ConsumerId>, WorkerError> {
    let mut ids = BTreeMap::new();
    for consumer in consumers_of(plan) {
        let of_it = |one: &&Subscription<DB>| one.consumer.name() == consumer.name();
        let group = plan.subscriptions.iter().find(of_it).map(|one| &*one.group);
        let topics = topics_of(reading, consumer.name());
        let id = consumers::register(&plan.pool, &consumer.registration(group, &topics)).await;
        let (name, id) = (consumer.name(), id.map_err(database)?);
        if consumer.options().lease.is_none() {
            pending::require_no_calls(&plan.pool, name, id).await.map_err(database)?;
        }
        if !consumer.has_sequence() {
            pending::require_no_early(&plan.pool, name, id).await.map_err(database)?;
        }
        ids.insert(name, id);
    }
    Ok(ids)
}

/// Connects directly and returns the error, if any. The pool would report only a timeout.
async fn unreachable<DB: Store>(pool: &Pool<DB>) -> Option<WorkerError> {
    let options = pool.connect_options();
    let connecting = options.connect();
    let error = match timeout(CONNECT_TIMEOUT, connecting).await {
        Ok(Ok(_)) => return None,
        Ok(Err(error)) => error,
        Err(_) => {
            let text = format!("no answer within {} s", CONNECT_TIMEOUT.as_secs());
            io::Error::new(io::ErrorKind::TimedOut, text).into()
        }
    };
    let advice = DB::advice(&error);
    let url = options.to_url_lossy();
    let address = match (url.host_str(), url.port()) {
        (Some(host), Some(port)) => format!("{host}:{port}"),
        (host, _) => host.unwrap_or(url.path()).to_owned(),
    };
    let text = format!("no connection to {address}: {error}; {advice}");
    Some(WorkerError::Database(text.into()))
}

fn database(failure: Failure) -> WorkerError {
    match failure.kind() {
        FailureKind::Configuration => WorkerError::Configuration(failure.to_string()),
        _ => WorkerError::Database(failure.into()),
    }
}

fn announce<DB: Store>(plan: &WorkerConfig<DB>, reading: &[Subscription<DB>]) {
    let mut said = Vec::new();
    for subscription in reading {
        let consumer = &subscription.consumer;
        if said.contains(&consumer.name()) {
            continue;
        }
        said.push(consumer.name());
        let topics = topics_of(reading, consumer.name());
        let registration = consumer.registration(Some(&subscription.group), &topics);
        for line in banner::lines(&registration, &consumer.options(), &DB::tables(), plan.copies) {
            info!("{line}");
        }
    }
    for consumer in &plan.called {
        let registration = consumer.registration(None, &[]);
        info!("consumer {}: what other handlers ask for → {}", registration.name, registration.handler);
    }
}

fn path<DB: Store>(subscription: &Subscription<DB>) -> &str {
    subscription.consumer.registration(None, &[]).handler
}

fn topics_of<'a, DB: Store>(subscriptions: &'a [Subscription<DB>], consumer: &str) -> Vec<&'a str> {
    subscriptions.iter().filter(|s| s.consumer.name() == consumer).map(|s| &*s.topic).collect()
}

fn topics<DB: Store>(subscriptions: &[Subscription<DB>]) -> BTreeSet<Arc<str>> {
    subscriptions.iter().map(|subscription| Arc::clone(&subscription.topic)).collect()
}

fn by_group<DB: Store>(subscriptions: &[Subscription<DB>]) -> BTreeMap<Arc<str>, Vec<&Subscription<DB>>> {
    let mut groups: BTreeMap<_, Vec<_>> = BTreeMap::new();
    for subscription in subscriptions {
        groups.entry(Arc::clone(&subscription.group)).or_default().push(subscription);
    }
    groups
}

#[expect(clippy::too_many_arguments, reason = "each is a part of the driver that is made here")]
fn client<DB: Store>(
    plan: &WorkerConfig<DB>,
    kafka: &Kafka,
    group: &Arc<str>,
    subscriptions: &[&Subscription<DB>],
    ids: &BTreeMap<&'static str, ConsumerId>,
    running: usize,
    observers: &Observers,
    parked: &Arc<Notify>,
) -> Result<Driver<DB>, WorkerError> {
    let mut topics: Vec<Arc<str>> = subscriptions.iter().map(|s| Arc::clone(&s.topic)).collect();
    topics.sort();
    topics.dedup();
    let handlers = topics
        .iter()
        .map(|topic| {
            let here = subscriptions.iter().filter(|s| s.topic == *topic);
            here.filter_map(|s| Some((Arc::clone(&s.consumer), *ids.get(s.consumer.name())?))).collect()
        })
        .collect();
    let topics = Topics::new(topics);
    let drain_limit = plan.intervals.drain.min(kafka.max_poll_interval() / 4);
    let (sender, inputs) = mpsc::channel(HANDOVERS);
    let (broker, poll) = Broker::new(kafka, group, &topics, sender, drain_limit);
    std::thread::Builder::new()
        .name("handstamp-poll".to_owned())
        .spawn(move || poll.run())
        .map_err(|error| WorkerError::Configuration(format!("no thread can be started: {error}")))?;
    // The process id would be a poor seed: it is the same in every container.
    let seed = Uuid::now_v7().as_u64_pair().1;
    let batch = subscriptions.iter().map(|subscription| subscription.consumer.options().batch_size()).max();
    let unix_time = std::time::UNIX_EPOCH.elapsed().unwrap_or_default().into();
    let config = Config { max_running: running, seed, unix_time, ..Config::default() }
        .with_batches_of(batch.unwrap_or(1));
    Ok(Driver::new(Parts {
        group: Arc::clone(group),
        topics,
        handlers,
        pool: plan.pool.clone(),
        broker,
        kafka: kafka.clone(),
        inputs,
        core: LogScheduler::new(config),
        drain_limit,
        intervals: plan.intervals,
        session_timeout: kafka.session_timeout(),
        observers: observers.clone(),
        health: plan.health.clone(),
        parked: Arc::clone(parked),
    }))
}

/// Returns each consumer once, including those without a topic.
fn consumers_of<DB: Store>(plan: &WorkerConfig<DB>) -> impl Iterator<Item = &Arc<Consumer<DB>>> {
    let is_first = |(index, subscription): &(usize, &Subscription<DB>)| {
        let mut before = plan.subscriptions[..*index].iter();
        before.all(|before| before.consumer.name() != subscription.consumer.name())
    };
    let reading = plan.subscriptions.iter().enumerate().filter(is_first);
    reading.map(|(_, subscription)| &subscription.consumer).chain(&plan.called)
}

/// Returns how many of a consumer's stored messages may run concurrently, or 0 if it does not store messages.
fn stored_workers<DB: Store>(plan: &WorkerConfig<DB>, consumer: &Consumer<DB>) -> usize {
    let is_called = plan.called.iter().any(|called| called.name() == consumer.name());
    consumer.options().stored_workers::<DB>().max(usize::from(is_called))
}

/// Returns the consumers that process stored messages, or the others if `stored` is false.
fn consumers<DB: Store>(
    plan: &WorkerConfig<DB>,
    ids: &BTreeMap<&'static str, ConsumerId>,
    stored: bool,
) -> Vec<(Arc<Consumer<DB>>, ConsumerId)> {
    let chosen = consumers_of(plan).filter(|consumer| (stored_workers(plan, &***consumer) > 0) == stored);
    chosen.filter_map(|consumer| Some((Arc::clone(consumer), *ids.get(consumer.name())?))).collect()
}

fn replays<DB: Store>(
    plan: &WorkerConfig<DB>,
    consumers: impl IntoIterator<Item = (Arc<Consumer<DB>>, ConsumerId)>,
    observers: &Observers,
    stopping: &watch::Receiver<bool>,
    handling: &Arc<RwLock<()>>,
) -> Replays<DB> {
    let consumers: BTreeMap<_, _> =
        consumers.into_iter().map(|(consumer, id)| (consumer.name(), (id, consumer))).collect();
    Replays {
        pool: plan.pool.clone(),
        metrics: ReplayMetrics::new(consumers.keys().copied()),
        consumers,
        observers: observers.clone(),
        stopping: stopping.clone(),
        handling: Arc::clone(handling),
        intervals: plan.intervals,
    }
}

fn copying<DB: Store>(
    plan: &WorkerConfig<DB>,
    kafka: &Kafka,
    ids: &BTreeMap<&'static str, ConsumerId>,
    parked: &Arc<Notify>,
    stopping: watch::Receiver<bool>,
) -> Result<JoinHandle<()>, WorkerError> {
    let copier = DlqForwarder::new(kafka).map_err(|error| WorkerError::Configuration(error.to_string()))?;
    let consumers = ids.values().copied().collect();
    Ok(tokio::spawn(copies::run(plan.pool.clone(), copier, consumers, Arc::clone(parked), stopping)))
}
