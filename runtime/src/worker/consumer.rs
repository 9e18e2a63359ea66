//! A consumer of a starting worker, and its registration.

use std::sync::Arc;

use sqlx::Pool;
use tokio::sync::watch;
use tracing::info;

use super::config::WorkerConfig;
use crate::error::WorkerError;
use crate::startup;
use handstamp_inbox::api::Store;
use handstamp_inbox::apply::caveats;
use handstamp_inbox::apply::{CallPath, Consumer, banner};
use handstamp_inbox::consumers::renames::Readers;
use handstamp_inbox::consumers::{self, Registration};
use handstamp_inbox::db::ConsumerId;
use handstamp_inbox::failure::Failure;
use handstamp_inbox::status::Caveat;
use handstamp_ops::tasks::ConsumerScope;

pub(super) type ScopeSender = watch::Sender<Vec<ConsumerScope>>;

/// A handler with the names of its sources.
pub(super) struct WorkerConsumer<DB: Store> {
    pub(super) handler: Arc<Consumer<DB>>,
    /// How many of its stored messages may run concurrently.
    pub(super) workers: usize,
    pub(super) queues: Vec<String>,
    /// Its Kafka group, if it reads Kafka.
    pub(super) group: Option<Arc<str>>,
    /// The topics that it names without a pattern.
    topics: Vec<Arc<str>>,
}

impl<DB: Store> WorkerConsumer<DB> {
    pub(super) fn all(config: &WorkerConfig<DB>) -> Arc<[Self]> {
        let describe = |(handler, workers): (Arc<Consumer<DB>>, usize)| {
            let queues = config.queues.iter().filter(|(reader, _)| reader.name() == handler.name());
            let queues = queues.map(|(_, source)| source.name()).collect();
            #[cfg(feature = "kafka")]
            let (group, topics) = config.log.named_topics(handler.name());
            #[cfg(not(feature = "kafka"))]
            let (group, topics) = Default::default();
            Self { handler, workers, queues, group, topics }
        };
        config.distinct_consumers().into_iter().map(describe).collect()
    }

    pub(super) fn reads_broker(&self) -> bool {
        self.group.is_some() || !self.queues.is_empty()
    }

    /// The attribute makes this check, except for a handler whose key says that it runs jobs.
    pub(super) fn check_late_events(&self) -> Result<(), WorkerError> {
        if self.reads_broker() && self.handler.spec().overlooks_late_events() {
            return Err(WorkerError::Configuration(format!(
                "consumer `{}` reads a broker and prunes its keys, so a republished event could apply again; set \
                 `event_time`, or accept that with `on_late = apply`",
                self.handler.name()
            )));
        }
        Ok(())
    }

    pub(super) fn caveats(&self) -> Vec<Caveat> {
        caveats::<DB>(
            self.handler.spec(),
            if self.reads_broker() { CallPath::Broker } else { CallPath::Jobs },
        )
    }

    /// Returns its id once it is registered.
    pub(super) fn id(&self, scopes: &ScopeSender) -> Option<ConsumerId> {
        scopes.borrow().iter().find(|scope| scope.name == self.handler.name()).map(|scope| scope.id)
    }

    /// Registers it, unless that was done together with its topics, and logs its options.
    pub(super) async fn register(
        &self,
        pool: &Pool<DB>,
        scopes: &ScopeSender,
    ) -> Result<ConsumerId, Failure> {
        let handler = &self.handler;
        let queues: Vec<_> = self.queues.iter().map(String::as_str).collect();
        let id = match self.id(scopes).filter(|_| self.group.is_some()) {
            Some(id) => id,
            None => {
                startup::register(pool, handler, &handler.registration(None, &[]), &queues, scopes).await?
            }
        };
        info!(
            "{}",
            banner::line(&handler.registration(None, &queues), handler.spec(), &DB::qualify("handstamp"))
        );
        if self.group.is_none() && !queues.is_empty() {
            startup::warn_of_unread_topics(pool, handler.name()).await?;
        }
        Ok(id)
    }

    /// Registers it as far as its waiting messages need, without a broker.
    pub(super) async fn register_provisionally(
        &self,
        pool: &Pool<DB>,
        all: &[Self],
        scopes: &ScopeSender,
    ) -> Result<(), Failure> {
        let beside: Vec<_> = all.iter().map(|consumer| consumer.handler.name()).collect();
        let queues: Vec<_> = self.queues.iter().map(String::as_str).collect();
        let topics: Vec<_> = self.topics.iter().map(|topic| &**topic).collect();
        let registration =
            Registration { beside: &beside, ..self.handler.registration(self.group.as_deref(), &topics) };
        startup::register_provisionally(pool, &self.handler, &registration, &queues, scopes).await
    }
}

/// Refuses a consumer that may be a renamed one. This must precede every registration, because `consumers rename` needs
/// the new name to be free.
pub(super) fn check_names<DB: Store>(
    readers: &Readers,
    config: &WorkerConfig<DB>,
    all: &[WorkerConsumer<DB>],
) -> Result<(), Failure> {
    let own = all.iter().map(|consumer| consumer.handler.name());
    let present: Vec<_> = own.chain(config.elsewhere.iter().map(String::as_str)).collect();
    for WorkerConsumer { handler, .. } in all.iter().filter(|consumer| consumer.reads_broker()) {
        readers.check(&handler.registration(None, &[]), &present, |source| {
            config.reads(handler.name(), source)
        })?;
    }
    Ok(())
}

/// Registers the consumers that the database does not know, without waiting for their brokers.
pub(super) async fn register_new<DB: Store>(
    pool: &Pool<DB>,
    all: &[WorkerConsumer<DB>],
    scopes: &ScopeSender,
) -> Result<(), Failure> {
    let known = consumers::list(pool).await?;
    for consumer in all {
        if known.iter().all(|known| known.name != consumer.handler.name()) {
            consumer.register_provisionally(pool, all, scopes).await?;
        }
    }
    Ok(())
}
