use std::time::Duration;

use anyhow::{Result, ensure};
use handstamp_tests::ChildProcess;
use indicatif::ProgressBar;
use tokio::time::{Instant, sleep};

use super::database::BenchDatabase;
use super::group::Group;
use super::launch::has_worked;

/// The polling interval for the end of a run.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// The polling interval for a process's first message.
const WORK_POLL_INTERVAL: Duration = Duration::from_millis(50);
/// How long a process may take to start processing, including the expiry of its predecessors' sessions.
const WAIT_TIMEOUT: Duration = Duration::from_mins(3);
/// How long a fully committed group must be idle to count as done. It exceeds any message's duration.
pub const QUIET: Duration = Duration::from_secs(13);

/// Detects the end of a run: every offset is committed, and no effect was added for a while.
pub struct Completion {
    group: Group,
    messages: u64,
    effects: u64,
    still_since: Instant,
}

impl Completion {
    pub fn of(group: &str, topic: &str, messages: u64) -> Result<Self> {
        let group = Group::of(group, topic)?;
        Ok(Self { group, messages, effects: 0, still_since: Instant::now() })
    }

    /// Returns whether the run ends within this time. If not, waits for all of it.
    pub async fn reached_within(
        &mut self,
        limit: Duration,
        bench_db: &mut BenchDatabase,
        progress: &ProgressBar,
    ) -> Result<bool> {
        let deadline = Instant::now() + limit;
        loop {
            let left = deadline.saturating_duration_since(Instant::now());
            if left.is_zero() {
                return Ok(false);
            }
            sleep(left.min(POLL_INTERVAL)).await;
            if self.reached(bench_db, progress).await? {
                return Ok(true);
            }
        }
    }

    /// Returns whether the run ends before the member finishes its first message.
    pub async fn reached_before_work(
        &mut self,
        member: &ChildProcess,
        bench_db: &mut BenchDatabase,
        progress: &ProgressBar,
    ) -> Result<bool> {
        let deadline = Instant::now() + WAIT_TIMEOUT;
        while !has_worked(member) {
            ensure!(
                Instant::now() < deadline,
                "no message within {WAIT_TIMEOUT:?}; {}",
                member.describe_output()
            );
            sleep(WORK_POLL_INTERVAL).await;
            if self.reached(bench_db, progress).await? {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Describes the current state, for a timeout error.
    pub async fn not_reached(&self) -> Result<String> {
        let Self { effects, messages, .. } = self;
        let still = self.still_since.elapsed().as_secs();
        let committed = match self.group.committed().await? {
            Some(committed) => format!("committed up to {committed}"),
            None => "failed to fetch the committed offsets".to_owned(),
        };
        Ok(format!("{effects} effects of {messages} messages, the last {still} s ago; {committed}"))
    }

    async fn reached(&mut self, bench_db: &mut BenchDatabase, progress: &ProgressBar) -> Result<bool> {
        let effects = bench_db.effects().await?;
        progress.set_position(effects.min(self.messages));
        if effects != self.effects {
            (self.effects, self.still_since) = (effects, Instant::now());
        }
        Ok(effects > 0
            && self.still_since.elapsed() >= QUIET
            && self.group.committed().await? >= Some(self.messages))
    }
}
