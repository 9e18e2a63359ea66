//! The processes of `lab kill --source`, `lab soak --source` and `lab queues` that need a broker's client. The lab builds and starts them.

mod fixture;
mod handwritten;
#[cfg(feature = "nats")]
mod handwritten_nats;
#[cfg(feature = "share-groups")]
mod handwritten_share_groups;
mod kill;
mod soak;
mod wallet;

use std::time::Duration;

use anyhow::{Result, bail};
use handstamp::{Source, Worker};
use handstamp_brokers::{rabbitmq, redis, variable};
use sqlx::PgPool;
use sqlx::postgres::PgPoolOptions;

/// The number of concurrent transactions that the pool allows. A worker reserves two more connections.
const CONCURRENCY: u32 = 6;
/// Each restart after a kill waits this long for the dead worker's lease.
const SHORT_REDIS_HOLD: Duration = Duration::from_millis(500);

#[tokio::main]
async fn main() -> Result<()> {
    tracing_subscriber::fmt().with_env_filter("warn").with_writer(std::io::stderr).init();
    let arguments: Vec<_> = std::env::args().skip(1).collect();
    match arguments.iter().map(String::as_str).collect::<Vec<_>>()[..] {
        ["fixture", broker, "soak"] => fixture::run_with_default_limits(broker).await,
        ["fixture", broker, restarts] => fixture::run(broker, restarts.parse()?).await,
        ["consume", broker, queue, variant] => consume(broker, queue, variant).await,
        _ => bail!("usage: lab-queues fixture BROKER RESTARTS|soak | consume BROKER QUEUE VARIANT"),
    }
}

async fn consume(broker: &str, queue: &str, variant: &str) -> Result<()> {
    let pool =
        PgPoolOptions::new().max_connections(CONCURRENCY + 2).connect(&variable("DATABASE_URL")?).await?;
    match (broker, variant) {
        ("rabbitmq", "handwritten") => handwritten::rabbitmq(queue, &pool, 1).await,
        ("rabbitmq", "handwritten_concurrent") => handwritten::rabbitmq(queue, &pool, CONCURRENCY).await,
        ("rabbitmq", _) => run(rabbitmq::source(queue)?, pool, variant).await,
        ("redis", "handwritten") => handwritten::redis(queue, &pool, 1).await,
        ("redis", "handwritten_concurrent") => handwritten::redis(queue, &pool, CONCURRENCY).await,
        ("redis", "kill_inbox" | "kill_no_inbox") => {
            run(redis::source(queue)?.hold(SHORT_REDIS_HOLD), pool, variant).await
        }
        ("redis", _) => run(redis::source(queue)?, pool, variant).await,
        #[cfg(feature = "nats")]
        ("nats", "handwritten") => handwritten_nats::run(queue, &pool, 1).await,
        #[cfg(feature = "nats")]
        ("nats", "handwritten_concurrent") => handwritten_nats::run(queue, &pool, CONCURRENCY).await,
        #[cfg(feature = "nats")]
        ("nats", _) => run(handstamp_brokers::nats::source(queue)?, pool, variant).await,
        #[cfg(feature = "sqs")]
        ("sqs", _) => {
            use handstamp_brokers::sqs::{Emulator, source};
            run(source(Emulator::ElasticMq, queue)?, pool, variant).await
        }
        #[cfg(feature = "pubsub")]
        ("pubsub", _) => run(handstamp_brokers::pubsub::source(queue)?, pool, variant).await,
        #[cfg(feature = "service-bus")]
        ("service-bus", _) => run(handstamp_brokers::service_bus::source(queue)?, pool, variant).await,
        #[cfg(feature = "share-groups")]
        ("share-groups", "handwritten") => handwritten_share_groups::run(queue, &pool, 1).await,
        #[cfg(feature = "share-groups")]
        ("share-groups", "handwritten_concurrent") => {
            handwritten_share_groups::run(queue, &pool, CONCURRENCY).await
        }
        #[cfg(feature = "share-groups")]
        ("share-groups", _) => run(handstamp_brokers::share_groups::source(queue)?, pool, variant).await,
        _ => bail!("this build has no client for `{broker}`"),
    }
}

async fn run(source: impl Source, pool: PgPool, variant: &str) -> Result<()> {
    match variant {
        "batched" => Ok(Worker::builder(pool).consume_from::<wallet::credit>(source).run().await?),
        "batched_by_key" => {
            Ok(Worker::builder(pool).consume_from::<wallet::credit_by_key>(source).run().await?)
        }
        "soak" => soak::run(source, pool, false).await,
        "soak_by_key" => soak::run(source, pool, true).await,
        "kill_inbox" => kill::with_inbox(source, pool).await,
        "kill_no_inbox" => kill::without_inbox(source, pool).await,
        _ => bail!("unknown variant `{variant}`"),
    }
}
