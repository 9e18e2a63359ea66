use std::collections::BTreeSet;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt as _;
use tokio::sync::{Notify, mpsc, watch};
use tokio::task::JoinSet;
use tracing::{info, warn};

use super::config::{LogConfig, Subscription, check_sharing, groups};
use super::coverage::CoverageMonitor;
use super::driver::{Driver, Parts};
use super::forwarding::{self, Forwarding};
use super::handlers::Handlers;
use super::retention::{self, ExcludedTopic};
use super::topics::{Matching, Patterns, unusable};
use crate::context::{StopSignal, WorkerContext, seed, stopped, unix_time};
use crate::error::WorkerError;
use crate::startup::{register, retry_locked};
use handstamp_flow::{Config, LogScheduler};
use handstamp_inbox::api::Store;
use handstamp_inbox::apply::{banner, predecessor};
use handstamp_inbox::compact::CollectTree as _;
use handstamp_inbox::compact::spawn_boxed;
use handstamp_inbox::consumers::{Registration, progress};
use handstamp_kafka::{self as kafka, Broker, DlqForwarder, Kafka, NotReady, Topics};
use handstamp_ops::tasks::{self, ConsumerScope};

/// The delay before retrying a resubscription after a database or broker error.
const RETRY_DELAY: Duration = Duration::from_secs(1);
/// The capacity of the channel from the poll thread to the driver.
const CHANNEL_CAPACITY: usize = 4;

impl<DB: Store> LogConfig<DB> {
    /// Validates the subscriptions without I/O, and returns the number of groups.
    pub(crate) fn check(&self) -> Result<usize, WorkerError> {
        let refuse = |text: String| Err(WorkerError::Configuration(text));
        if self.kafka.is_none() && !self.subscriptions.is_empty() {
            return refuse("the worker has no source: call `.kafka(Kafka::from_env()?)`".to_owned());
        }
        if self.copies && self.subscriptions.is_empty() {
            return refuse(
                "`.copy_dead_letters()` copies only Kafka records, and the worker reads no topic".to_owned(),
            );
        }
        for (index, subscription) in self.subscriptions.iter().enumerate() {
            let handler = subscription.consumer.spec().path;
            if subscription.consumer.spec().key.has_message_id() {
                return refuse(format!(
                    "`{handler}` has `key = message_id`, but Kafka records have no id; use the producer's id"
                ));
            }
            if let Some(why) = unusable(&subscription.topic) {
                return refuse(format!("`{handler}`: {why}"));
            }
            let is_same = |other: &Subscription<DB>| {
                other.consumer.spec().path == handler && other.topic == subscription.topic
            };
            if self.subscriptions[..index].iter().any(is_same) {
                return refuse(format!(
                    "`{handler}` subscribes to topic `{}` twice; remove one subscription",
                    subscription.topic
                ));
            }
        }
        check_sharing(&self.subscriptions)?;
        Patterns::new(&self.subscriptions)?;
        Ok(groups(&self.subscriptions).len())
    }
}

/// Runs a worker's Kafka drivers.
pub(crate) struct LogSupervisor<DB: Store> {
    context: Arc<WorkerContext<DB>>,
    kafka: Kafka,
    subscriptions: Vec<Subscription<DB>>,
    copies: bool,
    scopes: watch::Sender<Vec<ConsumerScope>>,
    matching: Matching,
    /// The subscriptions with their patterns expanded.
    reading: Vec<Subscription<DB>>,
    excluded: Vec<ExcludedTopic<DB>>,
    /// Whether it reads no topic, although its consumers have read some. Kafka hides topics from wrong credentials.
    has_lost_topics: bool,
}

impl<DB: Store> LogSupervisor<DB> {
    /// Checks the topics and registers their consumers in `scopes`. Returns `None` if the worker reads no topic.
    pub(crate) async fn prepare(
        context: &Arc<WorkerContext<DB>>,
        config: LogConfig<DB>,
        scopes: &watch::Sender<Vec<ConsumerScope>>,
    ) -> Result<Option<Self>, WorkerError> {
        let LogConfig { kafka, subscriptions, copies, .. } = config;
        let Some(kafka) = kafka.filter(|_| !subscriptions.is_empty()) else { return Ok(None) };
        let (context, scopes) = (Arc::clone(context), scopes.clone());
        let mut this = Self {
            context,
            kafka,
            subscriptions,
            copies,
            scopes,
            matching: Matching::new(),
            reading: Vec::new(),
            excluded: Vec::new(),
            has_lost_topics: false,
        };
        while let Err(error) = this.subscribe_first().await {
            // A deployment with wrong credentials must fail, and not replace the processes that work.
            if this.context.waits_for_brokers && this.is_denied().await {
                return Err(error);
            }
            this.context.wait_to_retry(error).await?;
        }
        Ok(Some(this))
    }

