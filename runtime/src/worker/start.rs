//! Starts a worker's parts.
//!
//! No handler runs before all parts have passed their checks, unless startup has to wait for a broker. The work that
//! needs only the database then starts without it.

use std::sync::Arc;

use tokio::sync::watch;
use tokio::time::sleep;
use tracing::warn;

use super::brokers::{Brokers, OpenSources};
use super::config::WorkerConfig;
use super::consumer::{ScopeSender, WorkerConsumer, check_names, register_new};
use super::server::ServerGate;
use super::sharing;
use super::tasks::Tasks;
use crate::context::WorkerContext;
use crate::error::WorkerError;
use crate::notice::{Notice, Observers};
use crate::queue::{self, QueueMonitor, WaitingFeed};
use crate::startup;
use handstamp_inbox::api::Store;
use handstamp_inbox::compact::CollectTree as _;
use handstamp_inbox::consumers::renames::Readers;
use handstamp_inbox::failure::Failure;
use handstamp_inbox::transaction::SharedConnection;
use handstamp_ops::names;
use handstamp_ops::outbox::OutboxRelay;
use handstamp_ops::report::Reporters;
use handstamp_ops::tasks::backlog::BacklogMonitor;
use handstamp_ops::tasks::heartbeat::Heartbeat;
use handstamp_ops::tasks::listener::JobListener;
use handstamp_ops::tasks::outbox_monitor::OutboxMonitor;
use handstamp_ops::tasks::outcomes::OutcomeMonitor;
use handstamp_ops::tasks::pauses::{PauseMonitor, Pauses};
use handstamp_ops::tasks::poller::{KnownWork, Poller};
use handstamp_ops::tasks::schedules::ScheduleTask;
use handstamp_ops::tasks::slowdowns::{SlowdownMonitor, Slowdowns};
use handstamp_ops::tasks::sweeper::{FetchEnds, Sweeper, SweeperConfig};
use handstamp_ops::tasks::timers::TimerTask;
use handstamp_ops::tasks::unattended::UnattendedMonitor;

pub(super) async fn start<DB: Store>(
    mut config: WorkerConfig<DB>,
    tasks: &mut Tasks,
    gate: Option<ServerGate>,
) -> Result<(), WorkerError> {
    #[cfg(feature = "kafka")]
    config.log.name_groups(&config.group_prefix).map_err(WorkerError::Configuration)?;
    let (max_running, resources) = config.check()?;
    handstamp_inbox::db::executable::open();
    let consumers = WorkerConsumer::all(&config);
    consumers.iter().try_for_each(WorkerConsumer::check_late_events)?;
    if config.publishes() || config.has_standby_relay() {
        let names = consumers.iter().map(|consumer| consumer.handler.name()).collect();
        config.writer.register(&config.pool, names, config.publishes());
    }
    for consumer in consumers.iter() {
        for caveat in consumer.caveats() {
            warn!(consumer = consumer.handler.name(), "{caveat}");
        }
    }
    let server = startup::check_database(&config.pool).await?;
    if consumers.iter().any(WorkerConsumer::reads_broker) {
        let pool = &config.pool;
        let readers = startup::retry_locked(|| Readers::read(pool)).await.map_err(WorkerError::startup)?;
        check_names(&readers, &config, &consumers).map_err(WorkerError::startup)?;
        let own: Vec<_> = consumers.iter().map(|consumer| consumer.handler.name()).collect();
        let recorded =
            startup::retry_locked(|| readers.record_elsewhere(pool, &own, &config.elsewhere)).await;
        recorded.map_err(WorkerError::startup)?;
    }
    sharing::check(&config.pool, &consumers).await?;
    names::describe();
    let shared = SharedConnection::new(&config.pool);
    let known = KnownWork::default();
    let has_outbox = add_outbox(&mut config, &known, tasks);
    let polled = consumers.iter().map(|consumer| consumer.handler.name()).collect();
    let period = config.intervals.stored_poll.min(config.intervals.replay_poll);
    let standby = config.has_standby_relay().then(|| Arc::clone(&config.writer));
    tasks.maintain(Poller::new(&shared, &known, polled, has_outbox, standby, period));
    let listened = consumers.iter().filter(|consumer| server.can_listen && consumer.workers > 0);
    if let Some(listener) =
        JobListener::new(&config.pool, &known, listened.map(|consumer| consumer.handler.name()))
    {
        tasks.maintain(listener);
    }
    tasks.maintain(TimerTask::new(&config.pool, &known, &config.health));
    // A server publishes while startup waits for a broker, so its events must already reach the others.
    if config.has_server {
        tasks.start_maintenance();
    }
    let ends = fetch_ends(&config);
    let WorkerConfig { pool, health, intervals, .. } = config;
    let observers = Observers::new(config.observers);
    let context = Arc::new(WorkerContext {
        pool: pool.clone(),
        shared,
        known,
        observers: observers.clone(),
        health: health.clone(),
        reporters: Reporters::new(&health),
        pauses: Pauses::default(),
        slowdowns: Slowdowns::default(),
        intervals,
        max_running,
        resources,
        rescues: watch::Sender::default(),
        stopping: tasks.stop_drivers.subscribe(),
        group_prefix: config.group_prefix,
        waits_for_brokers: config.has_server,
    });
    let scopes = ScopeSender::default();
    for consumer in consumers.iter().filter(|consumer| !consumer.reads_broker()) {
        consumer.register(&pool, &scopes).await.map_err(WorkerError::startup)?;
    }
    // The server's first request may enqueue for any consumer.
    if gate.is_some() {
        register_new(&pool, &consumers, &scopes).await.map_err(WorkerError::startup)?;
    }
    drop(gate);
    let brokers = Brokers {
        #[cfg(feature = "kafka")]
        log: config.log,
        queues: config.queues,
    };
    let mut startup = Startup { context, consumers, scopes, tasks, runs_waiting: false };
    startup.start_drivers(brokers).await?;
    let sweeps = SweeperConfig {
        ends,
        interval: config.sweep_every,
        archive: config.archive,
        observer: Box::new(move |consumer, event| observers.notify(&Notice::of_sweep(consumer, event))),
        health,
    };
    startup.tasks.maintain(Sweeper::new(&pool, startup.scopes.subscribe(), sweeps));
    tasks.start_maintenance();
    Ok(())
}

