//! Starts a worker's drivers and maintenance tasks, and shuts them down in order.

use std::sync::Arc;

use futures_util::FutureExt as _;
use futures_util::future::BoxFuture;
use tokio::sync::{Semaphore, watch};
use tokio::task::JoinSet;
use tracing::{error, info};

use super::config::WorkerConfig;
use super::server::Server;
use super::shutdown::{self, Signal};
use crate::context::{StopSignal, WorkerContext, stopped};
use crate::error::WorkerError;
use crate::notice::{Notice, Observers};
use crate::queue::{self, AnySource, BrokerFeed, Feed as _, HeldFeed, QueueMonitor};
use crate::startup;
use handstamp_inbox::apply::{Consumer, banner};
use handstamp_inbox::store::Store;
use handstamp_ops::outbox::OutboxRelay;
use handstamp_ops::report::Reporters;
use handstamp_ops::tasks::backlog::BacklogMonitor;
use handstamp_ops::tasks::heartbeat::Heartbeat;
use handstamp_ops::tasks::outbox_monitor::OutboxMonitor;
use handstamp_ops::tasks::pauses::{PauseMonitor, Pauses};
use handstamp_ops::tasks::sweeper::{FetchEnds, Sweeper, SweeperConfig};
use handstamp_ops::tasks::{self, ConsumerScope, MaintenanceTask};
use handstamp_ops::{batching, names};

/// The worker's entry point, compiled once per database.
pub(super) struct Run<DB: Store>(pub(super) fn(WorkerConfig<DB>, Option<Signal>, Option<Server>) -> Running);

type Running = BoxFuture<'static, Result<(), WorkerError>>;

impl<DB: Store> Run<DB> {
    pub(super) const NEW: Self = Self(|config, signal, server| Box::pin(run(config, signal, server)));
}

async fn run<DB: Store>(
    config: WorkerConfig<DB>,
    signal: Option<Signal>,
    server: Option<Server>,
) -> Result<(), WorkerError> {
    let (run, signal) = (config.health.start_run(), Box::pin(shutdown::wait(signal)));
    let result = match server {
        Some(server) => run_with(config, signal, server).await,
        None => async { Supervisor::prepare(config).await?.run(signal).await }.await,
    };
    run.ended(result.as_ref().err().map(ToString::to_string));
    result
}

async fn run_with<DB: Store>(
    config: WorkerConfig<DB>,
    mut signal: Running,
    mut server: Server,
) -> Result<(), WorkerError> {
    let (grace, health) = (config.intervals.drain, config.health.clone());
    // Startup may wait for a broker indefinitely.
    let prepared = tokio::select! {
        prepared = Supervisor::prepare(config) => prepared.map(Some),
        signalled = &mut signal => signalled.map(|()| None),
        ended = server.ended() => return ended,
    };
    let Ok(Some(mut supervisor)) = prepared else {
        health.update(|health| health.stopping(prepared.as_ref().err().map(ToString::to_string)));
        return prepared.map(drop).and(server.stop(grace).await);
    };
    let stopping = stopped(supervisor.stop_drivers.subscribe());
    supervisor.drivers.push(Box::pin(async move {
        tokio::select! {
            ended = server.ended() => ended,
            () = stopping => server.stop(grace).await,
        }
    }));
    supervisor.run(signal).await
}

/// A worker's parts. No handler runs before all have passed their startup checks.
struct Supervisor<DB: Store> {
    context: Arc<WorkerContext<DB>>,
    scopes: watch::Sender<Vec<ConsumerScope>>,
    /// If one ends, the worker stops with its result.
    drivers: Vec<Running>,
    stop_drivers: StopSignal,
    /// These stop last, so that the outbox relay sends what handlers published while draining.
    maintenance: Vec<BoxFuture<'static, ()>>,
    stop_maintenance: StopSignal,
}

