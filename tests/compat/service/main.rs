//! A small service that writes a release's fixtures, and continues from those of earlier releases.
//!
//! ```text
//! compat-service migrate
//! compat-service apply CONSUMER MESSAGE   prints the disposition
//! compat-service result MESSAGE           prints the result that `orders` stored
//! compat-service confirm IDEMPOTENCY_KEY  confirms an external call
//! compat-service worker TOPIC             consumes in groups named after the topic
//! compat-service queue-worker FOLDER      consumes and publishes through a folder, without Kafka
//! compat-service held-worker TOPIC FOLDER runs the consumers with scheduled retries, rescues and a pause
//! compat-service announce                 publishes and enqueues in the application's own transaction
//! compat-service job-worker FOLDER GROUP  runs jobs and timers, reads as GROUP, and answers requests
//! compat-service remind COMMAND           `early` submits a job, `later` sets a timer, `cancel` cancels the named ones
//! compat-service schedule-worker          runs keyed jobs and schedules
//! compat-service submit IDS               submits a job for each word, whose key is the part before `-`
//! compat-service repeat                   sets a repeating timer
//! compat-service payout-worker            runs payouts and their failure jobs
//! compat-service payout COMMAND ID        `submit`, `delay` or `cancel` a payout, or print its `status`
//! compat-service claim-worker TOPIC       parks records for most reasons
//! compat-service appeal-worker FOLDER     reads a queue whose message can crash it
//! compat-service label-worker             runs the jobs that reach every state
//! compat-service label COMMAND ID         `submit` such a job, or `repeat` it on a schedule
//! compat-service switch-worker TOPIC      replaces the group `billing-service`
//! compat-service hold-worker TOPIC        holds keys, with the default order and with `order = key`
//! compat-service errand-worker            runs the jobs that wait behind others, share an id or reach the park limit
//! compat-service errand COMMAND CONSUMER ID TEXT [KEY]  `submit` or `delay` such a job
//! compat-service sale-worker TOPIC        consumes the events of tenants
//! compat-service stocktake-worker         runs the jobs of tenants
//! compat-service stocktakes IDS           submits such a job for each word, whose tenant is the part before `-`
//! ```
//!
//! On PostgreSQL only:
//!
//! ```text
//! compat-service submit-to CONSUMER IDS [KEY]  submits a job for each word
//! compat-service note-worker FOLDER            runs the jobs and sends the events that SQL wrote
//! compat-service debit-worker TOPIC            holds keys behind calls in doubt
//! compat-service wire-worker                   runs external calls and their failure jobs
//! ```
//!
//! It reads `DATABASE_URL` and `KAFKA_BROKERS`, and stores `COMPAT_BUILD` with every effect. With
//! `COMPAT_OUTAGE` set, events marked `fragile` fail.

mod broker;
mod debits;
mod durable;
mod event;
mod faults;
mod handlers;
mod held;
mod holds;
mod jobs;
mod notes;
mod payouts;
mod postgres;
mod queues;
mod requests;
mod schedules;
mod sqlite;
mod stream;
mod submit;
mod switches;
mod tenants;
mod wires;

use std::env;

use axum::Router;
use axum::routing::get;
use handstamp::{BoxError, Store, WorkerBuilder};
use metrics_exporter_prometheus::PrometheusBuilder;
use sqlx::Pool;
use tokio::net::TcpListener;

fn build_label() -> String {
    env::var("COMPAT_BUILD").unwrap_or_default()
}

#[tokio::main]
async fn main() -> Result<(), BoxError> {
    tracing_subscriber::fmt().with_writer(std::io::stderr).with_ansi(false).init();
    let arguments: Vec<String> = env::args().skip(1).collect();
    let arguments: Vec<&str> = arguments.iter().map(String::as_str).collect();
    let url = env::var("DATABASE_URL")?;
    if url.starts_with("sqlite:") {
        return sqlite::run(&connect(&url).await?, &arguments).await;
    }
    let pool = connect(&url).await?;
    match arguments[..] {
        ["submit-to", consumer, ids, ref key @ ..] => {
            submit::submit(&pool, consumer, ids, key.first().copied()).await
        }
        ["note-worker", broker] => notes::run_worker(&pool, broker).await,
        ["debit-worker", topic] => debits::run_worker(&pool, topic).await,
        ["wire-worker"] => wires::run_worker(&pool).await,
        _ => postgres::run(&pool, &arguments).await,
    }
}

/// Migrates, then runs a worker until SIGTERM. Serves health, metrics and `more_routes` on a free loopback port.
async fn serve<DB: Store, S>(
    pool: &Pool<DB>,
    worker: WorkerBuilder<DB, S>,
    more_routes: impl FnOnce() -> Router,
) -> Result<(), BoxError> {
    let metrics = PrometheusBuilder::new().install_recorder()?;
    handstamp::migrate(pool).await?;
    let routes = worker.health().routes();
    let routes = routes.route("/metrics", get(async move || metrics.render())).merge(more_routes());
    let listener = TcpListener::bind("127.0.0.1:0").await?;
    println!("http://{}", listener.local_addr()?);
    tokio::spawn(async { axum::serve(listener, routes).await });
    Ok(worker.run().await?)
}

/// The default pool is too small for a group per handler of `held-worker`.
async fn connect<DB: sqlx::Database>(url: &str) -> sqlx::Result<Pool<DB>> {
    sqlx::pool::PoolOptions::new().max_connections(14).connect(url).await
}
