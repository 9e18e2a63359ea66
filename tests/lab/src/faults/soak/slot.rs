//! Supervision of one worker process across injected restarts.

use std::os::unix::process::ExitStatusExt;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use handstamp_tests::Signal;
use tokio::time::sleep;

use crate::faults::process::WorkerProcess;
use crate::faults::testbed::{Testbed, WorkerSpec};

const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// At least two minutes, and longer on a starved machine.
const MAX_STARTUP_POLLS: u32 = 1_200;

/// A place in the consumer group, and the process that currently fills it.
pub struct WorkerSlot {
    spec: WorkerSpec,
    member: Option<WorkerProcess>,
}

impl WorkerSlot {
    pub fn new(spec: WorkerSpec) -> Self {
        Self { spec, member: None }
    }

    /// Starts a process and waits for its first assignment. A worker exits with status 1 if a server is down
    /// at startup, so that exit is retried. No later exit is.
    pub async fn start(&mut self, testbed: &Testbed) -> Result<()> {
        let mut member = testbed.spawn_worker(&self.spec);
        for _ in 0..MAX_STARTUP_POLLS {
            let exited = member.has_exited();
            if member.totals().started > 0 {
                self.member = Some(member);
                return Ok(());
            }
            if exited {
                let (status, log) = member.reap().await;
                ensure!(status.code() == Some(1), "a worker crashed at startup with {status}: {log}");
                sleep(Duration::from_millis(500)).await;
                member = testbed.spawn_worker(&self.spec);
            }
            sleep(POLL_INTERVAL).await;
        }
        bail!("worker process {} was never assigned a partition", member.number())
    }

    /// Ends the process with SIGKILL or SIGTERM. Fails if it ends in any other way.
    pub async fn end(&mut self, signal: Signal) -> Result<()> {
        let member = self.take()?;
        let (number, was_running) = (member.number(), !member.has_exited());
        member.signal(signal);
        let (status, log) = member.reap().await;
        let expected = status.success() || status.signal() == Some(libc::SIGKILL);
        ensure!(was_running && expected, "worker process {number} exited with {status}: {log}");
        Ok(())
    }

    /// Starts a new process if this one has killed itself, and returns whether it had. Fails if it ended otherwise.
    pub async fn restart_if_crashed(&mut self, testbed: &Testbed) -> Result<bool> {
        let Some(member) = self.member.take_if(|member| member.has_exited()) else { return Ok(false) };
        let (status, log) = member.reap().await;
        ensure!(status.signal() == Some(libc::SIGKILL), "a worker exited with {status}: {log}");
        self.start(testbed).await?;
        Ok(true)
    }

    pub async fn freeze(&self, duration: Duration) -> Result<()> {
        let member = self.member.as_ref().context("the worker is not running")?;
        member.signal(Signal::Freeze);
        sleep(duration).await;
        member.signal(Signal::Thaw);
        Ok(())
    }

    /// Ends supervision and returns the process.
    pub fn take(&mut self) -> Result<WorkerProcess> {
        self.member.take().context("the worker is not running")
    }
}
