//! A short outage that blocks a busy message key, whose events keep arriving.

use std::time::Duration;

use anyhow::{Result, ensure};
use handstamp_tests::TestTopic;
use sqlx::PgConnection;
use tokio::time::{Instant, sleep};

use crate::faults::ledger::{Event, Fate};
use crate::faults::load::ACCOUNTS;
use crate::faults::testbed::Testbed;
use crate::faults::worker::{Dependency, HandlerFault};

/// The one account that the load does not use.
const ACCOUNT: i64 = ACCOUNTS.cast_signed();
const TICK: Duration = Duration::from_millis(20);
/// The number of events with which the key's live rate is measured.
const BURST: u32 = 1_000;
/// The live rate is this many times the arrival rate, so that a slow machine alone builds no backlog.
const HEADROOM: u32 = 3;
const MIN_INTERVAL: Duration = Duration::from_millis(10);
/// A key that is still blocked has recovered when its backlog is down to this much traffic. Every outage is longer.
const RECOVERED_LAG: Duration = Duration::from_secs(2);
/// How long each phase may go without progress.
const IDLE_TIMEOUT: Duration = Duration::from_mins(1);

struct BusyKey<'a> {
    testbed: &'a Testbed,
    topic: TestTopic,
    connection: PgConnection,
    written: u32,
    /// The time between two events.
    interval: Duration,
    next_at: Instant,
}

/// Returns a description of the key if it did not recover.
pub async fn inject(testbed: &Testbed, duration: Duration) -> Result<Option<String>> {
    let (topic, connection) = (testbed.new_client(), testbed.connect().await?);
    let mut key =
        BusyKey { testbed, topic, connection, written: 0, interval: MIN_INTERVAL, next_at: Instant::now() };
    key.calibrate().await?;
    key.block(duration).await?;
    key.recover().await
}

impl BusyKey<'_> {
    async fn calibrate(&mut self) -> Result<()> {
        self.write(BURST).await;
        let started = Instant::now();
        while self.backlog().await? > 0 {
            ensure!(started.elapsed() < 3 * IDLE_TIMEOUT, "the busy key's first events were not applied");
            sleep(TICK).await;
        }
        self.interval = (started.elapsed() * HEADROOM / BURST).max(MIN_INTERVAL);
        self.next_at = Instant::now();
        Ok(())
    }

    /// Keeps the dependency down for `duration`, and until an event of the key is parked.
    async fn block(&mut self, duration: Duration) -> Result<()> {
        Dependency::set_up(&mut self.connection, false).await?;
        let started = Instant::now();
        while started.elapsed() < duration || !self.is_blocked().await? {
            ensure!(started.elapsed() < IDLE_TIMEOUT, "the outage did not block the busy key");
            self.tick().await;
        }
        Ok(Dependency::set_up(&mut self.connection, true).await?)
    }

    async fn recover(&mut self) -> Result<Option<String>> {
        let initial = self.backlog().await?;
        let (mut backlog, mut lowest, mut progressed) = (initial, initial, Instant::now());
        while self.interval * backlog > RECOVERED_LAG && self.is_blocked().await? {
            if progressed.elapsed() > IDLE_TIMEOUT {
                let rate = self.interval.as_secs_f64().recip();
                return Ok(Some(format!(
                    "at {rate:.0} events a second, the busy key's backlog went from {initial} to {backlog} after the outage"
                )));
            }
            self.tick().await;
            backlog = self.backlog().await?;
            if backlog < lowest {
                (lowest, progressed) = (backlog, Instant::now());
            }
        }
        Ok(None)
    }

    /// Waits briefly, and writes the events that are due.
    async fn tick(&mut self) {
        sleep(TICK).await;
        let mut due = 0;
        while self.next_at <= Instant::now() {
            self.next_at += self.interval;
            due += 1;
        }
        self.write(due).await;
    }

    async fn write(&mut self, count: u32) {
        let event = Event { account: ACCOUNT, amount: 1, fate: Fate::Applied(HandlerFault::NeedsDependency) };
        let records: Vec<_> = (0..count).map(|_| (0, self.testbed.ledger.add(event))).collect();
        self.testbed.write_through(&self.topic, &records).await;
        self.written += count;
    }

    async fn is_blocked(&mut self) -> sqlx::Result<bool> {
        let open =
            "SELECT EXISTS (SELECT FROM handstamp.dead_letters WHERE message_key = $1 AND closed_at IS NULL)";
        sqlx::query_scalar(open).bind(ACCOUNT.to_string().into_bytes()).fetch_one(&mut self.connection).await
    }

    /// Counts the events that are not applied, whether they wait in Kafka or in the database.
    async fn backlog(&mut self) -> Result<u32> {
        let applied: i64 = sqlx::query_scalar("SELECT balance FROM account WHERE id = $1")
            .bind(ACCOUNT)
            .fetch_one(&mut self.connection)
            .await?;
        Ok(self.written.saturating_sub(applied.try_into()?))
    }
}