/// Returns whether the worker has an outbox.
fn add_outbox<DB: Store>(config: &mut WorkerConfig<DB>, known: &KnownWork, tasks: &mut Tasks) -> bool {
    #[cfg(feature = "kafka")]
    if let Some(kafka) = &config.log.kafka {
        let sink = super::sink::AnySink::new(handstamp_kafka::Sender::new(kafka));
        let relay = OutboxRelay::to_kafka(&config.pool, kafka.brokers(), sink);
        let WorkerConfig { writer, health, intervals, .. } = &*config;
        if config.has_standby_relay() {
            tasks.maintain(handstamp_ops::outbox::StandbyRelay::new(
                relay,
                writer,
                health,
                known,
                intervals.inspect,
            ));
        } else {
            tasks.maintain(relay.woken_by(known).of_worker(health, writer));
        }
    }
    if !config.publishes() && config.sinks.is_empty() {
        tasks.maintain(OutboxMonitor::without_outbox(
            &config.pool,
            &config.health,
            config.intervals.catch_up,
        ));
        return false;
    }
    tasks.maintain(OutboxMonitor::new(&config.pool, known, &config.health, config.intervals.inspect));
    for (destination, sink) in config.sinks.drain(..) {
        tasks.maintain(OutboxRelay::new(&config.pool, &destination, sink).woken_by(known));
    }
    true
}

/// Returns how the sweeper fetches end offsets.
#[cfg(feature = "kafka")]
fn fetch_ends<DB: Store>(config: &WorkerConfig<DB>) -> Option<FetchEnds> {
    let kafka = config.log.kafka.clone()?;
    Some(Arc::new(move |partitions, topics| {
        let kafka = kafka.clone();
        let ends = move || handstamp_kafka::ends(&kafka, &partitions, &topics);
        Box::pin(handstamp_kafka::spawn_detached(ends))
    }))
}

#[cfg(not(feature = "kafka"))]
fn fetch_ends<DB: Store>(_: &WorkerConfig<DB>) -> Option<FetchEnds> {
    None
}

struct Startup<'a, DB: Store> {
    context: Arc<WorkerContext<DB>>,
    consumers: Arc<[WorkerConsumer<DB>]>,
    scopes: ScopeSender,
    tasks: &'a mut Tasks,
    /// Whether the drivers of waiting messages have started.
    runs_waiting: bool,
}

