//! One run of one variant on a queue.
//!
//! Each process gets a share of new messages, so it has work even while the broker holds messages for its dead
//! predecessors. The lab kills it after a random number of handler calls, before it can finish that share.

use std::collections::HashSet;
use std::path::Path;
use std::time::Duration;

use anyhow::{Result, ensure};
use handstamp_sim::random::Random;
use handstamp_tests::ChildProcess;
use indicatif::ProgressBar;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};

use super::trial::{Recovery, Trial};
use crate::benchmarks::database::BenchDatabase;
use crate::benchmarks::queues::fixture::QueueFixture;

const MIN_SHARE: u64 = 20;
const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// A consumer that makes no progress for this long is stuck.
const STALL_TIMEOUT: Duration = Duration::from_mins(1);
/// How long to wait for missing effects once the queue is empty.
const LOSS_TIMEOUT: Duration = Duration::from_secs(20);

pub struct QueuePlan<'a> {
    pub program: &'a Path,
    pub broker: &'a str,
    pub has_inbox: bool,
    pub messages: u64,
    pub kills: u64,
    pub seed: u64,
}

/// What the consumer processes have printed so far.
#[derive(Default)]
struct Activity {
    calls: u64,
    redelivered_after_commit: u64,
}

struct QueueRun {
    queue: QueueFixture,
    bench_db: BenchDatabase,
    variant: &'static str,
    ledger: Vec<String>,
    activity: watch::Sender<Activity>,
}

impl QueuePlan<'_> {
    pub async fn run(&self, number: u64, progress: &ProgressBar) -> Result<Trial> {
        let share = self.messages / (self.kills + 1);
        ensure!(
            share >= MIN_SHARE,
            "{} kills need --messages {} or more",
            self.kills,
            MIN_SHARE * (self.kills + 1)
        );
        let mut run = QueueRun {
            queue: QueueFixture::create(self.program, self.broker, self.kills).await?,
            bench_db: BenchDatabase::open().await?,
            variant: if self.has_inbox { "kill_inbox" } else { "kill_no_inbox" },
            ledger: Vec::new(),
            activity: watch::Sender::default(),
        };
        let (mut random, started, mut kills) =
            (Random::new(self.seed.wrapping_add(number)), Instant::now(), 0);
        while kills < self.kills {
            run.ledger.extend(run.queue.publish(share).await?);
            run.kill_after(random.between(share / 2, share * 9 / 10)).await?;
            kills += 1;
            progress.set_position(kills * share);
            progress.set_message(format!("run {number}: {kills} kills"));
        }
        run.ledger.extend(run.queue.publish(self.messages - kills * share).await?);
        run.drain().await?;
        let seconds = started.elapsed().as_secs_f64();
        let (counts, parked) = (run.bench_db.audit(&run.ledger).await?, run.bench_db.dead_letters().await?);
        let redelivered_after_commit = run.activity.borrow().redelivered_after_commit;
        run.queue.delete().await?;
        Ok(Trial {
            run: number,
            kills,
            counts,
            seconds,
            recovery: Some(Recovery { redelivered_after_commit, parked }),
        })
    }
}

impl QueueRun {
    async fn start(&mut self) -> Result<ChildProcess> {
        let committed: HashSet<_> = self.bench_db.events().await?.into_iter().collect();
        let (command, activity) =
            (self.queue.consumer(self.variant, &self.bench_db.url()), self.activity.clone());
        let process = ChildProcess::spawn_with_callback(command, move |line| {
            if line == "called" {
                activity.send_modify(|activity| activity.calls += 1);
            } else if line.strip_prefix("received ").is_some_and(|event| committed.contains(event)) {
                activity.send_modify(|activity| activity.redelivered_after_commit += 1);
            }
        });
        Ok(process)
    }

    async fn kill_after(&mut self, calls: u64) -> Result<()> {
        let mut activity = self.activity.subscribe();
        let last_call = activity.borrow().calls + calls;
        let mut member = self.start().await?;
        while activity.borrow_and_update().calls < last_call {
            let changed = timeout(STALL_TIMEOUT, activity.changed()).await;
            ensure!(
                changed.is_ok(),
                "{} made no handler call for {STALL_TIMEOUT:?}; {}",
                self.variant,
                member.describe_output()
            );
        }
        member.kill_running().await
    }

    /// Runs a consumer until the broker has nothing left to redeliver.
    async fn drain(&mut self) -> Result<()> {
        let (mut last_counts, mut changed) = (None, Instant::now());
        let mut member = self.start().await?;
        loop {
            sleep(POLL_INTERVAL).await;
            self.bench_db.replay_crashed().await?;
            let (counts, backlog) = (self.bench_db.audit(&self.ledger).await?, self.queue.backlog().await?);
            if last_counts.replace(counts) != Some(counts) {
                changed = Instant::now();
            }
            ensure!(
                changed.elapsed() < STALL_TIMEOUT,
                "{} is stuck with {backlog} messages queued and {counts:?}; {}",
                self.variant,
                member.describe_output()
            );
            if backlog == 0 && (counts.lost == 0 || changed.elapsed() > LOSS_TIMEOUT) {
                // RabbitMQ counts unacknowledged messages only after their consumer has disconnected.
                sleep(POLL_INTERVAL).await;
                member.stop().await;
                sleep(POLL_INTERVAL).await;
                if self.queue.backlog().await? == 0 {
                    return Ok(());
                }
                member = self.start().await?;
            }
        }
    }
}
