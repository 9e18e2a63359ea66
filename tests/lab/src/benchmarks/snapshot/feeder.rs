//! Submits a variant's messages at a steady rate, regardless of its progress.

use std::time::Duration;

use anyhow::{Result, ensure};
use futures_util::future::try_join_all;
use handstamp::{Job, Outbox, Record};
use sqlx::{Connection, PgConnection};
use tokio::time::{Instant, MissedTickBehavior, interval, sleep};

use super::variant::{Variant, Workload};
use crate::benchmarks::consumers::{Consumer, table};
use crate::benchmarks::feed::{Feed, deposit};

/// Each message takes a round trip, so one connection cannot hold the rate on a busy machine.
pub const CONNECTIONS: u64 = 6;
/// The messages that one transaction takes before a second connection is worth its commit.
const MIN_SHARE: u64 = 8;
const TICK: Duration = Duration::from_millis(10);
const START_TIMEOUT: Duration = Duration::from_mins(1);
const JOB_CONSUMER: &str = "wallet-credits";
const IS_REGISTERED: &str = "SELECT EXISTS (SELECT FROM handstamp.consumers WHERE name = $1)";

pub struct Feeder {
    pub variant: Variant,
    /// The topic that a consumer reads or a relay writes.
    pub feed: Feed,
    pub connections: Vec<PgConnection>,
    pub accounts: i64,
    pub submitted: u64,
}

impl Feeder {
    /// Waits until messages can be submitted: `submit` needs a registered consumer.
    pub async fn until_ready(&mut self) -> Result<()> {
        if self.variant.consumer() != Consumer::Jobs {
            return Ok(());
        }
        let started = Instant::now();
        while !sqlx::query_scalar::<_, bool>(IS_REGISTERED)
            .bind(JOB_CONSUMER)
            .fetch_one(&mut self.connections[0])
            .await?
        {
            ensure!(started.elapsed() < START_TIMEOUT, "the worker did not register its consumer");
            sleep(TICK).await;
        }
        Ok(())
    }

    /// Makes up for delays, with at most a second's messages at a time.
    pub async fn run(&mut self, rate: u64, duration: Duration) -> Result<()> {
        let (started, before, mut tick) = (Instant::now(), self.submitted, interval(TICK));
        tick.set_missed_tick_behavior(MissedTickBehavior::Skip);
        while started.elapsed() < duration {
            tick.tick().await;
            let due = before + u64::try_from(started.elapsed().as_millis())? * rate / 1_000;
            if due > self.submitted {
                self.submit(rate.min(due - self.submitted)).await?;
            }
        }
        let achieved =
            (self.submitted - before) * 1_000 / u64::try_from(started.elapsed().as_millis())?.max(1);
        if achieved * 100 < rate * 95 {
            eprintln!("{} was fed only {achieved} messages a second: lower --rate", self.variant.name());
        }
        Ok(())
    }

    pub async fn submit(&mut self, count: u64) -> Result<()> {
        if self.variant.workload == Workload::Kafka {
            self.feed.produce(count).await?;
            self.feed.forget_ledger();
        } else {
            self.insert(count).await?;
        }
        self.submitted += count;
        Ok(())
    }

    async fn insert(&mut self, count: u64) -> Result<()> {
        let (variant, accounts, topic) = (self.variant, self.accounts, self.feed.topic());
        let (end, share) = (self.submitted + count, count.div_ceil(CONNECTIONS).max(MIN_SHARE));
        let starts = (self.submitted..end).step_by(usize::try_from(share)?);
        let inserts = self.connections.iter_mut().zip(starts).map(|(connection, start)| async move {
            let outbox = Outbox::without_relay();
            let mut transaction = connection.begin().await?;
            for number in start..end.min(start + share) {
                let deposit = deposit(number, accounts)?;
                if variant.is_handwritten {
                    table::insert(&mut transaction, &deposit).await?;
                } else if variant.workload == Workload::Jobs {
                    outbox.submit(&mut transaction, Job::untyped(JOB_CONSUMER, &deposit)).await?;
                } else {
                    let record = Record::to(topic).key(deposit.account.to_string()).json(&deposit)?;
                    outbox.publish(&mut transaction, record).await?;
                }
            }
            transaction.commit().await?;
            anyhow::Ok(())
        });
        try_join_all(inserts).await.map(drop)
    }
}