    async fn is_denied(&self) -> bool {
        let (kafka, topics) = (self.kafka.clone(), Vec::from_iter(topics(&self.reading)));
        kafka::spawn_detached(move || kafka::is_denied(&kafka, &topics)).await.unwrap_or(true)
    }

    async fn subscribe_first(&mut self) -> Result<(), WorkerError> {
        self.matching = Patterns::new(&self.subscriptions)?.matching(&self.kafka).await?;
        self.subscribe().await
    }

    async fn subscribe(&mut self) -> Result<(), WorkerError> {
        loop {
            match self.check_topics().await {
                Ok(()) => {
                    self.register().await?;
                    self.has_lost_topics = self.reading.is_empty() && self.has_progress().await?;
                    return Ok(());
                }
                // A matched topic may have just been deleted.
                Err(error @ WorkerError::Configuration(_)) => {
                    match Patterns::new(&self.subscriptions)?.matching(&self.kafka).await {
                        Ok(matching) if matching != self.matching => self.matching = matching,
                        _ => return Err(error),
                    }
                }
                Err(error) => return Err(error),
            }
        }
    }

    async fn check_topics(&mut self) -> Result<(), WorkerError> {
        let patterns = Patterns::new(&self.subscriptions)?;
        for warning in patterns.unmatched(&self.matching) {
            warn!("{warning}");
        }
        self.reading = patterns.on(&self.matching);
        check_sharing(&self.reading)?;
        let (kafka, topics) = (self.kafka.clone(), Vec::from_iter(topics(&self.reading)));
        let check = move || {
            kafka::check(&kafka, &topics).map_err(|not_ready| match not_ready {
                NotReady::Misconfigured(text) => WorkerError::Configuration(text),
                NotReady::Unavailable(text) => WorkerError::Kafka(text),
            })
        };
        WorkerError::joined(kafka::spawn_detached(check).await)?;
        self.excluded = retention::check(&mut self.reading, &self.kafka).await?;
        Ok(())
    }

    async fn has_progress(&self) -> Result<bool, WorkerError> {
        let is_own = |name| self.subscriptions.iter().any(|own| own.consumer.name() == name);
        let ids: Vec<_> =
            self.scopes.borrow().iter().filter(|scope| is_own(scope.name)).map(|scope| scope.id.0).collect();
        progress::exists(&self.context.pool, &ids).await.map_err(WorkerError::startup)
    }

    async fn register(&self) -> Result<(), WorkerError> {
        info!("{}", self.kafka.summary());
        let names: Vec<_> = self.subscriptions.iter().map(|own| own.consumer.name()).collect();
        let mut registered = BTreeSet::new();
        for Subscription { consumer, group, .. } in &self.subscriptions {
            if !registered.insert(consumer.name()) {
                continue;
            }
            let topics: Vec<_> = self
                .reading
                .iter()
                .filter(|subscription| subscription.consumer.name() == consumer.name())
                .map(|subscription| &*subscription.topic)
                .collect();
            let registration = Registration { beside: &names, ..consumer.registration(Some(group), &topics) };
            register(&self.context.pool, consumer, &registration, &[], &self.scopes)
                .await
                .map_err(WorkerError::startup)?;
            let copies = if self.copies { "; dead letters are copied to <topic>.dlq" } else { "" };
            info!("{}{copies}", banner::line(&registration, consumer.spec(), &DB::qualify("handstamp")));
        }
        for topic in topics(&self.reading) {
            let of_topic = self.reading.iter().filter(|subscription| subscription.topic == topic);
            let handlers: Vec<_> = of_topic.map(|subscription| &*subscription.consumer).collect();
            if handlers.iter().any(|handler| handler.predecessor().is_some()) {
                let check = || predecessor::check_claims(&self.context.pool, &handlers);
                retry_locked(check).await.map_err(WorkerError::startup)?;
            }
        }
        Ok(())
    }

    /// Runs until shutdown or a fatal error.
    pub(crate) async fn run(mut self, stopping: watch::Receiver<bool>) -> Result<(), WorkerError> {
        let topic = self.reading.first().map(|own| own.topic.to_string());
        spawn_boxed(retention::warn_of_offset_expiry(self.kafka.clone(), topic));
        while let Some(matching) = self.read_until_change(&stopping).await? {
            self.matching = matching;
            let resubscribe = async {
                loop {
                    match self.subscribe().await {
                        Err(error @ (WorkerError::Database(_) | WorkerError::Kafka(_))) => {
                            warn!("failed to subscribe to the topics that now match; retrying: {error}");
                            tokio::time::sleep(RETRY_DELAY).await;
                        }
                        result => return result,
                    }
                }
            };
            tokio::select! {
                biased;
                () = stopped(stopping.clone()) => break,
                result = resubscribe => result?,
            }
        }
        Ok(())
    }

