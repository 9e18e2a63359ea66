//! The baseline on a share group: each task is a member on krafka's share consumer, and acknowledges a poll at once.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result};
use futures_util::future::try_join_all;
use handstamp_brokers::share_topic::connect;
use krafka::share_consumer::{AcknowledgementMode, AcquireMode, ShareConsumer};
use sqlx::PgPool;
use tokio::signal::unix::{SignalKind, signal};
use tokio::task::JoinSet;

use crate::handwritten::{PREFETCH, apply_once};

pub async fn run(topic: &str, pool: &PgPool, tasks: u32) -> Result<()> {
    let mut terminated = signal(SignalKind::terminate())?;
    let (mut members, mut running) = (Vec::new(), JoinSet::<Result<()>>::new());
    for _ in 0..tasks {
        let (member, mut conn) = (Arc::new(join(topic).await?), pool.acquire().await?);
        members.push(Arc::clone(&member));
        running.spawn(async move {
            loop {
                for record in member.poll(Duration::from_secs(1)).await? {
                    let event = record.headers.iter().find(|(name, _)| name == "event_id");
                    let event = event
                        .and_then(|(_, value)| value.as_deref())
                        .context("the record has no event id")?;
                    apply_once(
                        &mut conn,
                        str::from_utf8(event)?,
                        record.value.as_deref().unwrap_or_default(),
                    )
                    .await?;
                    // This fails after a rebalance has moved the partition.
                    let _redelivered = member.ack(&record);
                }
            }
        });
    }
    tokio::select! {
        Some(ended) = running.join_next() => return ended?,
        _ = terminated.recv() => running.shutdown().await,
    }
    // A member that did not leave would keep its partitions from the next variant.
    try_join_all(members.iter().map(|member| member.close())).await?;
    Ok(())
}

async fn join(topic: &str) -> Result<ShareConsumer> {
    let builder = connect().await?.share_consumer(topic).metrics_push(false);
    let builder =
        builder.acknowledgement_mode(AcknowledgementMode::Explicit).acquire_mode(AcquireMode::RecordLimit);
    let member = builder.max_poll_records(PREFETCH.try_into()?).build().await?;
    member.subscribe([topic]).await?;
    Ok(member)
}
