//! Restarts one worker whenever it exits.

use std::fs::{self, File};
use std::path::PathBuf;
use std::process::Stdio;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use anyhow::{Context, Result};
use handstamp_tests::Proxy;
use tokio::io::{AsyncBufReadExt, BufReader};
use tokio::process::Command;
use tokio::sync::Notify;
use tokio::time::sleep;

const RESTART_DELAY: Duration = Duration::from_millis(200);
/// Parts of the warnings that no seed may cause: its database keeps every commit, and its handler publishes nothing.
const FALSE_ALARMS: [&str; 2] = ["the database lost commits", "` are delayed"];

pub struct Supervisor {
    pub broker_link: Option<Proxy>,
    pub database_link: Proxy,
    log: PathBuf,
    kill: Notify,
    pub is_ready: AtomicBool,
    pub deliveries: AtomicU64,
}

impl Supervisor {
    pub fn new(broker_link: Option<Proxy>, database_link: Proxy, log: PathBuf) -> Self {
        let (kill, is_ready, deliveries) = Default::default();
        Self { broker_link, database_link, log, kill, is_ready, deliveries }
    }

    pub fn kill(&self) {
        self.kill.notify_waiters();
    }

    /// Returns the first false alarm in the worker's log.
    pub fn false_alarm(&self) -> Result<Option<String>> {
        let bytes = fs::read(&self.log)?;
        let log = String::from_utf8_lossy(&bytes);
        let found = log.lines().find(|line| FALSE_ALARMS.iter().any(|alarm| line.contains(alarm)));
        Ok(found.map(|line| format!("false alarm: {line}")))
    }

    pub async fn run(&self, command: impl Fn() -> Command) -> Result<!> {
        loop {
            let log = File::options().create(true).append(true).open(&self.log)?;
            let mut worker = command().stdout(Stdio::piped()).stderr(log).kill_on_drop(true).spawn()?;
            let mut lines = BufReader::new(worker.stdout.take().context("the worker has no output")?).lines();
            let reading = async {
                while let Ok(Some(line)) = lines.next_line().await {
                    if line.starts_with("received") {
                        self.deliveries.fetch_add(1, Ordering::Relaxed);
                    } else {
                        self.is_ready.store(line == "ready", Ordering::Relaxed);
                    }
                }
            };
            tokio::select! {
                () = reading => {}
                () = self.kill.notified() => {}
            }
            worker.kill().await?;
            self.is_ready.store(false, Ordering::Relaxed);
            sleep(RESTART_DELAY).await;
        }
    }
}
