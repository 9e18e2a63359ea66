use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::ExitStatus;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Result, anyhow, bail, ensure};
use handstamp_tests::{ChildProcess, Signal};
use tokio::process::Command;
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

use super::journal::{Journal, ProcessNumber};
use super::worker::WorkerEvent;

/// The timeout for any wait on a process.
pub const WAIT_TIMEOUT: Duration = Duration::from_secs(40);
/// A worker drains for at most 10 s.
const STOP_TIMEOUT: Duration = Duration::from_secs(20);

/// A worker process.
#[derive(Debug)]
pub struct WorkerProcess {
    process: ChildProcess,
    number: ProcessNumber,
    spec: String,
    totals: watch::Receiver<ProcessTotals>,
    journal: Arc<Journal>,
    log: PathBuf,
}

/// Waits until all of them are reading, because a worker exits if a server fails during its startup.
pub async fn until_reading(members: &mut [WorkerProcess]) -> Result<()> {
    for member in members {
        // A worker without an inbox does not report its assignments.
        member.until("reading", |totals| totals.started > 0 || totals.done > 0).await?;
    }
    Ok(())
}

/// Totals of one process's reports.
#[derive(Clone, Debug, Default)]
pub struct ProcessTotals {
    /// The number of partitions assigned.
    pub started: u64,
    /// The number of partitions revoked.
    pub ended: u64,
    /// How many records it has processed.
    pub done: u64,
    /// The failpoint at which its trigger fired.
    pub reached: Option<String>,
}

/// The name of librdkafka's main thread, of which each client has one.
const CLIENT_THREAD: &str = "rdk:main";
/// A worker keeps one client for its group, and creates others only briefly for lookups.
const CLIENTS: usize = 1;

impl WorkerProcess {
    /// Waits until the process has no surplus clients. Returns `false` on timeout. An abandoned client that never
    /// finishes closing keeps its threads.
    pub async fn until_clients_closed(&self) -> Result<bool> {
        let deadline = Instant::now() + WAIT_TIMEOUT;
        while clients(self.process.id())? > CLIENTS {
            if Instant::now() > deadline {
                return Ok(false);
            }
            sleep(Duration::from_millis(100)).await;
        }
        Ok(true)
    }

    pub fn spawn(
        command: Command,
        number: ProcessNumber,
        spec: &str,
        journal: &Arc<Journal>,
        logs: &Path,
    ) -> Self {
        let (saying, totals) = watch::channel(ProcessTotals::default());
        let (heard, name) = (Arc::clone(journal), spec.to_owned());
        let process = ChildProcess::spawn_with_callback(command, move |line| {
            // A killed process may leave a partial line.
            let Ok(worker_event) = serde_json::from_str::<WorkerEvent>(line) else { return };
            heard.record_event(number, &name, &worker_event);
            saying.send_modify(|totals| totals.note(worker_event));
        });
        let log = logs.join(format!("{number}-{spec}.log"));
        journal.enter(number, process.id());
        Self { process, number, spec: spec.to_owned(), totals, journal: Arc::clone(journal), log }
    }

    /// Waits until its reports satisfy a condition.
    pub async fn until(&mut self, what: &str, wanted: impl FnMut(&ProcessTotals) -> bool) -> Result<()> {
        match timeout(WAIT_TIMEOUT, self.totals.wait_for(wanted)).await {
            Ok(Ok(_)) => Ok(()),
            Ok(Err(_)) => {
                bail!("{} ended before {what}; last output:\n{}", self.spec, self.process.last_lines())
            }
            Err(_) => bail!("{} is still not {what}", self.spec),
        }
    }

    /// Waits until it has processed `more` further records.
    pub async fn until_done(&mut self, more: u64) -> Result<()> {
        let target = self.totals().done + more;
        self.until("applying", |totals| totals.done >= target).await
    }

    pub fn totals(&self) -> ProcessTotals {
        self.totals.borrow().clone()
    }

    /// Whether it has logged this.
    pub fn has_logged(&self, words: &str) -> bool {
        self.process.output().contains(words)
    }

    /// Counts the ERROR lines in its log that contain `words`.
    pub fn count_errors(&self, words: &str) -> usize {
        self.process.output().lines().filter(|line| line.contains("ERROR") && line.contains(words)).count()
    }

    /// Whether the process has exited, which closes its standard output.
    pub fn has_exited(&self) -> bool {
        self.totals.has_changed().is_err()
    }

    /// Waits for the process to exit. Returns its status and the end of its log.
    pub async fn reap(mut self) -> (ExitStatus, String) {
        let status = self.process.wait(WAIT_TIMEOUT).await;
        self.journal.leave(self.number);
        (status, self.process.last_lines())
    }

    pub fn number(&self) -> ProcessNumber {
        self.number
    }

    /// Whether it reads any partition.
    pub fn is_reading(&self) -> bool {
        !self.journal.held_by(self.number).is_empty()
    }

