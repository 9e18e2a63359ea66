//! The queue and the workers of one seed, and the faults that hit them.

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use anyhow::{Context, Result};
use futures_util::future::{join_all, select_all};
use handstamp_tests::{AfterSilence, Proxy};
use serde_json::json;
use tokio::process::Command;
use tokio::sync::Mutex;
use tokio::time::sleep;

use super::ledger::Ledger;
use super::plan::{Fault, Handler};
use super::supervisor::Supervisor;
use super::{Broker, Plan};
use crate::benchmarks::queues::fixture::QueueFixture;
use crate::faults::soak::report::SeedReport;

const ACCOUNTS: u64 = 20;
const BURST: u64 = 500;
const OUTAGE: Duration = Duration::from_secs(15);
/// Long enough for a worker to be wrongly ready.
const LONG_OUTAGE: Duration = Duration::from_secs(70);
/// More than any default delivery limit.
const BAD_RESTARTS: u64 = 25;

pub struct QueueTestbed<'a> {
    broker: &'a Broker,
    pub ledger: Ledger,
    queue: Mutex<QueueFixture>,
    /// Each supervisor with the command of its worker.
    workers: Vec<(Supervisor, Command)>,
    published: AtomicU64,
    is_bad_deploy: AtomicBool,
    /// The handler fails while this file exists.
    outage_file: PathBuf,
}

impl<'a> QueueTestbed<'a> {
    pub async fn build(broker: &'a Broker, plan: &Plan, logs: &Path) -> Result<Self> {
        fs::create_dir_all(logs)?;
        let queue = QueueFixture::with_default_limits(&broker.program, &broker.name, &broker.server).await?;
        let (ledger, outage_file, mut workers) = (Ledger::create().await?, logs.join("outage"), Vec::new());
        let is_keyed = plan.handler == Handler::DefaultsKeyed;
        for number in 0..plan.workers {
            let (database, (broker_link, server)) = (ledger.options(), broker.link().await?);
            let link = Proxy::to(&database).await;
            let mut command =
                queue.consumer(if is_keyed { "soak_by_key" } else { "soak" }, &link.url(database));
            command.envs(server).env("SOAK_OUTAGE_FILE", &outage_file).env("RUST_BACKTRACE", "0");
            workers.push((
                Supervisor::new(broker_link, link, logs.join(format!("worker-{number}.log"))),
                command,
            ));
        }
        let (published, is_bad_deploy) = Default::default();
        Ok(Self { broker, ledger, queue: queue.into(), workers, published, is_bad_deploy, outage_file })
    }

    fn supervisors(&self) -> impl Iterator<Item = &Supervisor> {
        self.workers.iter().map(|(supervisor, _)| supervisor)
    }

    fn broker_links(&self) -> impl Iterator<Item = &Proxy> {
        self.supervisors().filter_map(|worker| worker.broker_link.as_ref()).chain(self.broker.shared_links())
    }

    pub async fn supervise(&self) -> Result<!> {
        let running = self
            .workers
            .iter()
            .map(|(supervisor, command)| Box::pin(supervisor.run(|| self.deployed(command))));
        select_all(running).await.0
    }

    fn deployed(&self, template: &Command) -> Command {
        let (template, is_bad) = (template.as_std(), self.is_bad_deploy.load(Ordering::Relaxed));
        let mut command = Command::new(template.get_program());
        command
            .args(template.get_args())
            .envs(template.get_envs().filter_map(|(name, value)| Some((name, value?))));
        command.envs(is_bad.then_some(("SOAK_BAD_DEPLOY", "1")));
        command
    }

    pub fn is_ready(&self) -> bool {
        self.supervisors().all(|supervisor| supervisor.is_ready.load(Ordering::Relaxed))
    }

    pub fn published(&self) -> u64 {
        self.published.load(Ordering::Relaxed)
    }

