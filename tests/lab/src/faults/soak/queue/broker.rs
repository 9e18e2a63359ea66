//! The broker under test. RabbitMQ and Kafka are private clusters of three nodes.

use std::path::PathBuf;

use anyhow::{Context, Result};
use futures_util::future::join_all;
use handstamp_tests::{PrivateKafka, PrivateRabbitMq, Proxy};

use crate::benchmarks::queues::program;
use crate::faults::soak::brokers::Cluster;
use crate::services;

const HOST: &str = "127.0.0.1";

pub struct Broker {
    pub name: String,
    pub program: PathBuf,
    /// The variables that name the server. The first has the address that a proxy replaces.
    pub server: Vec<(&'static str, String)>,
    /// The nodes to which no client connects.
    majority: Vec<PrivateRabbitMq>,
    _first: Option<PrivateRabbitMq>,
    /// A Kafka broker advertises one proxy, which all workers share.
    kafka: Option<Cluster>,
}

impl Broker {
    pub async fn launch(name: &str) -> Result<Self> {
        let shared: &[&str] = if matches!(name, "rabbitmq" | "share-groups") { &[] } else { &[name] };
        services::require_for(shared)?;
        let (program, variable) =
            (program::for_kills()?, services::address_variable(name).context("no such source")?);
        let (mut server, mut majority, mut first) = (Vec::new(), Vec::new(), None);
        let mut kafka = None;
        if name == "share-groups" {
            server.push((variable, kafka.insert(Cluster::launch().await).kafka.brokers()));
        } else if shared.is_empty() {
            let node = first.insert(PrivateRabbitMq::launch().await);
            for variable in [variable, "RABBITMQ_MANAGEMENT_URL"] {
                server.push((variable, node.variable(variable).await));
            }
            for _ in 0..2 {
                majority.push(PrivateRabbitMq::joining(port(&server[0].1)?).await);
            }
        } else {
            server.push((variable, std::env::var(variable)?));
        }
        Ok(Self { name: name.to_owned(), program, server, majority, _first: first, kafka })
    }

    pub fn is_cluster(&self) -> bool {
        !self.majority.is_empty() || self.kafka.is_some()
    }

    /// Returns whether it keeps acknowledged messages.
    pub fn can_redeliver(&self) -> bool {
        matches!(&*self.name, "redis" | "nats" | "share-groups")
    }

    pub fn keeps_order(&self) -> bool {
        self.kafka.is_none()
    }

    /// Returns the proxies of Kafka's brokers.
    pub fn shared_links(&self) -> &[Proxy] {
        self.kafka.as_ref().map_or(&[], |cluster| &cluster.links)
    }

    /// Returns a worker's own proxy, unless it uses the shared ones, and the variables that make it do so.
    pub async fn link(&self) -> Result<(Option<Proxy>, Vec<(&'static str, String)>)> {
        if let Some(cluster) = &self.kafka {
            return Ok((None, vec![(self.server[0].0, cluster.for_workers())]));
        }
        let (link, mut server) = (Proxy::listen().await, self.server.clone());
        let port = port(&server[0].1)?;
        link.redirect_to(HOST, port);
        server[0].1 = server[0].1.replace(&format!("{HOST}:{port}"), &format!("{HOST}:{}", link.port()));
        Ok((Some(link), server))
    }

    pub async fn kill_majority(&self) {
        join_all(self.majority.iter().map(PrivateRabbitMq::kill)).await;
        join_all(self.kafka_majority().map(PrivateKafka::kill)).await;
    }

    pub async fn restore_majority(&self) {
        join_all(self.majority.iter().map(PrivateRabbitMq::start)).await;
        join_all(self.kafka_majority().map(PrivateKafka::start)).await;
        if let Some(cluster) = &self.kafka {
            cluster.kafka.until_in_sync().await;
        }
    }

    fn kafka_majority(&self) -> impl Iterator<Item = &PrivateKafka> {
        self.kafka.iter().flat_map(|cluster| [2, 3].map(|id| cluster.kafka.broker(id)))
    }
}

fn port(address: &str) -> Result<u16> {
    let (_, rest) =
        address.split_once(&format!("{HOST}:")).context("the soak test needs a broker on 127.0.0.1")?;
    Ok(rest.split('/').next().unwrap_or(rest).parse()?)
}
