//! The time from a record's send until Kafka appends the event that its handler published.

use anyhow::Result;
use sqlx::PgPool;
use tokio::time::sleep;

use super::load::{Load, PAUSE, Sample, WARM_UP};
use crate::benchmarks::chain::trial::{Trial, deposit_times};
use crate::benchmarks::chain::variant::{Stage, Variant};
use crate::benchmarks::consumers::{Consumer, Meter};
use crate::benchmarks::feed::Feed;
use crate::benchmarks::launch::until_relayed;

/// Sends one load after the other to one process.
pub async fn run(consumer: Consumer, is_remote: bool, loads: &[Load]) -> Result<Vec<Sample>> {
    let mut feed = Feed::open().await;
    feed.produce(WARM_UP.into()).await?;
    let messages = loads.iter().map(|load| load.0.len() as u64).sum::<u64>() + feed.produced();
    let variant = Variant { name: "delay", consumer, last_stage: Stage::Relay, baseline: None };
    let mut trial = Trial::start(variant, is_remote, feed.topic(), messages).await?;
    let meter = Meter::of(&PgPool::connect_with(trial.bench_db.options()).await?).await?;
    let mut database_times = Vec::new();
    for load in loads {
        sleep(PAUSE).await;
        until_relayed(&trial.process, &mut trial.bench_db).await?;
        let before = meter.used();
        feed.produce_at(&load.0).await?;
        sleep(PAUSE).await;
        database_times.push(meter.used().since(before).database_ms);
    }
    let appended = trial.finish().await?.appended;
    let sent = deposit_times(feed.topic(), messages)?;
    feed.close().await;
    let delays = appended.into_iter().zip(sent).map(|(appended, sent)| appended.saturating_sub(sent));
    let mut delays = delays.skip(usize::try_from(WARM_UP)?);
    let sample = |(load, database_ms): (&Load, _)| Sample {
        delays: delays.by_ref().take(load.0.len()).collect(),
        database_ms,
    };
    Ok(loads.iter().zip(database_times).map(sample).collect())
}