impl<DB: Store> Startup<'_, DB> {
    async fn start_drivers(&mut self, brokers: Brokers<DB>) -> Result<(), WorkerError> {
        let mut open = OpenSources::new();
        let connecting = brokers.connect(
            Arc::clone(&self.context),
            Arc::clone(&self.consumers),
            self.scopes.clone(),
            &mut open,
        );
        let mut result = tokio::select! {
            connected = connecting => connected,
            Err(failure) = self.work_without_brokers() => Err(WorkerError::startup(failure)),
        };
        if result.is_ok() && !self.runs_waiting {
            result = self.start_waiting().await.map_err(WorkerError::startup);
        }
        if result.is_err() {
            open.close().await;
            return result;
        }
        for feed in open.queues {
            self.tasks.maintain(QueueMonitor::new(&feed));
            self.tasks.drive(|stopping| queue::run(feed, stopping));
        }
        // The Kafka supervisor reports that the worker runs, together with its groups.
        #[cfg(feature = "kafka")]
        if let Some(log) = open.log {
            self.tasks.drive(|stopping| log.run(stopping));
            return Ok(());
        }
        self.context.health.update(|health| health.running([]));
        Ok(())
    }

    /// Starts the waiting messages once startup waits for a broker. Completes only if a consumer is refused.
    async fn work_without_brokers(&mut self) -> Result<!, Failure> {
        // A starting worker serves only while it waits.
        while !self.context.health.is_serving() {
            sleep(self.context.intervals.stored_poll).await;
        }
        while let Err(failure) = self.start_waiting().await {
            if !failure.is_retryable() {
                return Err(failure);
            }
            warn!("failed to start the work that needs no broker; retrying: {failure}");
            sleep(self.context.intervals.inspect).await;
        }
        self.tasks.start_maintenance();
        std::future::pending().await
    }

    /// Starts the drivers of waiting messages, and adds the tasks that need only the database. If it fails or is
    /// cancelled, it has started nothing.
    async fn start_waiting(&mut self) -> Result<(), Failure> {
        let Self { context, consumers, scopes, tasks, .. } = self;
        let WorkerContext { pool, shared, known, pauses, health, reporters, intervals, .. } = &**context;
        for consumer in consumers.iter() {
            if consumer.id(scopes).is_none() {
                consumer.register_provisionally(pool, consumers, scopes).await?;
            }
        }
        let registered = scopes.borrow().clone();
        // Read the pauses first, so that a restart processes no message of a paused consumer.
        let mut monitor = PauseMonitor::new(pool, known, pauses, &registered, health, intervals.replay_poll);
        monitor.refresh().await?;
        let slowdowns =
            SlowdownMonitor::start(pool, &context.slowdowns, &registered, intervals.replay_poll).await?;
        tasks.maintain(monitor);
        tasks.maintain(slowdowns);

        for (consumer, id) in consumers.iter().filter_map(|consumer| Some((consumer, consumer.id(scopes)?))) {
            let waiting = WaitingFeed::new(context, Arc::clone(&consumer.handler), id, consumer.workers);
            tasks.drive(|stopping| queue::run(waiting, stopping));
        }
        let mut heartbeat =
            Heartbeat::new(shared, scopes.subscribe(), health, reporters.clone(), intervals.inspect);
        heartbeat.probes_database = !consumers.iter().any(WorkerConsumer::reads_broker);
        heartbeat.caveats =
            consumers.iter().map(|consumer| (consumer.handler.name(), consumer.caveats())).collect_map();
        heartbeat.filters = consumers
            .iter()
            .map(|consumer| (consumer.handler.name(), format!("{:?}", consumer.handler.spec().filter)))
            .collect_map();
        let specs = consumers.iter().map(|consumer| consumer.handler.spec());
        heartbeat.reappliable =
            specs.filter_map(|spec| Some((spec.consumer, spec.reapply_terms()?))).collect_map();
        for scope in &registered {
            if consumers
                .iter()
                .any(|consumer| consumer.handler.name() == scope.name && !consumer.queues.is_empty())
            {
                heartbeat.lost_commits.watch(scope);
            }
        }
        tasks.maintain(heartbeat);
        let stores = |name: &str| {
            consumers.iter().any(|consumer| {
                consumer.handler.name() == name && (consumer.workers > 0 || !consumer.queues.is_empty())
            })
        };
        tasks.maintain(ScheduleTask::new(pool, known, &registered, intervals.inspect));
        tasks.maintain(BacklogMonitor::new(pool, known, &registered, stores, health, *intervals));
        tasks.maintain(OutcomeMonitor::new(pool, known, &registered, health, reporters, pauses, *intervals));
        tasks.maintain(UnattendedMonitor::new(pool, health, intervals.catch_up));
        self.runs_waiting = true;
        Ok(())
    }
}
