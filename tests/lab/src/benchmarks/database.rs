//! The consumers' writes, and how they are counted.

use std::collections::HashMap;

use anyhow::{Context, Result};
use handstamp_tests::TestDatabase;
use serde::Serialize;
use sqlx::postgres::PgConnectOptions;
use sqlx::{Connection, PgConnection};

use super::feed::{ACCOUNTS, AMOUNT};

const SCHEMA: [&str; 5] = [
    "CREATE TABLE accounts (id int8 PRIMARY KEY, balance int8 NOT NULL)",
    "CREATE TABLE effects (event text NOT NULL, account int8 NOT NULL, amount int8 NOT NULL)",
    "CREATE TABLE stalls (event text PRIMARY KEY)",
    // A conventional inbox table.
    "CREATE TABLE processed_messages (consumer text, message_id text, \
     processed_at timestamptz NOT NULL DEFAULT now(), PRIMARY KEY (consumer, message_id))",
    "INSERT INTO accounts SELECT id, 0 FROM generate_series(0, $1 - 1) AS id",
];

/// A run's private database, dropped with this value.
pub struct BenchDatabase {
    database: TestDatabase,
    /// Shares nothing with the consumers.
    auditor: PgConnection,
}

impl BenchDatabase {
    pub async fn open() -> Result<Self> {
        Self::of(ACCOUNTS).await
    }

    /// Creates a database with this many accounts.
    pub async fn of(accounts: i64) -> Result<Self> {
        Self::create(TestDatabase::new().await, accounts).await
    }

    /// Creates a database on a private server.
    pub async fn on(server: &str) -> Result<Self> {
        Self::create(TestDatabase::on(server).await, ACCOUNTS).await
    }

    async fn create(database: TestDatabase, accounts: i64) -> Result<Self> {
        let mut auditor = PgConnection::connect_with(&database.options())
            .await
            .context("failed to connect to the run's database")?;
        let [tables @ .., insert] = SCHEMA;
        for table in tables {
            sqlx::query(table).execute(&mut auditor).await?;
        }
        sqlx::query(insert).bind(accounts).execute(&mut auditor).await?;
        handstamp::migrate(database.pool()).await?;
        Ok(Self { database, auditor })
    }

    /// Removes what earlier consumers have written, including their old row versions.
    pub async fn reset(&mut self) -> Result<()> {
        let truncate = "TRUNCATE accounts, effects, processed_messages, handstamp.inbox, handstamp.progress,
                                 handstamp.dead_letters, handstamp.outbox";
        sqlx::raw_sql(truncate).execute(&mut self.auditor).await?;
        let [.., insert] = SCHEMA;
        Ok(sqlx::query(insert).bind(ACCOUNTS).execute(&mut self.auditor).await.map(drop)?)
    }

    pub fn url(&self) -> String {
        self.database.url()
    }

    pub fn options(&self) -> PgConnectOptions {
        self.database.options()
    }

    /// Takes a snapshot, which lives as long as the connection.
    pub async fn hold_snapshot(&self) -> Result<PgConnection> {
        let mut connection = PgConnection::connect_with(&self.options()).await?;
        sqlx::raw_sql("BEGIN ISOLATION LEVEL REPEATABLE READ; SELECT count(*) FROM accounts")
            .execute(&mut connection)
            .await?;
        Ok(connection)
    }

    /// Returns how many records the workers have processed.
    pub async fn progress(&mut self) -> Result<u64> {
        self.number("SELECT coalesce(sum(next), 0)::int8 FROM handstamp.progress").await
    }

    /// Returns the next offset of each partition, in order.
    pub async fn offsets(&mut self) -> Result<Vec<i64>> {
        Ok(sqlx::query_scalar("SELECT next FROM handstamp.progress ORDER BY partition")
            .fetch_all(&mut self.auditor)
            .await?)
    }

    /// Returns the balance of each account, in order.
    pub async fn balances(&mut self) -> Result<Vec<i64>> {
        Ok(sqlx::query_scalar("SELECT balance FROM accounts ORDER BY id")
            .fetch_all(&mut self.auditor)
            .await?)
    }

    pub async fn dead_letters(&mut self) -> Result<u64> {
        self.number("SELECT count(*) FROM handstamp.dead_letters").await
    }

    pub fn connection(&mut self) -> &mut PgConnection {
        &mut self.auditor
    }

    /// How many effects there are.
    pub async fn effects(&mut self) -> Result<u64> {
        self.number("SELECT count(*) FROM effects").await
    }

    /// How many transactions the effects were written in.
    pub async fn transactions(&mut self) -> Result<u64> {
        self.number("SELECT count(DISTINCT xmin::text) FROM effects").await
    }

    /// How many messages have stalled.
    pub async fn stalls(&mut self) -> Result<u64> {
        self.number("SELECT count(*) FROM stalls").await
    }

    /// Counts the stored messages that are waiting.
    pub async fn stored(&mut self) -> Result<u64> {
        self.number("SELECT count(*) FROM handstamp.dead_letters WHERE reason = 'stored'").await
    }

    /// Counts the applied deposits, without the cost of scanning their effects.
    pub async fn credited(&mut self) -> Result<u64> {
        Ok(self.number("SELECT sum(balance)::int8 FROM accounts").await? / AMOUNT.unsigned_abs())
    }

