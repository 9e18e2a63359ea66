//! One handler on one workload.

use std::collections::HashSet;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use futures_util::future::join_all;
use handstamp_tests::{ChildProcess, Record, TestTopic, unique};
use sqlx::ConnectOptions as _;
use tokio::time::sleep;
use uuid::Uuid;

use super::workload::{Workload, draw};
use crate::benchmarks::consumers::Consumer;
use crate::benchmarks::database::BenchDatabase;
use crate::benchmarks::launch::{Launch, until_working};
use crate::benchmarks::throughput::delay::through_proxy;

/// Handler connections, over all processes.
const CONNECTIONS: usize = 6;
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// A topic that holds a workload's backlog.
pub struct Backlog {
    workload: Workload,
    topic: TestTopic,
    records: u64,
}

impl Backlog {
    pub async fn produce(workload: Workload, messages: u64) -> Result<Self> {
        let mut records = Vec::new();
        for offset in 0..=i64::try_from(messages)? / i64::from(workload.partitions) {
            for partition in 0..workload.partitions {
                let event = workload.event(partition, offset);
                let id = Uuid::from_u64_pair(draw(event.number, "id"), event.number).to_string();
                records.push(
                    Record::new(serde_json::to_vec(&event)?).header("event_id", &*id).partition(partition),
                );
            }
        }
        let topic = TestTopic::create(workload.partitions).await;
        let records = topic.produce_all(records).await.len() as u64;
        Ok(Self { workload, topic, records })
    }

    /// Consumes for `limit` or to the end, checks the results, and returns the messages per second.
    ///
    /// The clock starts when every process has finished its first message.
    pub async fn consume(&self, consumer: Consumer, limit: Duration) -> Result<f64> {
        let Workload { accounts, processes, is_remote, pause_ms, .. } = self.workload;
        let mut bench_db = BenchDatabase::of(accounts).await?;
        bench_db.require_durability().await?;
        bench_db.checkpoint().await?;
        let server = if is_remote {
            through_proxy(bench_db.options(), Duration::from_millis(1))?
        } else {
            bench_db.options()
        };
        let launch = Launch {
            consumer,
            topic: self.topic.name().to_owned(),
            group: unique("group"),
            database: server.to_url_lossy().to_string(),
            options: vec![
                format!("--lanes={}", CONNECTIONS / processes),
                format!("--pause-ms={pause_ms}"),
                "--property=heartbeat.interval.ms=200".to_owned(),
            ],
        };
        let members = (0..processes).map(|_| launch.start()).collect::<Result<Vec<_>>>()?;
        for member in &members {
            until_working(member, Duration::from_mins(1)).await?;
        }
        let (first, started) = (bench_db.progress().await?, Instant::now());
        ensure!(first < self.records, "the backlog is too small to measure: raise --messages");
        let mut last = first;
        while last < self.records && started.elapsed() < limit {
            sleep(POLL_INTERVAL).await;
            last = bench_db.progress().await?;
        }
        let rate = f64::from(u32::try_from(last - first)?) / started.elapsed().as_secs_f64();
        join_all(members.into_iter().map(ChildProcess::stop)).await;
        self.verify(&mut bench_db).await?;
        Ok(rate)
    }

    /// Compares the database with the records below the stored offsets.
    async fn verify(&self, bench_db: &mut BenchDatabase) -> Result<()> {
        let mut balances = vec![0; usize::try_from(self.workload.accounts)?];
        let (mut applied, mut rejected) = (HashSet::new(), 0);
        for (partition, next) in (0..).zip(bench_db.offsets().await?) {
            for event in (0..next).map(|offset| self.workload.event(partition, offset)) {
                if event.amount < 0 {
                    rejected += 1;
                } else if applied.insert(event.number) {
                    for (account, amount) in event.postings() {
                        balances[usize::try_from(account)?] += amount;
                    }
                }
            }
        }
        let (found, expected) =
            ((bench_db.effects().await?, bench_db.dead_letters().await?), (applied.len() as u64, rejected));
        ensure!(found == expected, "found {found:?} effects and dead letters, expected {expected:?}");
        ensure!(bench_db.balances().await? == balances, "the balances are wrong");
        Ok(())
    }

    pub async fn delete(self) {
        self.topic.delete().await;
    }
}
