//! Starts, kills and restarts the worker processes.

use std::fs::File;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;

use anyhow::{Context, Result, bail};
use tokio::io::{AsyncBufReadExt, BufReader};
use tokio::process::{Child, ChildStdout, Command};
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio::time::timeout;

use crate::broker::Broker;
use crate::options::Plan;
use crate::report::Tally;

pub struct Workers {
    workers: Vec<Worker>,
    tally: watch::Sender<Tally>,
}

struct Worker {
    launch: Launch,
    child: Child,
    /// Completes once all of the process's reports are counted.
    listener: JoinHandle<()>,
}

/// The parameters for starting and restarting a worker.
struct Launch {
    number: usize,
    arguments: Vec<String>,
    brokers: String,
    database: String,
    log: PathBuf,
}

impl Workers {
    /// Starts all workers, with their logs in `directory`.
    pub fn start(plan: &Plan, broker: &Broker, database: &str, directory: &Path) -> Result<Self> {
        let (tally, _) = watch::channel(Tally::new(plan.workers as usize));
        let workers = (0..plan.workers as usize)
            .map(|number| {
                let launch = Launch {
                    number,
                    arguments: arguments(plan, broker, number),
                    brokers: broker.servers(),
                    database: database.to_owned(),
                    log: directory.join(format!("worker-{number}.log")),
                };
                Worker::start(launch, &tally)
            })
            .collect::<Result<_>>()?;
        Ok(Self { workers, tally })
    }

    /// Subscribes to the running totals.
    pub fn tally(&self) -> watch::Receiver<Tally> {
        self.tally.subscribe()
    }

    /// Kills and restarts a worker that has made progress since its last start.
    pub async fn kill_one(&mut self, choice: u64) -> Result<()> {
        self.check()?;
        let mut busy = self.tally.borrow().busy();
        let Some(pick) = choice.checked_rem(busy.len() as u64) else {
            bail!("no worker has made progress since startup: {}", self.logs());
        };
        let number = busy.swap_remove(usize::try_from(pick)?);
        self.workers[number].kill_and_restart(&self.tally).await
    }

    /// Fails if a worker has exited unexpectedly.
    pub fn check(&mut self) -> Result<()> {
        for Worker { launch, child, .. } in &mut self.workers {
            if let Some(status) = child.try_wait()? {
                bail!(
                    "worker {} exited unexpectedly ({status}): see {}",
                    launch.number,
                    launch.log.display()
                );
            }
        }
        Ok(())
    }

    /// Shuts the workers down gracefully, and returns the final totals.
    pub async fn stop(mut self) -> Result<Tally> {
        for worker in &mut self.workers {
            drop(worker.child.stdin.take());
        }
        for Worker { mut child, listener, .. } in self.workers {
            if timeout(PATIENCE, child.wait()).await.is_err() {
                child.kill().await?;
            }
            listener.await?;
        }
        Ok(self.tally.borrow().clone())
    }

    /// Returns the location of the logs, for error messages.
    pub fn logs(&self) -> String {
        let logs = self.workers.iter().map(|worker| worker.launch.log.display().to_string());
        format!("see {}", logs.collect::<Vec<_>>().join(", "))
    }
}

impl Worker {
    fn start(launch: Launch, tally: &watch::Sender<Tally>) -> Result<Self> {
        let (child, listener) = launch.start(tally)?;
        Ok(Self { launch, child, listener })
    }

    async fn kill_and_restart(&mut self, tally: &watch::Sender<Tally>) -> Result<()> {
        // Send SIGKILL and wait for the exit, so that two processes never share a group instance id.
        self.child.kill().await.context("cannot kill a worker")?;
        (&mut self.listener).await?;
        tally.send_modify(|tally| tally.killed(self.launch.number));
        (self.child, self.listener) = self.launch.start(tally)?;
        Ok(())
    }
}

impl Launch {
    fn start(&self, tally: &watch::Sender<Tally>) -> Result<(Child, JoinHandle<()>)> {
        let log = File::options().create(true).append(true).open(&self.log)?;
        let mut child = Command::new(std::env::current_exe()?)
            .arg("worker")
            .args(&self.arguments)
            // These may hold passwords, and any user can read a process's arguments.
            .env("KAFKA_BROKERS", &self.brokers)
            .env("DATABASE_URL", &self.database)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(log)
            .kill_on_drop(true)
            .spawn()
            .context("cannot start a worker process")?;
        let told = child.stdout.take().context("cannot capture a worker's standard output")?;
        Ok((child, tokio::spawn(listen(told, self.number, tally.clone()))))
    }
}

/// How long a worker may take to finish.
const PATIENCE: Duration = Duration::from_secs(15);

/// Counts a process's reports, including those left in the pipe after it dies.
async fn listen(told: ChildStdout, worker: usize, tally: watch::Sender<Tally>) {
    let mut lines = BufReader::new(told).lines();
    while let Ok(Some(line)) = lines.next_line().await {
        if let Ok(report) = line.parse() {
            tally.send_modify(|tally| tally.add(worker, report));
        }
    }
}

fn arguments(plan: &Plan, broker: &Broker, worker: usize) -> Vec<String> {
    let mut arguments = vec![
        format!("--topic={}", plan.run),
        format!("--group={}", plan.run),
        format!("--handler-sleep={}", plan.handler_sleep),
    ];
    let properties = broker.membership(plan, worker);
    arguments.extend(properties.iter().map(|(name, value)| format!("--property={name}={value}")));
    if plan.without_inbox {
        arguments.push("--without-inbox".to_owned());
    }
    arguments
}
