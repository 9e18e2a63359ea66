//! The worker of `lab soak --source`. It prints each delivery, and its readiness every half second.

use std::path::Path;
use std::time::Duration;

use anyhow::{Result, ensure};
use handstamp::{Json, Source, Worker, idempotent};
use handstamp_brokers::variable;
use serde_json::Value;
use sqlx::{PgConnection, PgPool};
use tokio::time::sleep;

use crate::kill::Observed;

#[idempotent(consumer = "soak", key = header("event_id"))]
async fn in_order(Json(event): Json<Value>, conn: &mut PgConnection) -> Result<()> {
    apply(&event, conn).await
}

#[idempotent(consumer = "soak", key = header("event_id"), order = key)]
async fn by_key(Json(event): Json<Value>, conn: &mut PgConnection) -> Result<()> {
    apply(&event, conn).await
}

async fn apply(event: &Value, conn: &mut PgConnection) -> Result<()> {
    ensure!(variable("SOAK_BAD_DEPLOY").is_err(), "this version cannot process any event");
    ensure!(!Path::new(&variable("SOAK_OUTAGE_FILE")?).exists(), "the other service is down");
    if event["crashes"] == true {
        std::process::abort();
    }
    let insert = sqlx::query("INSERT INTO effects (event, account) VALUES ($1, $2)");
    insert.bind(event["number"].as_i64()).bind(event["account"].as_i64()).execute(conn).await?;
    Ok(())
}

pub async fn run(source: impl Source, pool: PgPool, orders_by_key: bool) -> Result<()> {
    let (worker, source) = (Worker::builder(pool), Observed { source, ack_delay: Duration::ZERO });
    let worker = if orders_by_key {
        worker.consume_from::<by_key>(source)
    } else {
        worker.consume_from::<in_order>(source)
    };
    let health = worker.health();
    tokio::spawn(async move {
        loop {
            println!("{}", if health.is_ready() { "ready" } else { "unready" });
            sleep(Duration::from_millis(500)).await;
        }
    });
    Ok(worker.run().await?)
}
