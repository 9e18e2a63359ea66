use std::fmt;

use rdkafka::mocking::MockCluster;
use rdkafka::producer::DefaultProducerContext;

use super::Kafka;
use handstamp_core::error::BoxError;

/// The number of partitions per topic.
const PARTITIONS: i32 = 2;

/// An in-process broker for testing a whole worker without installing Kafka.
///
/// It wraps librdkafka's mock cluster, which serves the Kafka protocol to any local process until it is dropped. The
/// first member of a group waits three seconds for its assignment, and each partition retains 5 MiB. It does not
/// simulate Kafka failures.
///
/// ```
/// # #[cfg(feature = "sqlite")] {
/// use handstamp::testing::MockBroker;
/// use handstamp::{BoxError, EventId, Notice, Publisher, Record, Worker, idempotent};
/// use sqlx::{SqliteConnection, SqlitePool};
///
/// #[idempotent(consumer = "names", key = header("event_id"))]
/// async fn keep(EventId(name): EventId, conn: &mut SqliteConnection) -> sqlx::Result<()> {
///     sqlx::query("INSERT INTO names VALUES (?)").bind(name).execute(conn).await.map(drop)
/// }
///
/// # #[tokio::main] async fn main() -> Result<(), BoxError> {
/// # let folder = tempfile::tempdir()?;
/// # let url = format!("sqlite:{}?mode=rwc", folder.path().join("test.db").display());
/// let pool = SqlitePool::connect(&url).await?;
/// handstamp::migrate(&pool).await?;
/// sqlx::raw_sql("CREATE TABLE names (name TEXT)").execute(&pool).await?;
///
/// let broker = MockBroker::start(&["events"])?;
/// let publisher = Publisher::new(&broker.kafka())?;
/// for id in ["ada", "ada", "bob"] {
///     publisher.publish(Record::to("events").key(id).event_id(id)).await?;
/// }
///
/// let (done, mut processed) = tokio::sync::mpsc::unbounded_channel();
/// let all = async move {
///     for _ in 0..3 {
///         processed.recv().await;
///     }
/// };
/// let worker = Worker::builder(pool.clone()).kafka(broker.kafka()).consume::<keep>("events").observe(move |notice| {
///     if let Notice::Done { .. } = notice {
///         let _ = done.send(());
///     }
/// });
/// worker.with_graceful_shutdown(all).run().await?;
/// let names: Vec<String> = sqlx::query_scalar("SELECT name FROM names ORDER BY name").fetch_all(&pool).await?;
/// assert_eq!(names, ["ada", "bob"]);
/// # Ok(()) }
/// # main().unwrap(); }
/// ```
pub struct MockBroker {
    cluster: MockCluster<'static, DefaultProducerContext>,
}

impl MockBroker {
    /// Starts a broker with these topics, each with two partitions.
    ///
    /// # Errors
    /// Fails if librdkafka cannot listen on a local port or rejects a topic name.
    pub fn start(topics: &[&str]) -> Result<Self, BoxError> {
        let cluster = MockCluster::new(1)?;
        for topic in topics {
            cluster.create_topic(topic, PARTITIONS, 1)?;
        }
        Ok(Self { cluster })
    }

    /// Returns the configuration that connects workers and publishers to this broker.
    #[must_use]
    pub fn kafka(&self) -> Kafka {
        Kafka::new(self.cluster.bootstrap_servers())
    }
}

impl fmt::Debug for MockBroker {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("MockBroker").field("address", &self.cluster.bootstrap_servers()).finish()
    }
}