    /// Runs the drivers until shutdown, or until the matching topics change. Returns the new topics in that case.
    async fn read_until_change(
        &self,
        stopping: &watch::Receiver<bool>,
    ) -> Result<Option<Matching>, WorkerError> {
        let patterns = Patterns::new(&self.subscriptions)?;
        self.context.health.update(|health| {
            health.running(groups(if self.has_lost_topics { &self.subscriptions } else { &self.reading }));
            health.set_unmatched_patterns(patterns.unmatched(&self.matching));
            health.set_excluded_topics(self.excluded.iter().map(ExcludedTopic::problem).collect());
        });
        let (stop, parked, mut drivers) = (StopSignal::default(), Arc::new(Notify::new()), JoinSet::new());
        for group in groups(&self.reading) {
            drivers.spawn(self.driver(group, &parked, &stop)?.run(stop.subscribe()).boxed());
        }
        let mut forwarding = JoinSet::new();
        if self.copies {
            spawn_boxed(forwarding::check_topics(self.kafka.clone(), topics(&self.reading)));
            let forwarder = DlqForwarder::new(&self.kafka)
                .map_err(|error| WorkerError::Configuration(error.to_string()))?;
            let ids = self.scopes.borrow().iter().map(|scope| scope.id).collect();
            let task = Forwarding::new(self.context.pool.clone(), forwarder, ids, parked);
            forwarding.spawn(tasks::run(task, stop.subscribe()).boxed());
        }
        let changed = pin!(patterns.changed(&self.kafka, &self.matching, &self.excluded));
        let mut result = tokio::select! {
            () = stopped(stopping.clone()) => Ok(None),
            matching = changed => {
                info!("the matching topics changed; finishing running handlers, then resubscribing");
                Ok(Some(matching))
            }
            Some(ended) = drivers.join_next() => WorkerError::joined(ended).map(|()| None),
        };
        stop.send();
        while let Some(ended) = drivers.join_next().await {
            result = result.and_then(|matching| WorkerError::joined(ended).map(|()| matching));
        }
        forwarding.join_next().await;
        result
    }

    /// Starts a group's poll thread and its monitor, and returns its driver.
    fn driver(
        &self,
        group: Arc<str>,
        parked: &Arc<Notify>,
        stop: &StopSignal,
    ) -> Result<Driver<DB>, WorkerError> {
        let Self { context, kafka, .. } = self;
        let own = || self.reading.iter().filter(|subscription| subscription.group == group);
        let handler = |subscription: &Subscription<DB>| {
            let id = self.scopes.borrow().iter().find(|scope| scope.name == subscription.consumer.name())?.id;
            Some((Arc::clone(&subscription.consumer), id))
        };
        let mut readers: Vec<_> =
            own().filter_map(|own| Some((Arc::clone(&own.topic), handler(own)?))).collect();
        readers.sort_by(|one, other| one.0.cmp(&other.0));
        let (topics, handlers): (Vec<_>, Vec<_>) = readers.into_iter().unzip();
        let topics = Topics::new(topics);
        let drain_limit = context.intervals.drain.min(kafka.max_poll_interval() / 4);
        let (sender, inputs) = mpsc::channel(CHANNEL_CAPACITY);
        let (broker, poll) = Broker::new(kafka, &group, &topics, sender, drain_limit);
        std::thread::Builder::new()
            .name("handstamp-poll".to_owned())
            .spawn(move || poll.run())
            .map_err(|error| WorkerError::Configuration(format!("failed to start a thread: {error}")))?;
        let batch =
            own().map(|subscription| subscription.consumer.options().broker_batch_size()).max().unwrap_or(1);
        let config = Config {
            max_running: context.max_running,
            seed: seed(),
            unix_time: unix_time(),
            ..Config::default()
        };
        let parts = Parts {
            group,
            topics,
            handlers: Handlers(handlers),
            broker,
            kafka: kafka.clone(),
            inputs,
            scheduler: LogScheduler::new(config.with_batches_of(batch)),
            drain_limit,
            parked: Arc::clone(parked),
        };
        spawn_boxed(tasks::run(CoverageMonitor::new(context, &parts), stop.subscribe()));
        Ok(Driver::new(context, parts))
    }
}

fn topics<'a, DB: Store>(
    subscriptions: impl IntoIterator<Item = &'a Subscription<DB>>,
) -> BTreeSet<Arc<str>> {
    subscriptions.into_iter().map(|subscription| Arc::clone(&subscription.topic)).collect_set()
}