    /// Publishes events, of which `crashing` abort the process. Each of those has an account of its own.
    pub async fn publish(&self, count: u64, crashing: u64) -> Result<()> {
        let mut queue = self.queue.lock().await;
        let first = self.published();
        let event = |number: u64| {
            let crashes = (number - first) % 50 == 10 && (number - first) / 50 < crashing;
            let account = if crashes { ACCOUNTS + number } else { number % ACCOUNTS };
            let payload = json!({ "number": number, "account": account, "crashes": crashes });
            [number.to_string(), account.to_string(), payload.to_string()]
        };
        queue.request(&(first..first + count).map(event).collect::<Vec<_>>()).await?;
        self.published.store(first + count, Ordering::Relaxed);
        Ok(())
    }

    /// Waits for a running `publish`, so that it can be cancelled safely.
    pub async fn stop_publishing(&self) -> impl Sized {
        self.queue.lock().await
    }

    pub async fn inject(&self, fault: Fault) -> Result<()> {
        let kill_all = || self.supervisors().for_each(Supervisor::kill);
        match fault {
            Fault::CrashLoop => {
                self.publish(BURST, 7).await?;
                sleep(OUTAGE).await;
            }
            Fault::BadDeploy => {
                self.is_bad_deploy.store(true, Ordering::Relaxed);
                kill_all();
                self.publish(BURST, 0).await?;
                for restart in 0..BAD_RESTARTS {
                    sleep(Duration::from_millis(1_000 + restart % 4 * 300)).await;
                    self.is_bad_deploy.store(restart + 1 < BAD_RESTARTS, Ordering::Relaxed);
                    kill_all();
                }
            }
            Fault::DependencyOutage => {
                fs::write(&self.outage_file, "")?;
                self.publish(BURST, 0).await?;
                sleep(OUTAGE).await;
                fs::remove_file(&self.outage_file)?;
            }
            Fault::DatabaseOutage => {
                let outage =
                    join_all(self.supervisors().map(|worker| worker.database_link.close_for(OUTAGE)));
                tokio::join!(outage, self.publish(BURST, 0)).1?;
            }
            Fault::SilentConnection => {
                let link = self.broker_links().next().context("the broker has no proxy")?;
                link.silence_for(OUTAGE, AfterSilence::HalfOpen).await;
            }
            Fault::SilentBroker => {
                join_all(
                    self.broker_links().map(|link| link.silence_for(LONG_OUTAGE, AfterSilence::HalfOpen)),
                )
                .await;
            }
            Fault::LostMajority => {
                self.publish(10 * BURST, 0).await?;
                let _publisher = self.stop_publishing().await;
                self.broker.kill_majority().await;
                sleep(LONG_OUTAGE).await;
                self.broker.restore_majority().await;
            }
            Fault::Failover => {
                let lost = async { tokio::join!(self.publish(BURST, 0), sleep(Duration::from_secs(3))).0 };
                self.ledger.fail_over(lost).await?;
            }
            Fault::Kills => {
                self.publish(4 * BURST, 0).await?;
                for _ in 0..2 {
                    kill_all();
                    sleep(Duration::from_millis(700)).await;
                }
            }
        }
        Ok(())
    }

    /// Judges the seed and deletes the queue. An event that the broker dropped or dead-lettered is lost.
    pub async fn audit(self, report: &mut SeedReport<Plan>) -> Result<()> {
        let deliveries: u64 =
            self.supervisors().map(|worker| worker.deliveries.load(Ordering::Relaxed)).sum();
        (report.events, report.redeliveries) =
            (self.published(), deliveries.saturating_sub(self.published()));
        report.failures.extend(self.ledger.audit(report.events, &mut report.violations).await?);
        for supervisor in self.supervisors() {
            report.failures.extend(supervisor.false_alarm()?);
        }
        if !self.broker.keeps_order() {
            report.violations.out_of_order = 0;
        }
        let mut queue = self.queue.into_inner();
        report.violations.stuck = (report.violations.lost > 0 && queue.backlog().await? > 0).into();
        queue.delete().await
    }
}
