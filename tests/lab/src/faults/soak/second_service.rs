//! Another service on the same database and schema. It publishes nothing, and its relay has another partitioner.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Error, Result};
use futures_util::future::join_all;
use handstamp_tests::{Record, TestTopic};
use tokio::process::Command;
use tokio::time::{sleep, timeout};

use super::brokers::Brokers;
use super::report::SeedReport;
use crate::faults::journal::Journal;
use crate::faults::oracle::Relayed;
use crate::faults::process::{WAIT_TIMEOUT, WorkerProcess};
use crate::faults::scenarios::services::{send_all, until_none};
use crate::faults::testbed::Testbed;

/// The size of the topic to which the first service publishes.
pub const OUTBOX_PARTITIONS: i32 = 6;
const POLL_INTERVAL: Duration = Duration::from_millis(250);
const UNPROCESSED: &str = "
SELECT 1 - count(*) FROM handstamp.progress p JOIN handstamp.consumers c ON c.id = p.consumer
WHERE c.name = 'second-service' AND p.next > 0";

pub struct SecondService {
    process: WorkerProcess,
    outbox_topic: String,
}

impl SecondService {
    /// Starts once the first service has relayed an event to `outbox`.
    pub async fn start(testbed: &Testbed, brokers: &Brokers, outbox: TestTopic, logs: &Path) -> Result<Self> {
        let relayed = async {
            let ends = || join_all((0..OUTBOX_PARTITIONS).map(|partition| outbox.end_offset(partition)));
            while ends().await.iter().all(|end| *end == 0) {
                sleep(POLL_INTERVAL).await;
            }
        };
        timeout(WAIT_TIMEOUT, relayed).await.context("the first service relayed no event")?;
        // A fault during startup would end the process, so wait until it has processed a record.
        let input = brokers.create_topic(1).await;
        input.produce(Record::new("{}").header("event_id", "first")).await;
        let mut command = Command::new(std::env::current_exe()?);
        command.args(["worker", "--database", &testbed.database.url(), "--brokers", &brokers.for_workers()]);
        command.args(["--topic", input.name(), "--group", input.name(), "--handler", "second-service"]);
        // Its own journal keeps its health out of the first service's readiness.
        let process = WorkerProcess::spawn(command, 0, "second-service", &Arc::new(Journal::new(1)), logs);
        let what = "record was not processed by the second service";
        until_none(testbed.database.pool(), UNPROCESSED, what).await?.map_err(Error::msg)?;
        Ok(Self { process, outbox_topic: outbox.name().to_owned() })
    }

    /// Checks the first service's events, and ends the second, which must still be running.
    pub async fn audit(self, testbed: &Testbed, brokers: &Brokers, report: &mut SeedReport) -> Result<()> {
        let mut connection = testbed.connect().await?;
        let applied: Vec<i64> =
            sqlx::query_scalar("SELECT event FROM effects").fetch_all(&mut connection).await?;
        report.failures.extend(send_all(testbed.database.pool()).await?.err());
        report.failures.extend(self.process.kill().await.err().map(|error| error.to_string()));
        // A new client: an old one may have lost its broker list in an outage.
        let topic = TestTopic::named(&brokers.direct(), &self.outbox_topic);
        let mut records = Vec::new();
        for partition in 0..OUTBOX_PARTITIONS {
            records.extend(topic.read(partition).await.into_iter().map(|record| (partition, record)));
        }
        report.record_relayed(Relayed::evaluate(&applied, records)?);
        Ok(())
    }
}