    /// Records a fault on this process, and returns its partitions.
    pub fn record_fault(&self) -> BTreeSet<i32> {
        self.journal.record_fault(self.number)
    }

    /// Waits until it has frozen itself at its failpoint.
    pub async fn until_frozen(&mut self) -> Result<()> {
        self.until("frozen", |totals| totals.reached.is_some()).await?;
        // It reports before it freezes: if thawed in between, it would stay frozen indefinitely.
        self.process.wait_until_frozen(WAIT_TIMEOUT).await;
        Ok(())
    }

    pub fn signal(&self, signal: Signal) {
        self.process.signal(signal);
    }

    /// Kills the process, and returns whether it was reading. Fails if it had already exited.
    pub async fn kill(self) -> Result<bool> {
        let reading = !self.record_fault().is_empty();
        self.process.signal(Signal::Kill);
        self.killed().await?;
        Ok(reading)
    }

    /// Waits until it has killed itself, and returns the failpoint. After `limit`, kills it and returns `None`. Fails
    /// if it exited for another reason.
    pub async fn die(mut self, limit: Duration) -> Result<Option<String>> {
        let reached = timeout(limit, self.totals.wait_for(|totals| totals.reached.is_some())).await.is_ok();
        self.record_fault();
        if !reached {
            self.process.signal(Signal::Kill);
        }
        let totals = self.totals.clone();
        self.killed().await?;
        let reached = totals.borrow().reached.clone();
        Ok(reached)
    }

    /// Waits until it exits with a fatal error. Fails if it exits in any other way.
    pub async fn until_fatal_exit(&mut self) -> Result<()> {
        let status = self.process.wait(Duration::MAX).await;
        self.journal.leave(self.number);
        ensure!(status.code() == Some(1), "{} ended with {status}", self.spec);
        Ok(())
    }

    async fn killed(mut self) -> Result<()> {
        let killed = self.process.wait_until_killed().await;
        self.journal.leave(self.number);
        killed.map_err(|error| anyhow!("{}: {error}", self.spec))
    }

    /// Shuts it down gracefully, and returns how long that took.
    pub async fn stop(mut self) -> Result<Duration> {
        let asked = Instant::now();
        self.journal.ask_to_leave(self.number);
        self.process.signal(Signal::Terminate);
        let status = self.process.wait(STOP_TIMEOUT).await;
        self.journal.leave(self.number);
        ensure!(status.success(), "{} ended with {status}", self.spec);
        Ok(asked.elapsed())
    }
}

impl Drop for WorkerProcess {
    fn drop(&mut self) {
        if let Err(error) = fs::write(&self.log, self.process.output()) {
            eprintln!("cannot keep {}: {error}", self.log.display());
        }
    }
}

impl ProcessTotals {
    fn note(&mut self, worker_event: WorkerEvent) {
        match worker_event {
            WorkerEvent::Started { .. } => self.started += 1,
            WorkerEvent::Ended { .. } => self.ended += 1,
            WorkerEvent::Done { .. } => self.done += 1,
            WorkerEvent::Reached { point } => self.reached = Some(point),
            _ => {}
        }
    }
}

fn clients(process: u32) -> Result<usize> {
    let mut clients = 0;
    for thread in fs::read_dir(format!("/proc/{process}/task"))? {
        // A thread that has since exited has no name.
        let name = fs::read_to_string(thread?.path().join("comm")).unwrap_or_default();
        clients += usize::from(name.trim() == CLIENT_THREAD);
    }
    Ok(clients)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn member(script: &str, logs: &Path) -> WorkerProcess {
        let mut command = Command::new("sh");
        command.args(["-c", script]);
        WorkerProcess::spawn(command, 0, "post", &Arc::new(Journal::new(1)), logs)
    }

    #[tokio::test]
    async fn an_exited_worker_does_not_count_as_killed() {
        let logs = tempfile::tempdir().expect("there is room");
        let mut member = member("exit 3", logs.path());
        member.until("over", |_| false).await.expect_err("it says nothing and ends");
        let error = member.kill().await.expect_err("it was not killed");
        assert!(error.to_string().contains("exit status: 3"), "{error}");
    }

    #[tokio::test]
    async fn an_exit_before_the_failpoint_is_an_error() {
        let logs = tempfile::tempdir().expect("there is room");
        let script = "echo refused >&2; exit 3";
        let error = member(script, logs.path()).die(WAIT_TIMEOUT).await.expect_err("it did not kill itself");
        assert!(error.to_string().contains("exit status: 3"), "{error}");
        assert!(error.to_string().ends_with("refused"), "{error}");
    }

    #[tokio::test]
    async fn a_worker_reports_its_failpoint() {
        let logs = tempfile::tempdir().expect("there is room");
        let script = r#"echo '{"reached":{"point":"in-handler"}}'; kill -KILL $$"#;
        let died = member(script, logs.path()).die(WAIT_TIMEOUT).await.expect("it killed itself");
        assert_eq!(died.as_deref(), Some("in-handler"));
    }
}
