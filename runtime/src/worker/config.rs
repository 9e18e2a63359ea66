use std::collections::BTreeSet;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use sqlx::Pool;

use super::sink::AnySink;
use crate::batch::BatchResources;
use crate::error::WorkerError;
use crate::notice::Observer;
use crate::queue::AnySource;
use handstamp_core::sink::{KAFKA, check_destination};
use handstamp_flow::waiting::TenantLimits;
use handstamp_inbox::api::{Limits, Store};
use handstamp_inbox::apply::Consumer;
use handstamp_inbox::outbox::EventWriter;
use handstamp_ops::Intervals;
use handstamp_ops::health::Health;

/// Connections reserved for progress, start offsets, dead letters and the outbox.
const SPARE_CONNECTIONS: usize = 2;

/// The configuration that `WorkerBuilder` collects.
pub(super) struct WorkerConfig<DB: Store> {
    pub(super) pool: Pool<DB>,
    /// Every handler, once for each time that it was added.
    pub(super) consumers: Vec<Arc<Consumer<DB>>>,
    #[cfg(feature = "kafka")]
    pub(super) log: crate::log::LogConfig<DB>,
    pub(super) queues: Vec<(Arc<Consumer<DB>>, AnySource)>,
    pub(super) group_prefix: String,
    /// The consumers that `deployed_elsewhere` named.
    pub(super) elsewhere: Vec<String>,
    pub(super) sinks: Vec<(String, AnySink)>,
    /// The consumers added with `consume_enqueued`.
    pub(super) enqueued: Vec<&'static str>,
    /// The limits that `limits_for` set, each with its consumer.
    pub(super) limits: Vec<(&'static str, Limits)>,
    /// The first mistake that a method of the builder found.
    pub(super) refusal: Option<String>,
    /// Whether application code publishes through this worker.
    pub(super) has_outbox: bool,
    pub(super) writer: Arc<EventWriter>,
    /// Whether a server runs with the worker, and probably shares its pool.
    pub(super) has_server: bool,
    pub(super) max_connections: Option<u32>,
    pub(super) intervals: Intervals,
    /// Overrides the sweep interval derived from the retention window.
    pub(super) sweep_every: Option<Duration>,
    /// The directory to which daily tables are exported before pruning.
    pub(super) archive: Option<PathBuf>,
    pub(super) observers: Vec<Observer>,
    pub(super) health: Health,
}

impl<DB: Store> WorkerConfig<DB> {
    /// Returns each consumer once, with the number of its stored messages that may run concurrently.
    pub(super) fn distinct_consumers(&self) -> Vec<(Arc<Consumer<DB>>, usize)> {
        let mut seen = BTreeSet::new();
        let workers = |consumer: &Consumer<DB>| {
            consumer.options().stored_workers::<DB>().max(self.enqueued.contains(&consumer.name()).into())
        };
        let distinct = self.consumers.iter().filter(|consumer| seen.insert(consumer.name()));
        distinct.map(|consumer| (Arc::clone(consumer), workers(consumer))).collect()
    }

    /// Returns whether the application or a handler can write events.
    pub(super) fn publishes(&self) -> bool {
        self.has_outbox || self.consumers.iter().any(|consumer| consumer.publishes())
    }

    /// Returns whether the worker has Kafka, and sends to it only what other parts of its process publish.
    pub(super) fn has_standby_relay(&self) -> bool {
        #[cfg(feature = "kafka")]
        let has_kafka = self.log.kafka.is_some();
        #[cfg(not(feature = "kafka"))]
        let has_kafka = false;
        has_kafka && !self.publishes()
    }

    /// Returns whether a consumer reads a topic or a queue with this name.
    pub(super) fn reads(&self, consumer: &str, source: &str) -> bool {
        #[cfg(feature = "kafka")]
        if self.log.reads(consumer, source) {
            return true;
        }
        self.queues.iter().any(|(reader, queue)| reader.name() == consumer && queue.name() == source)
    }

