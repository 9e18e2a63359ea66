use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use anyhow::Result;
use futures_util::future::try_join_all;
use handstamp_core::failpoint::Point;
use tokio::time::timeout;

use crate::faults::load::Mix;
use crate::faults::process::WorkerProcess;
use crate::faults::scenario::{Expects, Fault, Quota, Scenario};
use crate::faults::testbed::{Setup, Testbed, WorkerSpec};
use crate::faults::trial::Trial;
use crate::faults::worker::Trigger;
use handstamp_sim::random::Random;

pub const SCENARIO: Scenario = Scenario {
    id: "F2",
    what: "hard kills at each failpoint",
    quotas: &[Quota::new(Fault::CrashPointKills, 112, 640), Quota::new(Fault::CrashPoints, 16, 16)],
    expects: Expects { duplicates: true, takeovers: false, no_redelivery: false },
    run: |trial| Box::pin(run(trial)),
};

/// How long a process may take to reach its failpoint.
const LIMIT: Duration = Duration::from_secs(15);
const WORKERS: u64 = 3;

/// The remaining kills for each failpoint.
struct Plan {
    each: u64,
    hits: Mutex<BTreeMap<Point, Hits>>,
}

#[derive(Clone, Copy, Default)]
struct Hits {
    tried: u64,
    died: u64,
}

/// Runs three processes that kill themselves at a failpoint. One is a static member; the others' partitions move to the
/// survivors. A fourth member joins and leaves to cause revocations.
async fn run(trial: Arc<Trial>) -> Result<()> {
    let points = u64::try_from(Point::ALL.len())?;
    let each = trial.asked(Fault::CrashPointKills).div_ceil(points);
    let plan = Plan { each, hits: Mutex::default() };
    // Include enough dead letters and skipped records to reach their failpoints soon.
    let mix = Mix { rate: 400, poison: 60, tombstones: 60, ..Mix::default() };
    let setup = Setup { mix, ..Setup::default() }.session(1_000);
    kill_in_saves(&trial, &plan).await?;
    let testbed = trial.testbed(setup).await?;
    let specs = try_join_all((0..WORKERS).map(|number| kill_on(&trial, &testbed, &plan, Point::ALL, number)));
    let (over, coming) = tokio::sync::oneshot::channel();
    let (members, last) = tokio::try_join!(
        async {
            let members = specs.await;
            let _listened = over.send(());
            members
        },
        join_and_leave(&testbed, coming),
    )?;
    let hits = plan.hits.lock().unwrap_or_else(PoisonError::into_inner).clone();
    for point in Point::ALL {
        let hits = hits.get(point).copied().unwrap_or_default();
        if hits.died >= each {
            trial.injected(Fault::CrashPoints);
            trial.observed(Fault::CrashPoints);
        } else {
            trial.record_violation(format!(
                "{}: hit {} of {each} times, tried {}",
                point.name(),
                hits.died,
                hits.tried
            ));
        }
    }
    trial.close(testbed, members.into_iter().chain([last]).collect()).await
}

/// Progress is saved on its own only after a job that skipped all its records, which the main load's backlog prevents.
async fn kill_in_saves(trial: &Trial, plan: &Plan) -> Result<()> {
    let mix = Mix { rate: 50, tombstones: 700, ..Mix::default() };
    let testbed = trial.testbed(Setup { mix, ..Setup::default() }.session(1_000)).await?;
    let member = kill_on(trial, &testbed, plan, &[Point::InProgressSave], 0).await?;
    trial.close(testbed, vec![member]).await
}

async fn kill_on(
    trial: &Trial,
    testbed: &Testbed,
    plan: &Plan,
    points: &[Point],
    number: u64,
) -> Result<WorkerProcess> {
    let mut random = trial.random(number);
    let name = number.to_string();
    let spec = if number == 0 { WorkerSpec::fixed(name) } else { WorkerSpec::dynamic(name) };
    while let Some(point) = plan.next(points, &mut random) {
        let process = testbed.spawn_worker(&spec.with(Trigger::crash(point, nth(point, &mut random))));
        trial.injected(Fault::CrashPointKills);
        if process.die(LIMIT).await?.as_deref() == Some(point.name()) {
            trial.observed(Fault::CrashPointKills);
            plan.died(point);
        }
    }
    Ok(testbed.spawn_worker(&spec))
}

/// Repeatedly starts a member, lets it work briefly, and stops it. The last one keeps running.
async fn join_and_leave(
    testbed: &Testbed,
    mut over: tokio::sync::oneshot::Receiver<()>,
) -> Result<WorkerProcess> {
    loop {
        let mut member = testbed.spawn_worker(&WorkerSpec::dynamic("visitor"));
        let worked = timeout(Duration::from_secs(3), member.until_done(20)).await;
        if over.try_recv().is_ok() {
            return Ok(member);
        }
        // Partitions that dead members still hold may leave it with nothing to do.
        if let Ok(worked) = worked {
            worked?;
        }
        member.stop().await?;
    }
}

/// Chooses which hit triggers the kill. Message failpoints are hit thousands of times, the others once per rebalance.
fn nth(point: Point, random: &mut Random) -> u32 {
    let most = match point {
        Point::InAssignment | Point::InRevocation | Point::AfterDrain => 1,
        Point::InDeadLetter
        | Point::InProgressSave
        | Point::BeforeOffsetCommit
        | Point::AfterOffsetCommit => 3,
        _ => 40,
    };
    u32::try_from(random.between(1, most)).expect("small")
}

impl Plan {
    /// Picks a failpoint that needs more kills. Returns `None` once each has enough, or has run out of attempts.
    fn next(&self, points: &[Point], random: &mut Random) -> Option<Point> {
        let mut hits = self.hits.lock().unwrap_or_else(PoisonError::into_inner);
        let open = |point: &&Point| {
            let hits = hits.get(point).copied().unwrap_or_default();
            hits.died < self.each && hits.tried < 2 * self.each + 5
        };
        let open: Vec<Point> = points.iter().filter(open).copied().collect();
        let point = (!open.is_empty()).then(|| random.pick(&open))?;
        hits.entry(point).or_default().tried += 1;
        Some(point)
    }

    fn died(&self, point: Point) {
        self.hits.lock().unwrap_or_else(PoisonError::into_inner).entry(point).or_default().died += 1;
    }
}
