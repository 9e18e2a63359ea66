//! One handler on one workload.

use std::collections::HashSet;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use futures_util::future::join_all;
use handstamp_tests::{ChildProcess, Record, TestTopic, unique};
use tokio::time::sleep;
use uuid::Uuid;

use super::workload::{Workload, draw};
use crate::benchmarks::consumers::Consumer;
use crate::benchmarks::database::BenchDatabase;
use crate::benchmarks::launch::{Launch, until_working};
use crate::benchmarks::throughput::delay::database_url;

const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// A topic that holds a workload's backlog.
pub struct Backlog {
    workload: Workload,
    topic: TestTopic,
    records: u64,
    /// The records that are neither duplicates nor rejected.
    effective: u32,
}

impl Backlog {
    pub async fn produce(workload: Workload, messages: u64) -> Result<Self> {
        let (mut records, mut effective) = (Vec::new(), HashSet::new());
        for offset in 0..=i64::try_from(messages)? / i64::from(workload.partitions) {
            for partition in 0..workload.partitions {
                let event = workload.event(partition, offset);
                let id = Uuid::from_u64_pair(draw(event.number, "id"), event.number).to_string();
                // A rejected event has its own key, or `order = key` would park its account's later events.
                let key = if event.amount < 0 {
                    id.clone()
                } else {
                    effective.insert(event.number);
                    format!("{partition}-{}", event.account)
                };
                records.push(
                    Record::new(serde_json::to_vec(&event)?)
                        .key(key)
                        .header("event_id", &*id)
                        .partition(partition),
                );
            }
        }
        let topic = TestTopic::create(workload.partitions).await;
        let records = topic.produce_all(records).await.len() as u64;
        Ok(Self { workload, topic, records, effective: u32::try_from(effective.len())? })
    }

    /// Consumes for `limit` or to the end, checks the results, and returns the messages per second.
    ///
    /// The first tenth of that time, from when every process has finished a message, is a warm-up.
    pub async fn consume(&self, consumer: Consumer, limit: Duration) -> Result<f64> {
        let Workload { accounts, processes, connections, is_remote, pause_ms, .. } = self.workload;
        let mut bench_db = BenchDatabase::of(accounts).await?;
        bench_db.require_durability().await?;
        bench_db.checkpoint().await?;
        let launch = Launch {
            consumer,
            topic: self.topic.name().to_owned(),
            group: unique("group"),
            database: database_url(bench_db.options(), is_remote.into())?,
            options: vec![
                format!("--lanes={}", connections / processes),
                format!("--pause-ms={pause_ms}"),
                "--property=heartbeat.interval.ms=200".to_owned(),
            ],
        };
        let members = (0..processes).map(|_| launch.start()).collect::<Result<Vec<_>>>()?;
        for member in &members {
            until_working(member, Duration::from_mins(1)).await?;
        }
        sleep(limit / 10).await;
        let (is_by_key, effects) = (matches!(consumer, Consumer::OrderKey), bench_db.effects().await?);
        let (first, started) = (bench_db.progress().await?, Instant::now());
        ensure!(first < self.records, "the backlog is too small to measure: raise --messages");
        let mut last = first;
        while last < self.records && started.elapsed() < limit * 9 / 10 {
            sleep(POLL_INTERVAL).await;
            last = bench_db.progress().await?;
        }
        let seconds = started.elapsed().as_secs_f64();
        // With `order = key`, the stored offsets lag behind the work.
        let processed = if is_by_key {
            (bench_db.effects().await? - effects) * self.records / u64::from(self.effective)
        } else {
            last - first
        };
        let rate = f64::from(u32::try_from(processed)?) / seconds;
        join_all(members.into_iter().map(ChildProcess::stop)).await;
        self.verify(&mut bench_db, is_by_key).await?;
        Ok(rate)
    }

    /// Compares the database with the records below the stored offsets. `order = key` may have processed later ones too.
    async fn verify(&self, bench_db: &mut BenchDatabase, is_by_key: bool) -> Result<()> {
        let mut unmatched = HashSet::new();
        for event in bench_db.events().await? {
            ensure!(unmatched.insert(Uuid::parse_str(&event)?.as_u64_pair().1), "{event} was applied twice");
        }
        let applied = unmatched.clone();
        let mut balances = vec![0; usize::try_from(self.workload.accounts)?];
        let (mut min_rejected, mut max_rejected) = (0, 0);
        let length = self.records.cast_signed() / i64::from(self.workload.partitions);
        for (partition, next) in (0..).zip(bench_db.offsets().await?) {
            let end = if is_by_key { length } else { next };
            for offset in 0..end {
                let event = self.workload.event(partition, offset);
                if event.amount < 0 {
                    min_rejected += u64::from(offset < next);
                    max_rejected += 1;
                } else if unmatched.remove(&event.number) {
                    for (account, amount) in event.postings() {
                        balances[usize::try_from(account)?] += amount;
                    }
                } else {
                    ensure!(offset >= next || applied.contains(&event.number), "{event:?} was lost");
                }
            }
        }
        ensure!(unmatched.is_empty(), "{} effects match no processed record", unmatched.len());
        let (found, expected) = (bench_db.dead_letters().await?, min_rejected..=max_rejected);
        ensure!(expected.contains(&found), "found {found} dead letters, expected {expected:?}");
        ensure!(bench_db.balances().await? == balances, "the balances are wrong");
        Ok(())
    }

    pub async fn delete(self) {
        self.topic.delete().await;
    }
}