    /// Validates the configuration without I/O. Returns how many batches may run concurrently per group or queue, and the
    /// connections that they share.
    pub(super) fn check(&self) -> Result<(usize, BatchResources<DB>), WorkerError> {
        let refuse = |text: String| Err(WorkerError::Configuration(text));
        if self.consumers.is_empty() && !self.has_outbox && !self.has_server {
            return refuse(
                "the worker has no handler: call `consume`, `consume_from` or `consume_enqueued`".to_owned(),
            );
        }
        self.check_limits().map_err(WorkerError::Configuration)?;
        let mut destinations = BTreeSet::from([KAFKA]);
        for (name, _) in &self.sinks {
            check_destination(name).map_err(WorkerError::Configuration)?;
            if !destinations.insert(name) {
                return refuse(format!(
                    "the destination `{name}` is taken: pass another name to `publish_to`"
                ));
            }
        }
        for (consumer, source) in &self.queues {
            if let Err(reason) = crate::queue::check_handler(consumer.spec()) {
                return refuse(format!(
                    "consumer `{}` cannot read {}: {reason}",
                    consumer.name(),
                    source.name()
                ));
            }
        }
        let sources = self.queues.len();
        #[cfg(feature = "kafka")]
        let sources = sources + self.log.check()?;
        #[cfg(feature = "kafka")]
        self.log.bind_claims(&self.consumers).map_err(WorkerError::Configuration)?;
        for (index, consumer) in self.consumers.iter().enumerate() {
            let name = consumer.name();
            let options = consumer.options();
            if self.elsewhere.iter().any(|other| other == name) {
                return refuse(format!(
                    "consumer `{name}` runs in this worker, so remove it from `deployed_elsewhere`, where it would hide a rename"
                ));
            }
            if options.is_request {
                return refuse(format!(
                    "consumer `{name}` answers requests: pass it to `endpoint`, and not to the worker"
                ));
            }
            if let Some(Err(error)) = consumer.spec().format.map(|format| format.check()) {
                return refuse(format!("consumer `{name}`: {error}"));
            }
            let Some(other) = self.consumers[..index].iter().find(|other| other.name() == name) else {
                continue;
            };
            let (path, other_path) = (consumer.spec().path, other.spec().path);
            if path != other_path {
                return refuse(format!(
                    "`{other_path}` and `{path}` both set consumer = \"{name}\", so each would skip the other's \
                     messages as duplicates; give one of them another name"
                ));
            }
            if self.enqueued.contains(&name) {
                return refuse(format!(
                    "consumer `{name}` is added twice: remove `.consume_enqueued::<…>()`, because every handler also \
                     runs its jobs"
                ));
            }
        }
        self.concurrency(sources)
    }

    /// Refuses the limits that would have no effect.
    fn check_limits(&self) -> Result<(), String> {
        self.refusal.clone().map_or(Ok(()), Err)?;
        if let Some((name, _)) =
            self.limits.iter().find(|(name, _)| self.consumers.iter().all(|it| it.name() != *name))
        {
            return Err(format!(
                "`limits_for` names consumer `{name}`, which this worker does not run; add it, or remove the call"
            ));
        }
        for consumer in self.consumers.iter().filter(|consumer| !self.enqueued.contains(&consumer.name())) {
            let (name, options) = (consumer.name(), consumer.options());
            if options.job_workers.is_some() {
                return Err(format!(
                    "consumer `{name}` reads a broker, where `workers` needs `mode = stored`; add that or remove `workers`"
                ));
            }
            let limit = options
                .rate_limit
                .map(|_| "rate_limit")
                .or((options.per_tenant != TenantLimits::NONE).then_some("per_tenant"));
            if let Some(limit) = limit.filter(|_| options.workers.is_none()) {
                return Err(format!(
                    "consumer `{name}` reads a broker, where `{limit}` needs `mode = stored`, so that messages wait in \
                     the database; add that"
                ));
            }
        }
        Ok(())
    }

    fn concurrency(&self, sources: usize) -> Result<(usize, BatchResources<DB>), WorkerError> {
        let pool = self.pool.options().get_max_connections();
        let (limit, owner) = match self.max_connections {
            Some(limit) if limit < pool => (limit, "the worker's limit is"),
            _ => (pool, "the pool has"),
        };
        let mut connections = usize::try_from(limit).unwrap_or(usize::MAX);
        // An external call holds no connection, so all of a consumer's calls need one, and borrow those that are free.
        let reserved = self.distinct_consumers().into_iter().map(|(consumer, workers)| {
            if consumer.options().lease.is_some() { workers.min(1) } else { workers }
        });
        let spare = SPARE_CONNECTIONS + reserved.sum::<usize>();
        if connections < sources + spare {
            return Err(WorkerError::Configuration(format!(
                "{owner} {connections} connections, but the worker needs at least {}: one for each of its {sources} \
                 group(s) or queue(s), and {spare} spare; raise `max_connections`",
                sources + spare
            )));
        }
        if self.has_server && self.max_connections.is_none() {
            connections = (connections / 2).max(sources + spare);
        }
        let max_running = ((connections - spare) / sources.max(1)).clamp(1, DB::WRITERS);
        // Waiting messages take one spare connection, and those that no source is using. Lease renewals need the other.
        let slots = (connections - spare - sources + 1).min(DB::WRITERS);
        Ok((max_running, BatchResources::new(&self.pool, slots)))
    }
}
