//! A small service that compiles against both the released and the current handstamp.
//!
//! ```text
//! compat-service migrate
//! compat-service apply CONSUMER MESSAGE   prints the disposition
//! compat-service result MESSAGE           prints the result that `orders` stored
//! compat-service confirm IDEMPOTENCY_KEY  confirms an external call
//! compat-service worker TOPIC             consumes in a group named after the topic
//! ```
//!
//! It reads `DATABASE_URL` and `KAFKA_BROKERS`. With `COMPAT_OUTAGE` set, events marked `fragile` fail.

mod event;
mod handlers;
mod postgres;
mod sqlite;

use std::env;

use axum::routing::{MethodRouter, get};
use handstamp::{BoxError, Kafka, Store, Worker, WorkerBuilder};
use metrics_exporter_prometheus::PrometheusBuilder;
use sqlx::Pool;
use tokio::net::TcpListener;

/// Stored with every effect. The released build has a different package name.
const BUILD: &str = env!("CARGO_PKG_NAME");

#[tokio::main]
async fn main() -> Result<(), BoxError> {
    tracing_subscriber::fmt().with_writer(std::io::stderr).with_ansi(false).init();
    let arguments: Vec<String> = env::args().skip(1).collect();
    let arguments: Vec<&str> = arguments.iter().map(String::as_str).collect();
    let url = env::var("DATABASE_URL")?;
    if url.starts_with("sqlite:") {
        sqlite::run(&Pool::connect(&url).await?, &arguments).await
    } else {
        postgres::run(&Pool::connect(&url).await?, &arguments).await
    }
}

/// Migrates, then runs a worker until SIGTERM. Serves health, metrics and a webhook on a free loopback port.
async fn serve<DB: Store>(
    pool: &Pool<DB>,
    group: &str,
    subscribe: impl FnOnce(WorkerBuilder<DB, ()>) -> WorkerBuilder<DB, ()>,
    webhook: impl FnOnce() -> MethodRouter,
) -> Result<(), BoxError> {
    let metrics = PrometheusBuilder::new().install_recorder()?;
    handstamp::migrate(pool).await?;
    let kafka = Kafka::from_env()?;
    let worker = subscribe(Worker::builder(pool.clone()).kafka(kafka).group(group).copy_dead_letters());
    let routes = worker.health().routes();
    let routes = routes.route("/metrics", get(async move || metrics.render())).route("/webhook", webhook());
    let listener = TcpListener::bind("127.0.0.1:0").await?;
    println!("http://{}", listener.local_addr()?);
    tokio::spawn(async { axum::serve(listener, routes).await });
    Ok(worker.run().await?)
}
