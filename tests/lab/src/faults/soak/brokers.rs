//! The Kafka servers of one seed.

use std::sync::atomic::{AtomicUsize, Ordering};

use anyhow::{Result, bail};
use futures_util::future::join_all;
use handstamp_tests::{KafkaCluster, PrivateKafka, Proxy, TestTopic};

use super::theme::Theme;

/// One broker, or a cluster of three.
pub enum Brokers {
    Single(PrivateKafka),
    Replicated(Box<Cluster>),
}

/// A cluster that the workers reach only through a proxy per broker. The lab's own clients connect directly.
pub struct Cluster {
    pub kafka: KafkaCluster,
    /// In the order of [`KafkaCluster::BROKER_IDS`].
    pub links: [Proxy; 3],
    faults: AtomicUsize,
}

impl Cluster {
    pub async fn launch() -> Self {
        let links = [Proxy::listen().await, Proxy::listen().await, Proxy::listen().await];
        let kafka = KafkaCluster::launch_behind(links.each_ref().map(Proxy::port)).await;
        for (link, id) in links.iter().zip(KafkaCluster::BROKER_IDS) {
            link.redirect_to("127.0.0.1", kafka.proxied_port(id));
        }
        Self { kafka, links, faults: AtomicUsize::new(0) }
    }

    /// Returns the addresses of the proxies.
    pub fn for_workers(&self) -> String {
        self.links.each_ref().map(|link| format!("127.0.0.1:{}", link.port())).join(",")
    }
}

impl Brokers {
    /// Starts the servers that a theme needs.
    pub async fn launch(theme: Theme) -> Result<Self> {
        if !matches!(theme, Theme::Cluster | Theme::UnreachableBroker | Theme::UncleanElections) {
            return Ok(Self::Single(PrivateKafka::launch().await));
        }
        Ok(Self::Replicated(Box::new(Cluster::launch().await)))
    }

    /// Returns the bootstrap servers of the lab's own clients.
    pub fn direct(&self) -> String {
        match self {
            Self::Single(kafka) => kafka.brokers().to_owned(),
            Self::Replicated(cluster) => cluster.kafka.brokers(),
        }
    }

    /// Returns the bootstrap servers of the workers.
    pub fn for_workers(&self) -> String {
        match self {
            Self::Single(_) => self.direct(),
            Self::Replicated(cluster) => cluster.for_workers(),
        }
    }

    /// Creates a topic, replicated on a cluster, and waits until every leader serves requests.
    pub async fn create_topic(&self, partitions: i32) -> TestTopic {
        let topic = match self {
            Self::Single(kafka) => TestTopic::on(kafka.brokers(), partitions).await,
            Self::Replicated(cluster) => {
                TestTopic::named(&self.direct(), &cluster.kafka.create_topic(partitions).await)
            }
        };
        join_all((0..partitions).map(|partition| topic.end_offset(partition))).await;
        topic
    }

    /// Returns the broker for the next fault. Those of a cluster take turns.
    pub fn next_target(&self) -> &PrivateKafka {
        match self {
            Self::Single(kafka) => kafka,
            Self::Replicated(cluster) => {
                let ids = KafkaCluster::BROKER_IDS;
                cluster.kafka.broker(ids[cluster.faults.fetch_add(1, Ordering::Relaxed) % ids.len()])
            }
        }
    }

    /// Waits until every replica has caught up, so that the next fault cannot lose acknowledged records.
    pub async fn until_in_sync(&self) {
        if let Self::Replicated(cluster) = self {
            cluster.kafka.until_in_sync().await;
        }
    }

    /// Returns the cluster, for a fault that needs one.
    pub fn cluster(&self) -> Result<&Cluster> {
        let Self::Replicated(cluster) = self else { bail!("the fault needs three brokers") };
        Ok(cluster)
    }
}
