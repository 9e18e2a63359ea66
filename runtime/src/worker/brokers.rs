//! The part of a worker's startup that needs its brokers.

use std::sync::Arc;

use super::consumer::{ScopeSender, WorkerConsumer};
use crate::context::WorkerContext;
use crate::error::WorkerError;
#[cfg(feature = "kafka")]
use crate::log::{LogConfig, LogSupervisor};
use crate::queue::{AnySource, BrokerFeed, Feed as _};
use handstamp_inbox::api::Store;
use handstamp_inbox::apply::Consumer;

/// The sources that a worker is to read.
pub(super) struct Brokers<DB: Store> {
    #[cfg(feature = "kafka")]
    pub(super) log: LogConfig<DB>,
    pub(super) queues: Vec<(Arc<Consumer<DB>>, AnySource)>,
}

/// Sources that have passed their startup checks.
pub(super) struct OpenSources<DB: Store> {
    #[cfg(feature = "kafka")]
    pub(super) log: Option<LogSupervisor<DB>>,
    pub(super) queues: Vec<Arc<BrokerFeed<DB>>>,
}

impl<DB: Store> Brokers<DB> {
    /// Checks the sources, registers their consumers and adds them to `open`. Beside a server, it waits for an
    /// unreachable broker indefinitely.
    pub(super) async fn connect(
        mut self,
        context: Arc<WorkerContext<DB>>,
        consumers: Arc<[WorkerConsumer<DB>]>,
        scopes: ScopeSender,
        open: &mut OpenSources<DB>,
    ) -> Result<(), WorkerError> {
        #[cfg(feature = "kafka")]
        {
            open.log = LogSupervisor::prepare(&context, self.log, &scopes).await?;
        }
        for consumer in consumers.iter().filter(|consumer| !consumer.queues.is_empty()) {
            let id = consumer.register(&context.pool, &scopes).await.map_err(WorkerError::startup)?;
            let own: Vec<_> =
                self.queues.extract_if(.., |(reader, _)| reader.name() == consumer.handler.name()).collect();
            for (handler, source) in own {
                let feed = BrokerFeed::connect(&context, handler, id, source).await?;
                let registered = feed.register(&open.queues).await;
                open.queues.push(feed);
                registered?;
            }
        }
        for feed in &open.queues {
            feed.hold_handlers();
        }
        Ok(())
    }
}

impl<DB: Store> OpenSources<DB> {
    pub(super) fn new() -> Self {
        Self {
            #[cfg(feature = "kafka")]
            log: None,
            queues: Vec::new(),
        }
    }

    pub(super) async fn close(self) {
        for feed in self.queues {
            feed.close().await;
        }
    }
}
