//! Injection of the faults in a wave.

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::Result;
use futures_util::future::{join_all, try_join_all};
use handstamp_tests::{AfterSilence, Cut, PrivateKafka, PrivatePostgres, Proxy, Signal};
use tokio::sync::Mutex;
use tokio::time::{Instant, sleep};

use super::brokers::Brokers;
use super::plan::{FaultKind, Plan, ScheduledFault, Wave};
use super::slot::WorkerSlot;
use crate::faults::process::WorkerProcess;
use crate::faults::scenarios::broker::answers;
use crate::faults::testbed::{Testbed, WorkerSpec};
use crate::faults::worker::APPLICATION;

/// The pause between repetitions of an instantaneous fault.
const REPEAT_INTERVAL: Duration = Duration::from_millis(500);

/// Owns the workers and their database links, and injects faults into them and into the servers.
pub struct Injector<'a> {
    postgres: &'a PrivatePostgres,
    brokers: &'a Brokers,
    slots: Vec<Mutex<WorkerSlot>>,
    links: BTreeMap<usize, Proxy>,
}

impl<'a> Injector<'a> {
    /// Starts the workers. A proxy costs throughput, so only workers with a link fault in the plan get one.
    pub async fn start(
        postgres: &'a PrivatePostgres,
        brokers: &'a Brokers,
        testbed: &Testbed,
        plan: &Plan,
    ) -> Result<Self> {
        let (mut slots, mut links) = (Vec::new(), BTreeMap::new());
        for worker in 0..plan.workers {
            let mut spec =
                WorkerSpec::dynamic(format!("worker-{worker}")).through_brokers(brokers.for_workers());
            if plan.faults().any(|fault| fault.link() == Some(worker)) {
                let link = Proxy::to(&testbed.database.options()).await;
                spec = spec.through_database(link.url(testbed.database.options()));
                links.insert(worker, link);
            }
            slots.push(WorkerSlot::new(spec));
        }
        try_join_all(slots.iter_mut().map(|slot| slot.start(testbed))).await?;
        Ok(Self { postgres, brokers, slots: slots.into_iter().map(Mutex::new).collect(), links })
    }

    /// Runs a wave until every server and worker is up again. Returns the number of faults that hit their target.
    pub async fn run(&self, testbed: &Testbed, wave: &Wave) -> Result<usize> {
        sleep(Duration::from_millis(wave.pause_ms)).await;
        // An error must not cancel the other faults, which could leave a server frozen.
        let results = join_all(wave.faults.iter().map(|fault| self.inject(testbed, *fault))).await;
        self.brokers.until_in_sync().await;
        results.into_iter().map(|hit| hit.map(usize::from)).sum()
    }

    /// Restarts the workers that have crashed, and returns their number.
    pub async fn restart_crashed(&self, testbed: &Testbed) -> Result<u32> {
        let mut restarted = 0;
        for slot in &self.slots {
            restarted += u32::from(slot.lock().await.restart_if_crashed(testbed).await?);
        }
        Ok(restarted)
    }

    /// Hands over the running workers. Their links stay open until the injector is dropped.
    pub fn take_members(&mut self) -> Result<Vec<WorkerProcess>> {
        self.slots.iter_mut().map(|slot| slot.get_mut().take()).collect()
    }

    /// Returns false if the fault missed: for example, there was no COMMIT to cut.
    async fn inject(&self, testbed: &Testbed, fault: ScheduledFault) -> Result<bool> {
        sleep(Duration::from_millis(fault.delay_ms)).await;
        let duration = Duration::from_millis(fault.duration_ms);
        let postgres = self.postgres;
        let broker_outage =
            async |kafka: &PrivateKafka| !tokio::join!(answers(kafka.brokers()), sleep(duration)).0;
        let mut hit = true;
        match fault.kind {
            FaultKind::JoinAndLeave => {
                let mut slot = WorkerSlot::new(
                    WorkerSpec::dynamic("temporary").through_brokers(self.brokers.for_workers()),
                );
                tokio::join!(slot.start(testbed), sleep(duration)).0?;
                slot.end(Signal::Terminate).await?;
            }
            FaultKind::KillWorker(worker) => self.restart(testbed, worker, Signal::Kill, duration).await?,
            FaultKind::StopWorker(worker) => {
                self.restart(testbed, worker, Signal::Terminate, duration).await?;
            }
            FaultKind::FreezeWorker(worker) => self.slots[worker].lock().await.freeze(duration).await?,
            FaultKind::KillBroker => {
                let kafka = self.brokers.next_target();
                kafka.kill().await;
                hit = broker_outage(kafka).await;
                kafka.start().await;
            }
            FaultKind::FreezeBroker => {
                let kafka = self.brokers.next_target();
                kafka.pause().await;
                hit = broker_outage(kafka).await;
                kafka.resume().await;
            }
            FaultKind::CrashDatabase => {
                postgres.stop().await;
                hit = testbed.connect().await.is_err();
                sleep(duration).await;
                postgres.start().await;
            }
            FaultKind::FreezeDatabase => {
                postgres.pause().await;
                sleep(duration).await;
                postgres.resume().await;
            }
            FaultKind::TerminateBackends => hit = terminate_backends(testbed, duration).await?,
            FaultKind::SilenceLink(worker) => {
                self.links[&worker].silence_for(duration, AfterSilence::Resumed).await;
            }
            FaultKind::HalfOpenLink(worker) => {
                self.links[&worker].silence_for(duration, AfterSilence::HalfOpen).await;
            }
            FaultKind::CutCommits(worker) => hit = cut_commits(&self.links[&worker], duration).await,
        }
        Ok(hit)
    }

    /// Ends a worker with this signal, and starts it again after `downtime`.
    pub async fn restart(
        &self,
        testbed: &Testbed,
        worker: usize,
        signal: Signal,
        downtime: Duration,
    ) -> Result<()> {
        let mut slot = self.slots[worker].lock().await;
        tokio::join!(slot.end(signal), sleep(downtime)).0?;
        slot.start(testbed).await
    }
}

async fn terminate_backends(testbed: &Testbed, duration: Duration) -> Result<bool> {
    let mut connection = testbed.connect().await?;
    let (deadline, mut hit) = (Instant::now() + duration, false);
    while Instant::now() < deadline {
        let terminated: Vec<bool> = sqlx::query_scalar(
            "SELECT pg_terminate_backend(pid) FROM pg_stat_activity
             WHERE datname = current_database() AND application_name = $1",
        )
        .bind(APPLICATION)
        .fetch_all(&mut connection)
        .await?;
        hit |= terminated.contains(&true);
        sleep(REPEAT_INTERVAL).await;
    }
    Ok(hit)
}

async fn cut_commits(link: &Proxy, duration: Duration) -> bool {
    let (deadline, mut hit) = (Instant::now() + duration, false);
    for cut in [Cut::AFTER_COMMIT, Cut::BEFORE_COMMIT].into_iter().cycle() {
        let Some(remaining) = deadline.checked_duration_since(Instant::now()) else { break };
        hit |= link.cut_within(cut, remaining).await;
        sleep(REPEAT_INTERVAL).await;
    }
    hit
}
