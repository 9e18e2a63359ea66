//! Consumers that are hand-written for speed, and the same statements without Kafka. Unless noted, each lane keeps a
//! connection. No loop waits for a batch to fill.

pub mod callers;
mod claims;
pub mod jobs;
mod lane;
mod message_source;
mod pipeline;
pub mod relay;
mod session;
pub mod table;

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result};
use futures_util::future::try_join_all;

pub use self::claims::Claims;
use self::lane::Lane;
pub use self::message_source::Credit;
use self::pipeline::Pipeline;
use self::session::{Database, Session, WriteMode};
use super::Task;
use super::plain::Offsets;

/// A typical batch size.
const BATCH: usize = 500;
/// The most useful batch size for set-based statements.
const BULK: usize = 5_000;
/// Short, because handstamp's handlers wake their relay.
const RELAY_POLL_INTERVAL: Duration = Duration::from_millis(10);

/// A loop's configuration.
#[derive(Clone, Copy, Debug)]
pub struct Loop {
    input_mode: InputMode,
    /// The maximum number of messages per transaction.
    most: usize,
    claims: Claims,
    statements: Statements,
    offsets: Offsets,
    /// Whether each transaction takes its connection out of the pool.
    pooled: bool,
}

/// Where messages come from.
#[derive(Clone, Copy, Debug)]
enum InputMode {
    /// Six lanes that share the partitions.
    Channels,
    /// A lane for each partition.
    Queues,
    /// The same number of lanes, fed from memory.
    Memory,
}

/// How the effects of a transaction are written.
#[derive(Clone, Copy, Debug)]
enum Statements {
    /// One round trip per statement.
    Each,
    /// The same statements, pipelined.
    Pipelined,
    /// Two set-based statements for the whole batch.
    Together,
}

impl Loop {
    /// Processes one message at a time: its effects and inbox row, then its offset.
    pub const SEED: Self = Self { offsets: Offsets::Committed, ..Self::EACH };
    pub const EACH: Self = Self {
        input_mode: InputMode::Queues,
        most: 1,
        claims: Claims::Plain,
        statements: Statements::Each,
        offsets: Offsets::Stored,
        pooled: false,
    };
    /// As most people write it: `pool.begin()`.
    pub const POOLED: Self = Self { pooled: true, ..Self::EACH };
    pub const BATCH: Self = Self { input_mode: InputMode::Channels, most: BATCH, ..Self::EACH };
    pub const PIPELINED: Self = Self { most: BATCH, statements: Statements::Pipelined, ..Self::EACH };
    pub const NO_INBOX: Self = Self { most: BATCH, claims: Claims::None, ..Self::EACH };
    pub const BULK: Self = Self { most: BULK, statements: Statements::Together, ..Self::EACH };
    pub const BULK_NO_INBOX: Self = Self { claims: Claims::None, ..Self::BULK };
    /// The database's upper bound: handstamp's inbox table with the statements of [`EACH`](Self::EACH).
    pub const RAW_EACH: Self = Self { input_mode: InputMode::Memory, claims: Claims::Inbox, ..Self::EACH };
    pub const RAW: Self = Self { most: BATCH, ..Self::RAW_EACH };
    pub const BULK_RAW: Self = Self { most: BULK, statements: Statements::Together, ..Self::RAW_EACH };

    /// Whether it fills an inbox.
    pub fn has_inbox(self) -> bool {
        !matches!(self.claims, Claims::None)
    }

    /// Whether it has offsets to commit.
    pub fn reads_kafka(self) -> bool {
        !matches!(self.input_mode, InputMode::Memory)
    }

    /// Consumes indefinitely, or to the end of an in-memory input.
    pub(super) async fn run(self, task: Task) -> Result<()> {
        let task = Arc::new(task);
        let message_sources = match self.input_mode {
            InputMode::Channels => message_source::channels(&task, self.offsets)?,
            InputMode::Queues => message_source::queues(&task, self.offsets)?,
            InputMode::Memory => {
                message_source::memory(task.reporter.until().context("memory holds a number of messages")?)?
            }
        };
        let mut lanes = Vec::new();
        for message_source in message_sources {
            let lane = Lane {
                message_source,
                most: self.most,
                write_mode: self.write_mode(&task).await?,
                offsets: self.offsets,
                task: Arc::clone(&task),
            };
            lanes.push(lane);
        }
        let lanes = lanes.into_iter().map(|lane| tokio::spawn(lane.run()));
        let relaying =
            task.work.publish_to.clone().map(|topic| {
                tokio::spawn(async move { relay::run(&task, &topic, RELAY_POLL_INTERVAL).await })
            });
        try_join_all(lanes.chain(relaying).map(|running| async move { running.await? })).await?;
        // The parent process terminates this one.
        std::future::pending().await
    }

    async fn write_mode(self, task: &Task) -> Result<WriteMode> {
        Ok(match self.statements {
            Statements::Pipelined => WriteMode::Pipelined(Pipeline::connect(&task.database).await?),
            statements => WriteMode::Waiting(Session {
                database: if self.pooled {
                    Database::Pool(task.pool.clone())
                } else {
                    Database::Connection(task.pool.acquire().await?.detach())
                },
                claims: self.claims,
                together: matches!(statements, Statements::Together),
            }),
        })
    }
}
