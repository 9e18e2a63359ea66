use std::os::unix::process::CommandExt;
use std::process::Command;
use std::time::Duration;

use anyhow::Result;
use rdkafka::ClientConfig;
use rdkafka::consumer::{CommitMode, Consumer, StreamConsumer};
use rdkafka::message::Message;
use sqlx::PgPool;
use tokio::sync::watch;
use tokio::task::block_in_place;
use tokio::time::timeout;

use super::deposit::{ATTEMPTS, Deposit, HandlerFault};
use super::event::{RecordOutcome, WorkerEvent};
use super::{Broken, WorkerArguments};

/// How long the process may make no progress before it restarts.
const SILENCE: Duration = Duration::from_secs(10);

/// Consumes without an inbox, which the oracle must detect. The effects and the offset are committed separately, in
/// either order.
pub async fn consume(arguments: &WorkerArguments, pool: &PgPool, broken: Broken) -> Result<()> {
    let mut config = ClientConfig::new();
    config
        .set("bootstrap.servers", &arguments.brokers)
        .set("group.id", &arguments.group)
        .set("enable.auto.commit", "false")
        .set("auto.offset.reset", "earliest");
    for (name, value) in &arguments.properties {
        config.set(name, value);
    }
    let consumer: StreamConsumer = config.create()?;
    consumer.subscribe(&[&arguments.topic])?;
    let (alive, heard) = watch::channel(());
    tokio::spawn(restart_after_silence(heard));
    loop {
        let Ok(message) = consumer.recv().await else { continue };
        let (partition, offset) = (message.partition(), message.offset());
        // A commit may fail after a rebalance.
        let commit = || block_in_place(|| consumer.commit_message(&message, CommitMode::Sync)).is_ok();
        if broken == Broken::OffsetFirst {
            commit();
        }
        let ending = match message.payload().map(serde_json::from_slice::<Deposit>) {
            None => RecordOutcome::Skipped,
            Some(deposit) => apply(pool, &deposit?, partition, offset).await?,
        };
        if broken == Broken::EffectsFirst {
            commit();
        }
        WorkerEvent::Done { partition, offset, ending }.print();
        alive.send_replace(());
    }
}

/// Restarts after a period without progress. Unlike handstamp, this worker cannot recover a client that is fenced, has
/// lost its brokers or hangs, and a stalled member blocks its whole group.
async fn restart_after_silence(mut heard: watch::Receiver<()>) -> Result<()> {
    while let Ok(worked) = timeout(SILENCE, heard.changed()).await {
        // Propagate the error if it exits meanwhile.
        worked?;
    }
    eprintln!("idle for {SILENCE:?}: restarting");
    Err(Command::new(std::env::current_exe()?).args(std::env::args_os().skip(1)).exec().into())
}

async fn apply(pool: &PgPool, deposit: &Deposit, partition: i32, offset: i64) -> Result<RecordOutcome> {
    if matches!(deposit.trouble, HandlerFault::Rejected | HandlerFault::Fails(ATTEMPTS..)) {
        return Ok(RecordOutcome::Parked);
    }
    let mut transaction = pool.begin().await?;
    deposit.apply(partition, offset, 1, &mut transaction).await?;
    // Long enough for a process to be killed before its second commit.
    tokio::time::sleep(Duration::from_millis(5)).await;
    transaction.commit().await?;
    Ok(RecordOutcome::Applied)
}
