//! The soak test on a queue whose broker keeps its default limits. Supervised workers read it under overlapping faults.

mod broker;
mod ledger;
mod plan;
mod supervisor;
mod testbed;

use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::Result;
use futures_util::future::try_join_all;
use tokio::time::sleep;

pub use self::broker::Broker;
use self::ledger::Progress;
pub use self::plan::Plan;
use self::testbed::QueueTestbed;
use super::report::SeedReport;

/// The workers count as stuck after this long without progress.
const WAIT_TIMEOUT: Duration = Duration::from_secs(100);
/// How long events may wait in the broker while every worker is ready.
const MAX_READY_WAIT: Duration = Duration::from_mins(1);
const SAMPLE_INTERVAL: Duration = Duration::from_millis(500);

pub async fn run(broker: &Broker, plan: &Plan, logs: &Path, report: &mut SeedReport<Plan>) -> Result<()> {
    let testbed = QueueTestbed::build(broker, plan, logs).await?;
    testbed.publish(plan.backlog, 0).await?;
    let mut false_ready = 0;
    let script = async {
        tokio::select! {
            result = inject(&testbed, plan, &mut report.faults_hit) => result?,
            Err(error) = trickle(&testbed) => return Err(error),
        }
        let ended = Instant::now();
        recover(&testbed).await?;
        report.recovery_seconds = ended.elapsed().as_secs();
        Ok(())
    };
    tokio::select! {
        result = script => result?,
        Err(error) = testbed.supervise() => return Err(error),
        Err(error) = watch_readiness(&testbed, &mut false_ready) => return Err(error),
    }
    report.violations.false_ready = false_ready;
    testbed.audit(report).await
}

async fn inject(testbed: &QueueTestbed<'_>, plan: &Plan, faults_hit: &mut usize) -> Result<()> {
    // The prefetch grows on a healthy backlog.
    recover(testbed).await?;
    for wave in [&vec![plan.theme]].into_iter().chain(&plan.waves) {
        let faults = (0..).zip(wave).map(|(index, fault)| async move {
            sleep(index * Duration::from_millis(1_500)).await;
            testbed.inject(*fault).await
        });
        *faults_hit += try_join_all(faults).await?.len();
    }
    let _idle = testbed.stop_publishing().await;
    Ok(())
}

async fn trickle(testbed: &QueueTestbed<'_>) -> Result<!> {
    loop {
        sleep(SAMPLE_INTERVAL).await;
        testbed.publish(5, 0).await?;
    }
}

/// Waits until the events published so far are applied or parked for good, or progress ends.
async fn recover(testbed: &QueueTestbed<'_>) -> Result<()> {
    let (published, mut last) = (testbed.published(), (0, Instant::now()));
    while last.0 < published && last.1.elapsed() < WAIT_TIMEOUT {
        sleep(SAMPLE_INTERVAL).await;
        let finished = testbed.ledger.progress().await?.finished;
        if finished > last.0 {
            last = (finished, Instant::now());
        }
    }
    Ok(())
}

async fn watch_readiness(testbed: &QueueTestbed<'_>, violations: &mut u64) -> Result<!> {
    let mut last = (Progress::default(), Instant::now());
    loop {
        sleep(SAMPLE_INTERVAL).await;
        let progress = testbed.ledger.progress().await?;
        if progress != last.0 || progress.taken >= testbed.published() || !testbed.is_ready() {
            last = (progress, Instant::now());
        } else if last.1.elapsed() > MAX_READY_WAIT {
            *violations += 1;
            last.1 = Instant::now();
        }
    }
}
