//! A replicated Kafka cluster that one test has to itself.

use std::time::Duration;

use anyhow::{bail, ensure};
use rdkafka::ClientConfig;
use rdkafka::admin::{AdminClient, AdminOptions, NewTopic, TopicReplication};
use rdkafka::client::DefaultClientContext;
use rdkafka::error::RDKafkaErrorCode;
use tokio::task::spawn_blocking;
use tokio::time::sleep;
use uuid::Uuid;

use crate::{PrivateKafka, election, eventually, unique};

const TIMEOUT: Duration = Duration::from_secs(90);
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// Three brokers with `min.insync.replicas=2`. The controller is a fourth node, so any broker may be down.
#[derive(Debug)]
pub struct KafkaCluster {
    brokers: [PrivateKafka; 3],
    _controller: PrivateKafka,
}

/// The replication state of one partition.
#[derive(Clone, Debug)]
pub struct ReplicaState {
    /// The name of its topic.
    pub topic: String,
    /// The id of its leader, or -1 if it has none.
    pub leader: i32,
    /// The ids of its in-sync replicas.
    pub in_sync: Vec<i32>,
}

impl KafkaCluster {
    /// The ids of the brokers.
    pub const BROKER_IDS: [i32; 3] = [1, 2, 3];

    /// Starts all nodes.
    pub async fn launch() -> Self {
        // 16 bytes in unpadded base64. The last character holds only two bits.
        let cluster = format!("{}A", &Uuid::now_v7().simple().to_string()[11..]);
        let node = |id: i32, controller: &str| {
            PrivateKafka::node(vec![
                ("KAFKA_CLUSTER_ID", cluster.clone()),
                ("KAFKA_NODE_ID", id.to_string()),
                ("KAFKA_CONTROLLER", controller.to_owned()),
            ])
        };
        let controller = node(0, "").await;
        let [first, second, third] = Self::BROKER_IDS.map(|id| node(id, controller.brokers()));
        Self { brokers: tokio::join!(first, second, third).into(), _controller: controller }
    }

    /// The bootstrap servers.
    #[must_use]
    pub fn brokers(&self) -> String {
        self.brokers.each_ref().map(PrivateKafka::brokers).join(",")
    }

    /// The broker with this id, to stop, kill or start.
    #[must_use]
    pub fn broker(&self, id: i32) -> &PrivateKafka {
        &self.brokers[usize::try_from(id - 1).expect("broker ids start at 1")]
    }

    /// Creates a topic with replication factor 3 and returns its name.
    pub async fn create_topic(&self, partitions: i32) -> String {
        let name = unique("topic");
        let topic = NewTopic::new(&name, partitions, TopicReplication::Fixed(3));
        eventually(TIMEOUT, async || {
            match self.admin().create_topics([&topic], &AdminOptions::new()).await?.as_slice() {
                [Ok(_) | Err((_, RDKafkaErrorCode::TopicAlreadyExists))] => Ok(()),
                other => bail!("failed to create the topic: {other:?}"),
            }
        })
        .await;
        self.until(|states| states.iter().any(|state| state.topic == name)).await;
        name
    }

    /// Waits until every partition has a leader and three in-sync replicas. Returns their states.
    pub async fn until_in_sync(&self) -> Vec<ReplicaState> {
        self.until(|states| states.iter().all(|state| state.leader > 0 && state.in_sync.len() == 3)).await
    }

    /// Waits until other brokers lead every partition and no longer count this one as in sync.
    pub async fn until_failed_over(&self, id: i32) {
        self.until(|states| states.iter().all(|state| state.leader > 0 && !state.in_sync.contains(&id)))
            .await;
    }

    /// Requests unclean elections for a single-partition topic until broker `id`, the only live one, leads it.
    pub async fn elect_unclean(&self, topic: &str, id: i32) {
        eventually(TIMEOUT, async || {
            let (admin, name) = (self.admin(), topic.to_owned());
            spawn_blocking(move || election::request_unclean(admin.inner(), &name, 0)).await?;
            let states = self.states().await?;
            let elected = states.iter().any(|state| state.topic == topic && state.leader == id);
            ensure!(elected, "broker {id} does not lead {topic}: {states:?}");
            Ok(())
        })
        .await;
    }

    async fn until(&self, condition: impl Fn(&[ReplicaState]) -> bool) -> Vec<ReplicaState> {
        eventually(TIMEOUT, async || {
            sleep(POLL_INTERVAL).await;
            let states = self.states().await?;
            ensure!(!states.is_empty() && condition(&states), "unexpected replica states: {states:?}");
            Ok(states)
        })
        .await
    }

    async fn states(&self) -> anyhow::Result<Vec<ReplicaState>> {
        let admin = self.admin();
        let metadata = spawn_blocking(move || admin.inner().fetch_metadata(None, REQUEST_TIMEOUT)).await??;
        let states = metadata.topics().iter().flat_map(|topic| {
            topic.partitions().iter().map(|partition| ReplicaState {
                topic: topic.name().to_owned(),
                leader: partition.leader(),
                // A leaderless partition can have a null list, which rdkafka turns into a slice unchecked.
                in_sync: if partition.leader() < 0 { Vec::new() } else { partition.isr().to_vec() },
            })
        });
        Ok(states.collect())
    }

    fn admin(&self) -> AdminClient<DefaultClientContext> {
        ClientConfig::new()
            .set("bootstrap.servers", self.brokers())
            .create()
            .expect("the configuration is valid")
    }
}