impl<DB: Store> Supervisor<DB> {
    async fn prepare(config: WorkerConfig<DB>) -> Result<Self, WorkerError> {
        let ((max_running, max_replays), consumers) = (config.check()?, config.distinct_consumers());
        let WorkerConfig { pool, health, intervals, mut queues, .. } = config;
        startup::check_database(&pool).await?;
        let batched: Vec<_> = consumers
            .iter()
            .filter(|(consumer, workers)| consumer.options().batch_size() > 1 && *workers == 0)
            .map(|(consumer, _)| consumer.name())
            .collect();
        batching::check_row_security(&pool, &batched).await;
        names::describe();
        let observers = Observers::new(config.observers);
        let mut this = Self::new(WorkerContext {
            pool: pool.clone(),
            observers: observers.clone(),
            health: health.clone(),
            reporters: Reporters::new(&health),
            pauses: Pauses::default(),
            intervals,
            max_running,
            replay_slot: Semaphore::new(max_replays),
            rescues: watch::Sender::default(),
            waits_for_brokers: config.has_server,
        });

        let publishes = config.has_outbox || consumers.iter().any(|(consumer, _)| consumer.publishes());
        if publishes || !config.sinks.is_empty() {
            this.maintain_outbox(OutboxMonitor::new(&pool, &health, intervals.inspect));
        }
        for (destination, sink) in config.sinks {
            this.maintain_outbox(OutboxRelay::new(&pool, &destination, sink));
        }
        let (enqueued, others): (Vec<_>, Vec<_>) =
            consumers.iter().partition(|(consumer, _)| config.enqueued.contains(&consumer.name()));
        // A server can enqueue for these while startup waits for a broker.
        for (consumer, workers) in enqueued {
            this.add_consumer(consumer, *workers, Vec::new(), &mut Vec::new()).await?;
        }
        let drivers = this.drivers.len();
        #[cfg(feature = "kafka")]
        let ends = this.add_kafka(config.log, publishes).await?;
        #[cfg(not(feature = "kafka"))]
        let ends: Option<FetchEnds> = None;
        let reads_kafka = this.drivers.len() > drivers;
        let mut heartbeat = Heartbeat::new(
            &pool,
            this.scopes.subscribe(),
            &health,
            this.context.reporters.clone(),
            intervals.inspect,
        );
        heartbeat.probes_database = !reads_kafka && queues.is_empty();
        let mut opened = Vec::new();
        let readers: Vec<_> = queues.iter().map(|(reader, _)| reader.name()).collect();
        let added = async {
            for (consumer, workers) in others {
                let own = queues.extract_if(.., |(reader, _)| reader.name() == consumer.name()).collect();
                this.add_consumer(consumer, *workers, own, &mut opened).await?;
            }
            this.watch_pauses().await
        };
        if let Err(error) = added.await {
            for feed in opened {
                feed.close().await;
            }
            return Err(error);
        }

        let stores = |name: &str| {
            readers.contains(&name)
                || consumers.iter().any(|(consumer, workers)| consumer.name() == name && *workers > 0)
        };
        let backlog = BacklogMonitor::new(&pool, &this.scopes.borrow(), stores, intervals);
        let sweeps = SweeperConfig {
            ends,
            interval: config.sweep_every,
            archive: config.archive,
            observer: Box::new(move |consumer, event| observers.notify(&Notice::of_sweep(consumer, event))),
            health: health.clone(),
        };
        this.maintain(heartbeat);
        this.maintain(backlog);
        this.maintain(Sweeper::new(&pool, this.scopes.subscribe(), sweeps));
        // Otherwise the Kafka supervisor reports this, together with its groups.
        if !reads_kafka {
            health.update(|health| health.running([]));
        }
        Ok(this)
    }

    fn new(context: WorkerContext<DB>) -> Self {
        Self {
            context: Arc::new(context),
            scopes: watch::Sender::default(),
            drivers: Vec::new(),
            stop_drivers: StopSignal::default(),
            maintenance: Vec::new(),
            stop_maintenance: StopSignal::default(),
        }
    }

    fn maintain(&mut self, task: impl MaintenanceTask + 'static) {
        self.maintenance.push(Box::pin(tasks::run(task, self.stop_maintenance.subscribe())));
    }

    /// A server publishes while startup waits for a broker, so its events must already reach the others.
    fn maintain_outbox(&mut self, task: impl MaintenanceTask + 'static) {
        if !self.context.waits_for_brokers {
            return self.maintain(task);
        }
        let running = tokio::spawn(tasks::run(task, self.stop_maintenance.subscribe()));
        self.maintenance.push(Box::pin(running.map(|ended| ended.expect("the outbox task ran to its end"))));
    }

