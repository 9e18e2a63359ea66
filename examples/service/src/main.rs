//! An order service in one process: an HTTP API, a payment webhook and a Kafka consumer.
//!
//! `POST /orders` commits an order with its event, a job that charges for it, and a timer that cancels it. The webhook
//! marks the order as paid. The consumer reserves stock and creates shipments, once per event. A nightly job reports the stock.

mod api;
mod error;
mod events;
mod handlers;
mod provider;
mod repository;
#[cfg(test)]
mod tests;

use std::env;
use std::net::IpAddr;
use std::str::FromStr;

use handstamp::{BoxError, Kafka, Partitioner, Signature, Worker, WorkerBuilder};
use metrics_exporter_prometheus::PrometheusBuilder;
use sqlx::postgres::PgPoolOptions;
use sqlx::{PgPool, Postgres};
use tokio::net::TcpListener;
use tracing_subscriber::EnvFilter;

use crate::handlers::{Billing, Warehouse, charge, expire_order, fulfil, record_payment, report_stock};
use crate::provider::Provider;

#[tokio::main]
async fn main() -> Result<(), BoxError> {
    let filter = EnvFilter::try_from_default_env().unwrap_or_else(|_| "info".into());
    tracing_subscriber::fmt().with_env_filter(filter).init();
    // Clients connect from outside a container. Elsewhere, set BIND_ADDRESS=127.0.0.1.
    let address = setting("BIND_ADDRESS", IpAddr::from([0, 0, 0, 0]))?;
    let exporter = PrometheusBuilder::new().with_http_listener((address, setting("METRICS_PORT", 9000)?));
    let (recorder, exporter) = exporter.build()?;
    // This does not compile if the exporter uses another version of `metrics`, and so would get nothing.
    handstamp::metrics::set_global_recorder(recorder)?;
    tokio::spawn(exporter);
    let signature = Signature::stripe(required("STRIPE_WEBHOOK_SECRET")?)?;

    // The worker plans with half of these connections.
    let pool = PgPoolOptions::new().max_connections(20).connect(&required("DATABASE_URL")?).await?;
    handstamp::migrate(&pool).await?;
    sqlx::migrate!().run(&pool).await?;

    // TLS and SASL settings come from the environment too.
    let mut kafka = Kafka::from_env()?.partitioner(Partitioner::Java);
    // With a name that it keeps across restarts, a killed process gets its partitions back at once.
    if let Ok(id) = std::env::var("INSTANCE_ID") {
        kafka = kafka.group_instance_id(id);
    }
    let worker = build_worker(&pool, Warehouse(setting("WAREHOUSE", "main".to_owned())?)).kafka(kafka);
    let routes = api::routes(pool, signature).merge(worker.health().routes());

    let listener = TcpListener::bind((address, setting("HTTP_PORT", 8080)?)).await?;
    // SIGTERM stops both.
    Ok(worker.run_with(|shutdown| axum::serve(listener, routes).with_graceful_shutdown(shutdown)).await?)
}

fn build_worker(pool: &PgPool, warehouse: Warehouse) -> WorkerBuilder<Postgres, Billing> {
    Worker::builder(pool.clone())
        // The webhook calls this handler. The worker retries its dead letters.
        .consume_enqueued::<record_payment>()
        .consume_enqueued::<expire_order>()
        .consume_enqueued::<report_stock>()
        .state(warehouse)
        .consume::<fulfil>(events::TOPIC)
        .state(Billing { pool: pool.clone(), provider: Provider(pool.clone()) })
        .consume_enqueued::<charge>()
}

fn required(variable: &str) -> Result<String, BoxError> {
    env::var(variable).map_err(|error| format!("{variable}: {error}").into())
}

fn setting<T: FromStr>(variable: &str, default: T) -> Result<T, BoxError> {
    env::var(variable)
        .map_or(Ok(default), |value| value.parse().map_err(|_| format!("invalid {variable}: {value}").into()))
}
