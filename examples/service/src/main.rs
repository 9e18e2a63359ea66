//! A service template that credits each Kafka deposit once, with logs, metrics, health probes and migrations.

use std::env;
use std::net::IpAddr;
use std::str::FromStr;

use handstamp::{BoxError, Json, Kafka, Partitioner, Worker, idempotent};
use metrics_exporter_prometheus::PrometheusBuilder;
use sqlx::{PgConnection, PgPool};
use tokio::net::TcpListener;
use tracing_subscriber::EnvFilter;

#[derive(serde::Deserialize)]
struct Deposit {
    account_id: i64,
    amount: i64,
}

#[idempotent(consumer = "deposits", key = header("event_id"), retention = "14 days")]
async fn credit(Json(deposit): Json<Deposit>, conn: &mut PgConnection) -> sqlx::Result<()> {
    sqlx::query(
        "INSERT INTO accounts (id, balance) VALUES ($1, $2)
         ON CONFLICT (id) DO UPDATE SET balance = accounts.balance + excluded.balance",
    )
    .bind(deposit.account_id)
    .bind(deposit.amount)
    .execute(conn)
    .await?;
    Ok(())
}

#[tokio::main]
async fn main() -> Result<(), BoxError> {
    let filter = EnvFilter::try_from_default_env().unwrap_or_else(|_| "info".into());
    tracing_subscriber::fmt().with_env_filter(filter).init();
    // Probes and Prometheus connect from outside a container. Elsewhere, set BIND_ADDRESS=127.0.0.1.
    let address = setting("BIND_ADDRESS", IpAddr::from([0, 0, 0, 0]))?;
    PrometheusBuilder::new().with_http_listener((address, setting("METRICS_PORT", 9000)?)).install()?;

    let pool = PgPool::connect(&env::var("DATABASE_URL")?).await?;
    handstamp::migrate(&pool).await?;
    sqlx::migrate!().run(&pool).await?;

    // TLS and SASL settings come from the environment too.
    let kafka = Kafka::from_env()?.partitioner(Partitioner::Java);
    let worker = Worker::builder(pool).kafka(kafka).consume::<credit>("wallet.deposits");
    // `/livez` for restarts, `/readyz` for roll-outs.
    let health = worker.health().routes();
    let listener = TcpListener::bind((address, setting("HEALTH_PORT", 8080)?)).await?;
    tokio::spawn(async { axum::serve(listener, health).await });

    // Runs until SIGTERM. Messages in flight then commit or are redelivered.
    Ok(worker.run().await?)
}

fn setting<T: FromStr>(variable: &str, default: T) -> Result<T, BoxError> {
    env::var(variable)
        .map_or(Ok(default), |value| value.parse().map_err(|_| format!("invalid {variable}: {value}").into()))
}

#[cfg(test)]
mod tests {
    use handstamp::Message;
    use handstamp::testing::torture;

    use super::*;

    #[sqlx::test]
    async fn each_deposit_is_credited_once_whatever_happens(pool: PgPool) -> Result<(), BoxError> {
        let payload = r#"{"account_id": 7, "amount": 5}"#;
        let deposit = |id| Message::builder().header("event_id", id).payload(payload).build();
        let balances = async || {
            let rows = sqlx::query_as::<_, (i64, i64)>("SELECT id, balance FROM accounts").fetch_all(&pool);
            rows.await.expect("the table is there")
        };
        torture::<credit>(&pool, &[deposit("a"), deposit("b")], balances).await?;
        assert_eq!(balances().await, [(7, 10)]);
        Ok(())
    }
}
