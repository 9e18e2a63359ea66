//! A temporary queue, which a `lab-queues fixture` process owns.

use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader, Lines};
use tokio::process::{Child, ChildStdout, Command};
use tokio::time::timeout;
use uuid::Uuid;

use crate::benchmarks::feed::{ACCOUNTS, deposit};

const REPLY_TIMEOUT: Duration = Duration::from_mins(2);

/// Dropping it closes the process's input, which deletes the queue.
pub struct QueueFixture {
    program: PathBuf,
    broker: String,
    name: String,
    process: Child,
    replies: Lines<BufReader<ChildStdout>>,
    published: u64,
}

impl QueueFixture {
    /// Creates a queue whose delivery limit, if it has one, allows this many consumer restarts.
    pub async fn create(program: &Path, broker: &str, restarts: u64) -> Result<Self> {
        Self::start(program, broker, &restarts.to_string(), &[]).await
    }

    /// Creates an ordered queue with the broker's default limits, on the server that these variables name.
    pub async fn with_default_limits(
        program: &Path,
        broker: &str,
        server: &[(&str, String)],
    ) -> Result<Self> {
        Self::start(program, broker, "soak", server).await
    }

    async fn start(program: &Path, broker: &str, limit: &str, server: &[(&str, String)]) -> Result<Self> {
        let mut command = Command::new(program);
        command
            .args(["fixture", broker, limit])
            .envs(server.iter().cloned())
            .stdin(Stdio::piped())
            .stdout(Stdio::piped());
        // In its own group, it survives Ctrl-C long enough to delete the queue.
        let mut process = command
            .process_group(0)
            .spawn()
            .with_context(|| format!("failed to start {}", program.display()))?;
        let mut replies = BufReader::new(process.stdout.take().context("the fixture has no output")?).lines();
        let name = reply(&mut replies).await?;
        Ok(Self { program: program.into(), broker: broker.into(), name, process, replies, published: 0 })
    }

    /// Publishes deposits, and returns their event ids once the broker has confirmed them.
    pub async fn publish(&mut self, count: u64) -> Result<Vec<String>> {
        self.publish_padded(count, 0).await
    }

    /// The same, with this many spaces after each payload.
    pub async fn publish_padded(&mut self, count: u64, padding: usize) -> Result<Vec<String>> {
        let mut messages = Vec::new();
        for number in self.published..self.published + count {
            let deposit = deposit(number, ACCOUNTS)?;
            messages.push([
                Uuid::new_v4().to_string(),
                deposit.account.to_string(),
                serde_json::to_string(&deposit)? + &" ".repeat(padding),
            ]);
        }
        self.request(&messages).await?;
        self.published += count;
        Ok(messages.into_iter().map(|[event, ..]| event).collect())
    }

    /// Counts the unacknowledged messages. RabbitMQ omits those that a consumer holds.
    pub async fn backlog(&mut self) -> Result<u64> {
        self.request(&[]).await
    }

    /// Returns the command that starts a consumer of this queue.
    pub fn consumer(&self, variant: &str, database: &str) -> Command {
        let mut command = Command::new(&self.program);
        command.args(["consume", &self.broker, &self.name, variant]).env("DATABASE_URL", database);
        command
    }

    pub async fn delete(mut self) -> Result<()> {
        ensure!(self.process.wait().await?.success(), "failed to delete the queue {}", self.name);
        Ok(())
    }

    /// Publishes each event id, key and payload, and returns the backlog.
    pub async fn request(&mut self, messages: &[[String; 3]]) -> Result<u64> {
        let input = self.process.stdin.as_mut().context("the fixture has no input")?;
        input.write_all((serde_json::to_string(messages)? + "\n").as_bytes()).await?;
        Ok(reply(&mut self.replies).await?.parse()?)
    }
}

async fn reply(replies: &mut Lines<BufReader<ChildStdout>>) -> Result<String> {
    let line = timeout(REPLY_TIMEOUT, replies.next_line()).await.context("the broker did not respond")??;
    line.context("the queue's fixture exited; see its error above")
}