    /// Reads the pauses before any driver runs, so that a restart processes no message of a paused consumer.
    async fn watch_pauses(&mut self) -> Result<(), WorkerError> {
        let WorkerContext { pool, pauses, health, intervals, .. } = &*self.context;
        let mut monitor =
            PauseMonitor::new(pool, pauses, &self.scopes.borrow(), health, intervals.replay_poll);
        monitor.refresh().await.map_err(WorkerError::startup)?;
        self.maintain(monitor);
        Ok(())
    }

    /// Adds the Kafka drivers and the outbox relay. Returns how the sweeper fetches end offsets.
    #[cfg(feature = "kafka")]
    async fn add_kafka(
        &mut self,
        config: crate::log::LogConfig<DB>,
        publishes: bool,
    ) -> Result<Option<FetchEnds>, WorkerError> {
        let Some(kafka) = config.kafka.clone() else { return Ok(None) };
        if publishes {
            let sink = super::sink::AnySink::new(handstamp_kafka::Sender::new(&kafka));
            self.maintain_outbox(OutboxRelay::new(&self.context.pool, handstamp_core::sink::KAFKA, sink));
        }
        if let Some(log) = crate::log::LogSupervisor::prepare(&self.context, config, &self.scopes).await? {
            self.drivers.push(Box::pin(log.run(self.stop_drivers.subscribe())));
        }
        Ok(Some(Arc::new(move |partitions, topics| handstamp_kafka::ends(&kafka, partitions, topics))))
    }

    /// Adds the drivers for a consumer's queues and held messages.
    async fn add_consumer(
        &mut self,
        consumer: &Arc<Consumer<DB>>,
        workers: usize,
        queues: Vec<(Arc<Consumer<DB>>, AnySource)>,
        opened: &mut Vec<Arc<BrokerFeed<DB>>>,
    ) -> Result<(), WorkerError> {
        let names: Vec<_> = queues.iter().map(|(_, source)| source.name()).collect();
        let names: Vec<_> = names.iter().map(String::as_str).collect();
        let registration = consumer.registration(None, &[]);
        let known =
            self.scopes.borrow().iter().find(|scope| scope.name == consumer.name()).map(|scope| scope.id);
        let id = match known {
            Some(id) => id,
            None => startup::register(&self.context.pool, consumer, &registration, &names, &self.scopes)
                .await
                .map_err(WorkerError::startup)?,
        };
        if known.is_none() || !queues.is_empty() {
            for line in
                banner::lines(&consumer.registration(None, &names), &consumer.options(), &DB::tables(), false)
            {
                info!("{line}");
            }
        }
        if known.is_none() && !queues.is_empty() {
            startup::warn_of_unread_topics(&self.context.pool, consumer.name())
                .await
                .map_err(WorkerError::startup)?;
        }
        for (consumer, source) in queues {
            let feed = BrokerFeed::connect(&self.context, consumer, id, source).await?;
            let registered = feed.register(opened).await;
            opened.push(Arc::clone(&feed));
            registered?;
            self.maintain(QueueMonitor::new(&feed));
            self.drivers.push(Box::pin(queue::run(feed, self.stop_drivers.subscribe())));
        }
        let held = HeldFeed::new(&self.context, Arc::clone(consumer), id, workers);
        self.drivers.push(Box::pin(queue::run(held, self.stop_drivers.subscribe())));
        Ok(())
    }

    async fn run(self, mut signal: Running) -> Result<(), WorkerError> {
        let mut drivers: JoinSet<_> = self.drivers.into_iter().collect();
        // A worker that only relays has no other driver.
        drivers.spawn(stopped(self.stop_drivers.subscribe()).map(Ok));
        let maintenance: Vec<_> = self.maintenance.into_iter().map(tokio::spawn).collect();
        let mut result = Ok(());
        while !drivers.is_empty() {
            result = result.and(tokio::select! {
                signal = &mut signal, if !self.stop_drivers.is_sent() => {
                    info!("shutting down: finishing running handlers, then acknowledging their messages");
                    signal
                }
                Some(ended) = drivers.join_next() => WorkerError::joined(ended),
            });
            self.context
                .health
                .update(|health| health.stopping(result.as_ref().err().map(ToString::to_string)));
            self.stop_drivers.send();
        }
        self.stop_maintenance.send();
        for task in maintenance {
            if let Err(panic) = task.await {
                error!("a maintenance task failed, and resumes at the next start: {panic}");
            }
        }
        result
    }
}