    /// Replays the messages that were parked because several kills hit them, as an operator would.
    pub async fn replay_crashed(&mut self) -> Result<()> {
        let replay = "UPDATE handstamp.dead_letters SET replay_at = now()
                      WHERE reason = 'crashed' AND closed_at IS NULL AND replay_at IS NULL AND replays = 0";
        sqlx::query(replay).execute(&mut self.auditor).await?;
        Ok(())
    }

    /// Returns the event id of every effect.
    pub async fn events(&mut self) -> Result<Vec<String>> {
        Ok(sqlx::query_scalar("SELECT event FROM effects").fetch_all(&mut self.auditor).await?)
    }

    /// Compares the effects with the ledger of events that the broker has confirmed.
    pub async fn audit(&mut self, ledger: &[String]) -> Result<Counts> {
        Ok(Counts::of(ledger, &self.events().await?))
    }

    /// Checks that the balances, the effects and the inbox agree, and that no event has two effects.
    pub async fn verify_applied_once(&mut self) -> Result<()> {
        // A terminated consumer's last COMMIT may still be running, so all counts use one snapshot.
        sqlx::raw_sql("BEGIN ISOLATION LEVEL REPEATABLE READ").execute(&mut self.auditor).await?;
        let deposits = self.credited().await?;
        let mismatch = self.balance(deposits, true).await?;
        sqlx::raw_sql("COMMIT").execute(&mut self.auditor).await?;
        mismatch.map_or(Ok(()), |mismatch| Err(anyhow::anyhow!(mismatch)))
    }

    /// Checks the database after this many distinct deposits were each applied once, and describes any mismatch.
    pub async fn balance(&mut self, deposits: u64, retained: bool) -> Result<Option<String>> {
        let sums: [i64; 4] = [
            sqlx::query_scalar("SELECT count(*) FROM effects").fetch_one(&mut self.auditor).await?,
            sqlx::query_scalar("SELECT count(*) FROM (SELECT DISTINCT event FROM effects) AS event")
                .fetch_one(&mut self.auditor)
                .await?,
            sqlx::query_scalar("SELECT sum(balance)::int8 FROM accounts")
                .fetch_one(&mut self.auditor)
                .await?,
            sqlx::query_scalar(
                "SELECT (SELECT count(*) FROM handstamp.inbox) + (SELECT count(*) FROM processed_messages)",
            )
            .fetch_one(&mut self.auditor)
            .await?,
        ];
        let deposits = i64::try_from(deposits)?;
        let right = [deposits, deposits, deposits * AMOUNT, if retained { deposits } else { 0 }];
        let [effects, events, balance, rows] = sums;
        Ok((sums != right).then(|| {
            format!(
                "of {deposits} deposits there are {effects} effects of {events} events, {balance} in the accounts and \
                 {rows} rows in the inbox"
            )
        }))
    }

    /// Flushes dirty pages, so that the next run does not pay for them.
    pub async fn checkpoint(&mut self) -> Result<()> {
        sqlx::query("CHECKPOINT").execute(&mut self.auditor).await?;
        Ok(())
    }

    /// Fails if the server acknowledges commits before they are durable.
    pub async fn require_durability(&mut self) -> Result<()> {
        for setting in ["fsync", "synchronous_commit"] {
            let value: String = sqlx::query_scalar("SELECT current_setting($1)")
                .bind(setting)
                .fetch_one(&mut self.auditor)
                .await?;
            anyhow::ensure!(value == "on", "{setting} is {value}; benchmarks need it on");
        }
        Ok(())
    }

    async fn number(&mut self, question: &'static str) -> Result<u64> {
        let answer: i64 = sqlx::query_scalar(question).fetch_one(&mut self.auditor).await?;
        Ok(answer.unsigned_abs())
    }
}

/// The result of comparing events with their effects.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, serde::Deserialize)]
pub struct Counts {
    pub events: u64,
    /// Effects beyond the first of each event.
    pub duplicates: u64,
    /// Events without an effect.
    pub lost: u64,
    /// Effects that match no event.
    pub unknown: u64,
}

impl Counts {
    fn of(ledger: &[String], effects: &[String]) -> Self {
        let mut applied: HashMap<&str, u64> = ledger.iter().map(|event| (&**event, 0)).collect();
        let mut unknown = 0;
        for effect in effects {
            match applied.get_mut(&**effect) {
                Some(times) => *times += 1,
                None => unknown += 1,
            }
        }
        Self {
            events: ledger.len() as u64,
            duplicates: applied.values().map(|times| times.saturating_sub(1)).sum(),
            lost: applied.values().filter(|times| **times == 0).count() as u64,
            unknown,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn count<const N: usize>(effects: [&str; N]) -> Counts {
        Counts::of(&["a", "b", "c"].map(str::to_owned), &effects.map(str::to_owned))
    }

    #[test]
    fn events_applied_once_are_neither_lost_nor_duplicated() {
        assert_eq!(count(["c", "a", "b"]), Counts { events: 3, duplicates: 0, lost: 0, unknown: 0 });
    }

    #[test]
    fn a_lost_event_does_not_hide_duplicates() {
        assert_eq!(count(["a", "a", "a", "b"]), Counts { events: 3, duplicates: 2, lost: 1, unknown: 0 });
    }

    #[test]
    fn a_foreign_effect_does_not_hide_a_loss() {
        assert_eq!(count(["a", "b", "d"]), Counts { events: 3, duplicates: 0, lost: 1, unknown: 1 });
    }
}
