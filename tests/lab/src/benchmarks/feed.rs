//! Produces the consumers' input.

use std::time::{Duration, Instant};

use anyhow::Result;
use handstamp_tests::{Record, TestTopic};
use shipped::Deposit;
use uuid::Uuid;

pub const PARTITIONS: i32 = 6;
/// The number of accounts. Each belongs to one partition, so every partition count must divide this.
pub const ACCOUNTS: i64 = 1_080;
/// The amount of every deposit.
pub const AMOUNT: i64 = 5;

/// An experiment's private topic, and the ledger of events that Kafka has acknowledged.
pub struct Feed {
    topic: TestTopic,
    accounts: i64,
    partitions: i32,
    ledger: Vec<String>,
    produced: u64,
}

/// Returns the deposit with this number, given the number of accounts.
pub fn deposit(number: u64, accounts: i64) -> Result<Deposit> {
    Ok(Deposit { number, account: i64::try_from(number)? % accounts, amount: AMOUNT, from: None })
}

/// Returns a deposit's partition.
pub fn partition(deposit: &Deposit, partitions: i32) -> Result<i32> {
    Ok(i32::try_from(deposit.account % i64::from(partitions))?)
}

impl Feed {
    pub async fn open() -> Self {
        Self::over(ACCOUNTS).await
    }

    /// Creates a feed for this many accounts, which must be a multiple of [`PARTITIONS`].
    pub async fn over(accounts: i64) -> Self {
        Self::with_partitions(accounts, PARTITIONS).await
    }

    pub async fn with_partitions(accounts: i64, partitions: i32) -> Self {
        Self {
            topic: TestTopic::create(partitions).await,
            accounts,
            partitions,
            ledger: Vec::new(),
            produced: 0,
        }
    }

    /// Produces this many deposits, round-robin over the partitions.
    pub async fn produce(&mut self, deposits: u64) -> Result<()> {
        let records = self.next_records(deposits)?;
        self.topic.produce_all(records).await;
        Ok(())
    }

    /// Produces one deposit at each of these times from now. Blocks the thread meanwhile.
    pub async fn produce_at(&mut self, times: &[Duration]) -> Result<()> {
        let (records, started) = (self.next_records(times.len() as u64)?, Instant::now());
        let when_due = |(record, time): (Record, &Duration)| {
            std::thread::sleep(time.saturating_sub(started.elapsed()));
            record
        };
        self.topic.produce_all(records.into_iter().zip(times).map(when_due)).await;
        Ok(())
    }

    fn next_records(&mut self, deposits: u64) -> Result<Vec<Record>> {
        let mut records = Vec::new();
        for number in self.produced..self.produced + deposits {
            let deposit = deposit(number, self.accounts)?;
            let event = Uuid::new_v4().to_string();
            records.push(
                Record::new(serde_json::to_vec(&deposit)?)
                    .key(deposit.account.to_string())
                    .header("event_id", &*event)
                    .partition(partition(&deposit, self.partitions)?),
            );
            self.ledger.push(event);
        }
        self.produced += deposits;
        Ok(records)
    }

    /// Drops the ledger: millions of ids take memory, and the database can count by itself.
    pub fn forget_ledger(&mut self) {
        self.ledger = Vec::new();
    }

    /// How many deposits there are.
    pub fn produced(&self) -> u64 {
        self.produced
    }

    pub fn topic(&self) -> &str {
        self.topic.name()
    }

    pub fn ledger(&self) -> &[String] {
        &self.ledger
    }

    /// Deletes the topic.
    pub async fn close(self) {
        self.topic.delete().await;
    }
}
