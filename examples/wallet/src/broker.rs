//! The broker for a run: librdkafka's in-process mock, or an existing Kafka cluster.

use std::time::Duration;

use anyhow::{Context, Result};
use rdkafka::ClientConfig;
use rdkafka::admin::{AdminClient, AdminOptions, NewTopic, TopicReplication};
use rdkafka::client::DefaultClientContext;
use rdkafka::consumer::{BaseConsumer, Consumer};
use rdkafka::mocking::MockCluster;
use rdkafka::producer::DefaultProducerContext;
use rdkafka::util::get_rdkafka_version;

use crate::options::{Plan, Services};

/// The mock serves the Kafka protocol on loopback to any process. It retains 5 MiB per partition and silently deletes
/// older records.
pub enum Broker {
    Mock(MockCluster<'static, DefaultProducerContext>),
    Kafka(String),
}

/// Records that fit in 5 MiB, at 256 bytes each; ours are about 100.
const RECORDS_A_PARTITION: u32 = 20_480;

/// Returns how many records the mock is sure to retain.
pub fn mock_capacity(partitions: i32, accounts: u32) -> u32 {
    let partitions = partitions.unsigned_abs();
    // Records are partitioned by account. A few accounts may all share one partition; many are balanced to within a
    // factor of two.
    let full = if accounts < 10 * partitions { 1 } else { partitions.div_ceil(2) };
    full * RECORDS_A_PARTITION
}

impl Broker {
    pub fn start(services: Option<&Services>) -> Result<Self> {
        Ok(match services {
            Some(services) => Self::Kafka(services.brokers.clone()),
            None => Self::Mock(MockCluster::new(1).context("cannot start the embedded broker")?),
        })
    }

    /// Returns the bootstrap servers as `host:port`.
    pub fn servers(&self) -> String {
        match self {
            Self::Mock(cluster) => cluster.bootstrap_servers(),
            Self::Kafka(servers) => servers.clone(),
        }
    }

    /// A description for the report.
    pub fn name(&self) -> String {
        match self {
            Self::Mock(_) => format!("librdkafka {} mock broker", get_rdkafka_version().1),
            Self::Kafka(servers) => format!("Apache Kafka at {servers}"),
        }
    }

    pub async fn create_topic(&self, plan: &Plan) -> Result<()> {
        let topic = plan.run.as_str();
        match self {
            Self::Mock(cluster) => cluster
                .create_topic(topic, plan.partitions, 1)
                .context("cannot create the topic on the embedded broker"),
            Self::Kafka(_) => {
                let topic = NewTopic::new(topic, plan.partitions, TopicReplication::Fixed(-1));
                let created = self.admin()?.create_topics([&topic], &limited()).await;
                let created = created.with_context(|| self.unreachable())?;
                for outcome in created {
                    outcome.map_err(|(topic, code)| {
                        anyhow::anyhow!(
                            "Kafka refused to create the topic `{topic}`: {code}; check that this client \
                             may create topics"
                        )
                    })?;
                }
                Ok(())
            }
        }
    }

    /// Deletes the topic from a shared cluster.
    pub async fn remove_topic(&self, plan: &Plan) -> Result<()> {
        if let Self::Kafka(_) = self {
            let admin = self.admin()?;
            admin.delete_topics(&[&plan.run], &limited()).await?;
        }
        Ok(())
    }

    /// Returns the consumer properties for one worker.
    pub fn membership(&self, plan: &Plan, worker: usize) -> Vec<(&'static str, String)> {
        match self {
            // The mock lacks static membership, so a dead member holds its partitions until its session expires. It
            // also never answers a member whose join takes longer than its session.
            Self::Mock(_) => vec![
                ("session.timeout.ms", SESSION.as_millis().to_string()),
                ("heartbeat.interval.ms", "200".to_owned()),
            ],
            // A static member resumes immediately after a restart.
            Self::Kafka(_) => vec![
                ("session.timeout.ms", "6000".to_owned()),
                ("heartbeat.interval.ms", "1000".to_owned()),
                ("group.instance.id", format!("{}-{worker}", plan.run)),
            ],
        }
    }

    /// Waits until workers can join the group.
    ///
    /// The mock delays a group's first join by three seconds, and drops members whose session expires meanwhile. So a
    /// throwaway member with a very short session joins first, and the workers, whose sessions are also short, join
    /// near the end of that delay.
    pub async fn open_group(&self, plan: &Plan) -> Result<()> {
        let Self::Mock(cluster) = self else { return Ok(()) };
        let seat: BaseConsumer = ClientConfig::new()
            .set("bootstrap.servers", cluster.bootstrap_servers())
            .set("group.id", &plan.run)
            .set("session.timeout.ms", "1000")
            .set("heartbeat.interval.ms", "200")
            .create()?;
        seat.subscribe(&[&plan.run])?;
        tokio::time::sleep(OPENING).await;
        // Closing blocks on a response that never arrives.
        std::thread::spawn(move || drop(seat));
        Ok(())
    }

    fn admin(&self) -> Result<AdminClient<DefaultClientContext>> {
        let mut config = ClientConfig::new();
        config.set("bootstrap.servers", self.servers());
        config.create().with_context(|| self.unreachable())
    }

    fn unreachable(&self) -> String {
        format!(
            "no response from Kafka at {}: check KAFKA_BROKERS and that the broker is running",
            self.servers()
        )
    }
}

fn limited() -> AdminOptions {
    AdminOptions::new().request_timeout(Some(Duration::from_secs(10)))
}

/// Long enough to wait out a rebalance of the mock (a second less), short enough for a quick takeover.
const SESSION: Duration = Duration::from_millis(2_200);
/// Gives a worker over a second to start and join, and keeps its wait shorter than its session.
const OPENING: Duration = Duration::from_millis(1_200);
