//! Reports partitions that no worker of this database reads, as when another environment has joined the group, or
//! its members run different handlers.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use tracing::{debug, warn};

use super::driver::Parts;
use crate::context::WorkerContext;
use handstamp_core::error::BoxError;
use handstamp_flow::health::Coverage;
use handstamp_flow::{LaneId, TopicPartition};
use handstamp_inbox::api::Store;
use handstamp_inbox::compact::CollectTree as _;
use handstamp_inbox::db::ConsumerId;
use handstamp_inbox::status::heartbeats;
use handstamp_kafka::{Broker, Kafka, MetadataClient, Topics, spawn_detached};
use handstamp_ops::health::{Problem, Warning};
use handstamp_ops::limiter::Limiter;
use handstamp_ops::maintenance::set_unread_partitions;
use handstamp_ops::tasks::MaintenanceTask;

/// Compares the partitions of one group's topics with those that each consumer's live heartbeats list.
pub(super) struct CoverageMonitor<DB: Store> {
    context: Arc<WorkerContext<DB>>,
    kafka: Kafka,
    broker: Broker,
    group: Arc<str>,
    topics: Topics,
    /// This worker's consumers in the group, indexed by topic, then by handler.
    consumers: Vec<Vec<(&'static str, ConsumerId)>>,
    coverage: Coverage,
    /// The partitions that other workers last had for any consumer of the group.
    owned: BTreeSet<TopicPartition>,
    clock_origin: Instant,
    log: Limiter,
}

impl<DB: Store> CoverageMonitor<DB> {
    pub(super) fn new(context: &Arc<WorkerContext<DB>>, parts: &Parts<DB>) -> Self {
        let Parts { kafka, broker, group, topics, handlers, .. } = parts;
        set_unread_partitions(group, 0);
        Self {
            context: Arc::clone(context),
            kafka: kafka.clone(),
            broker: broker.clone(),
            group: Arc::clone(group),
            topics: topics.clone(),
            consumers: handlers.names_and_ids(),
            coverage: Coverage::new(
                kafka.session_timeout().into(),
                kafka.refresh_interval().into(),
                context.intervals.inspect.into(),
            ),
            owned: BTreeSet::new(),
            clock_origin: Instant::now(),
            log: Limiter::default(),
        }
    }

    /// Returns the lanes that neither this worker nor a live heartbeat of their consumer has, and the partitions that
    /// other workers have for any consumer of the group.
    async fn missing(&self) -> Result<(BTreeSet<LaneId>, BTreeSet<TopicPartition>), BoxError> {
        let report = self.context.health.report();
        if report.problems.contains(&Problem::NoAssignment { group: Arc::clone(&self.group) }) {
            return Err("the worker has not joined the group".into());
        }
        let (mut missing, mut owned) = (BTreeSet::new(), BTreeSet::new());
        let topics = u16::try_from(self.topics.all().count())?;
        for topic in 0..topics {
            let partitions = self.broker.partitions(topic).await?;
            for tp in partitions {
                missing.extend(self.lanes(tp).map(|(lane, _)| lane));
            }
        }
        for own in &report.partitions {
            if own.group == self.group
                && let Some(tp) = self.topics.find(&own.topic, own.partition)
            {
                for (lane, _) in self.lanes(tp) {
                    missing.remove(&lane);
                }
            }
        }
        if !missing.is_empty() {
            let ids: Vec<_> = self.consumers.iter().flatten().map(|(_, id)| *id).collect();
            for (consumer, listed) in heartbeats::assigned(&self.context.shared, &self.group, &ids).await? {
                let Some(tp) = self.topics.find(&listed.topic, listed.partition) else { continue };
                owned.insert(tp);
                if let Some((lane, _)) = self.lanes(tp).find(|(_, id)| *id == consumer) {
                    missing.remove(&lane);
                }
            }
        }
        Ok((missing, owned))
    }

    /// Returns a partition's lanes, each with its consumer.
    fn lanes(&self, tp: TopicPartition) -> impl Iterator<Item = (LaneId, ConsumerId)> {
        let consumers = self.consumers[usize::from(tp.topic)].iter().zip(0..);
        consumers.map(move |((_, id), handler)| (LaneId { tp, handler }, *id))
    }

    /// Returns `false` if the broker does not tell, so that a failed lookup hides nothing.
    async fn is_rebalancing(&self) -> bool {
        let (kafka, group) = (self.kafka.clone(), Arc::clone(&self.group));
        // The lookup has its own client, which must be dropped after a timeout.
        let described = spawn_detached(move || MetadataClient::new(&kafka)?.group(&group)).await;
        matches!(described, Ok(Ok(Some((state, _)))) if state != "Stable")
    }

    fn report(&mut self, unread: &[LaneId]) {
        // A partition that no consumer has is reported once, for the whole group.
        let mut by_consumer = BTreeMap::<_, BTreeSet<i32>>::new();
        for &LaneId { tp, handler } in unread {
            let (consumer, _) = self.consumers[usize::from(tp.topic)][usize::from(handler)];
            let key = (self.owned.contains(&tp).then_some(consumer), Arc::clone(self.topics.name(tp)));
            by_consumer.entry(key).or_default().insert(tp.partition);
        }
        let mut warnings = Vec::new();
        for ((consumer, topic), partitions) in by_consumer {
            let is_logged = self.log.should_log(&format!("{consumer:?} {topic}"), Instant::now()).is_some();
            let (group, partitions) = (Arc::clone(&self.group), Vec::from_iter(partitions));
            let warning = match consumer {
                Some(consumer) => Warning::MissingHandler { consumer, group, topic, partitions },
                None => Warning::UnreadPartitions { group, topic, partitions },
            };
            if is_logged {
                warn!(group = &*self.group, consumer, "{warning}");
            }
            warnings.push(warning);
        }
        let partitions: BTreeSet<_> = unread.iter().map(|lane| lane.tp).collect_set();
        set_unread_partitions(&self.group, partitions.len());
        self.context.health.update(|health| health.set_unread(&self.group, warnings));
    }
}

impl<DB: Store> MaintenanceTask for CoverageMonitor<DB> {
    const ACTIVITY: &'static str = "searching for partitions without a worker";

    async fn pass(&mut self) -> Result<Duration, BoxError> {
        // Every worker writes a heartbeat between two passes.
        tokio::time::sleep(self.context.intervals.inspect.saturating_mul(2)).await;
        match self.missing().await {
            Ok((missing, owned)) => {
                let now = self.clock_origin.elapsed().into();
                let is_rebalancing = !missing.is_empty() && self.is_rebalancing().await;
                self.coverage.observe(now, &missing, &owned, is_rebalancing);
                self.owned = owned;
            }
            // The driver reports outages of the database and the brokers.
            Err(error) => {
                debug!(group = &*self.group, "{} failed: {error}", Self::ACTIVITY);
                self.coverage.interrupt();
            }
        }
        let unread: Vec<_> = self.coverage.unread().iter().copied().collect();
        self.report(&unread);
        Ok(Duration::ZERO)
    }
}

impl<DB: Store> Drop for CoverageMonitor<DB> {
    fn drop(&mut self) {
        self.report(&[]);
    }
}
