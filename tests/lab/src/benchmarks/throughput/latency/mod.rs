//! How long messages take from their producer to the commit of their effects.

mod comparison;
mod load;
mod publisher;

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::{Context, Result, bail};
use serde::Serialize;

pub use self::comparison::Comparison;
pub use self::load::{LOADS, Load};
use super::delay::database_url;
use super::trial::options;
use crate::benchmarks::consumers::{Consumer, Done};
use crate::benchmarks::database::BenchDatabase;
use crate::benchmarks::feed::{ACCOUNTS, Feed};
use crate::benchmarks::launch::{Launch, until_finished, until_working};
use crate::benchmarks::statistics::per_mille;

/// Messages published before the clock starts, to open connections and prepare statements.
const WARM_UP: u64 = 120;
/// The seconds before the measurement, while the producer warms up and the batch size adapts.
const SETTLING: u64 = 2;
/// How long the last message may take.
const WAIT_TIMEOUT: Duration = Duration::from_mins(2);

/// When each message was sent, in Unix microseconds, by partition and offset.
type SendTimes = BTreeMap<(i32, i64), u64>;

/// The result of one run.
#[derive(Clone, Copy, Debug, Serialize)]
pub struct Latency {
    pub messages_per_second: u64,
    pub messages: u64,
    pub p50_ms: f64,
    pub p99_ms: f64,
    pub p999_ms: f64,
    pub messages_per_transaction: f64,
    /// PostgreSQL's CPU time per message, if it is visible.
    pub database_cpu_us: Option<f64>,
    pub consumer_cpu_us: f64,
}

/// Publishes a load for this many seconds to an otherwise idle consumer.
pub async fn measure(
    bench_db: &mut BenchDatabase,
    consumer: Consumer,
    load: Load,
    seconds: u64,
) -> Result<Latency> {
    let mut feed = Feed::with_partitions(ACCOUNTS, load.partitions).await;
    bench_db.checkpoint().await?;
    let (effects, transactions) = (bench_db.effects().await?, bench_db.transactions().await?);
    feed.produce(WARM_UP).await?;
    let published = load.messages_per_second * (SETTLING + seconds);
    let messages = WARM_UP + published;
    let folder = tempfile::tempdir()?;
    let times = folder.path().join("times.json");
    let mut options = options(consumer, messages);
    options.push(format!("--times={}", times.display()));
    let launch = Launch {
        consumer,
        topic: feed.topic().to_owned(),
        group: handstamp_tests::unique("group"),
        database: database_url(bench_db.options(), load.is_remote.into())?,
        options,
    };
    let member = launch.start()?;
    until_working(&member, WAIT_TIMEOUT).await?;
    let sent = publisher::publish(feed.topic(), load, WARM_UP..messages).await?;
    let reading = until_finished(&member, WAIT_TIMEOUT).await?;
    member.stop().await;
    feed.close().await;
    let applied = bench_db.effects().await? - effects;
    if applied != messages {
        bail!("{messages} messages had {applied} effects");
    }
    let mut took = durations(&sent, &serde_json::from_slice::<Vec<Done>>(&std::fs::read(times)?)?)?;
    let messages_timed = took.len() as u64;
    let mut milliseconds = |rank| quotient(per_mille(&mut took, rank), 1_000);
    Ok(Latency {
        messages_per_second: load.messages_per_second,
        messages: messages_timed,
        p50_ms: milliseconds(500),
        p99_ms: milliseconds(990),
        p999_ms: milliseconds(999),
        messages_per_transaction: quotient(messages, bench_db.transactions().await? - transactions),
        consumer_cpu_us: quotient(reading.consumer_cpu_ms * 1_000, messages),
        database_cpu_us: reading.database_cpu_ms.map(|spent| quotient(spent * 1_000, messages)),
    })
}

/// Returns the microseconds that each message took, except while the run settled.
fn durations(sent: &SendTimes, done: &[Done]) -> Result<Vec<u64>> {
    let settled = sent.values().min().context("nothing was published")? + SETTLING * 1_000_000;
    let durations = done.iter().filter_map(|done| {
        let sent = *sent.get(&(done.partition, done.offset))?;
        (sent >= settled).then(|| done.micros.saturating_sub(sent))
    });
    Ok(durations.collect())
}

#[expect(clippy::cast_precision_loss, reason = "far below 2^52")]
fn quotient(dividend: u64, divisor: u64) -> f64 {
    dividend as f64 / divisor as f64
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn messages_are_not_counted_while_the_run_settles() {
        let sent = BTreeMap::from([((0, 0), 0), ((0, 1), 2_000_000), ((1, 0), 2_500_000)]);
        let done = |partition, offset, micros| Done { partition, offset, micros };
        let all = [done(0, 0, 900_000), done(0, 1, 2_002_000), done(1, 0, 2_504_000), done(1, 7, 9)];
        assert_eq!(durations(&sent, &all).unwrap(), [2_000, 4_000]);
    }
}
