//! Submits a variant's messages at a steady rate, regardless of its progress.

use std::time::Duration;

use anyhow::{Result, ensure};
use handstamp::{Outbox, Record};
use sqlx::{Connection, PgConnection};
use tokio::time::{Instant, MissedTickBehavior, interval, sleep};

use super::variant::{Variant, Workload};
use crate::benchmarks::consumers::{Consumer, table};
use crate::benchmarks::feed::{Feed, deposit};

const TICK: Duration = Duration::from_millis(10);
const START_TIMEOUT: Duration = Duration::from_mins(1);
const JOB_CONSUMER: &str = "wallet-credits";
const IS_REGISTERED: &str = "SELECT EXISTS (SELECT FROM handstamp.consumers WHERE name = $1)";

pub struct Feeder {
    pub variant: Variant,
    /// The topic that a consumer reads or a relay writes.
    pub feed: Feed,
    pub connection: PgConnection,
    pub accounts: i64,
    pub submitted: u64,
}

impl Feeder {
    /// Waits until messages can be submitted: `enqueue` needs a registered consumer.
    pub async fn until_ready(&mut self) -> Result<()> {
        if self.variant.consumer() != Consumer::Jobs {
            return Ok(());
        }
        let started = Instant::now();
        while !sqlx::query_scalar::<_, bool>(IS_REGISTERED)
            .bind(JOB_CONSUMER)
            .fetch_one(&mut self.connection)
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
        let outbox = Outbox::without_relay();
        let mut transaction = self.connection.begin().await?;
        for number in self.submitted..self.submitted + count {
            let deposit = deposit(number, self.accounts)?;
            if self.variant.is_handwritten {
                table::insert(&mut transaction, &deposit).await?;
            } else if self.variant.workload == Workload::Jobs {
                outbox.enqueue(&mut transaction, JOB_CONSUMER, &deposit).await?;
            } else {
                let record = Record::to(self.feed.topic()).key(deposit.account.to_string()).json(&deposit)?;
                outbox.publish(&mut transaction, record).await?;
            }
        }
        Ok(transaction.commit().await?)
    }
}
