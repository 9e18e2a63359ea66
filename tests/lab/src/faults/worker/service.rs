//! The handlers that need no broker: enqueued jobs and a webhook.

use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};

use anyhow::Result;
use axum::Router;
use axum::routing::post;
use handstamp::{BoxError, Inbox, Json, Signature, WorkerBuilder, idempotent, webhook};
use sqlx::{PgConnection, PgPool, Postgres};
use tokio::net::UnixListener;

use super::dependency::Dependency;
use super::deposit::Deposit;

/// One in this many jobs and webhooks fails while the dependency is down.
const DEPENDENT_EVERY: i64 = 3;

static IS_RUNNING: AtomicBool = AtomicBool::new(false);

/// A worker's jobs and webhook endpoint.
pub struct Service;

impl Service {
    /// The handlers' effects. No constraint prevents duplicates.
    pub const TABLES: &str =
        "CREATE TABLE jobs (number int8 NOT NULL); CREATE TABLE webhooks (number int8 NOT NULL)";
    /// The key of the webhooks' signatures.
    pub const SECRET: &str = "laboratory";
    /// A deposit enqueues a job if its account, modulo this, is 1.
    pub const JOB_MODULUS: i64 = 5;

    /// Returns where a process accepts webhooks. Unlike a port, no other program takes it over after a kill.
    pub fn socket(folder: &Path, process: u32) -> PathBuf {
        folder.join(process.to_string())
    }

    /// Serves the webhook on `pool`, and adds both handlers to the worker.
    pub fn start(
        worker: WorkerBuilder<Postgres, ()>,
        pool: &PgPool,
        sockets: &Path,
    ) -> Result<WorkerBuilder<Postgres, ()>> {
        let listener = UnixListener::bind(Self::socket(sockets, std::process::id()))?;
        let routes =
            Router::new().route("/", post(webhook::<receive>(pool, Signature::github(Self::SECRET))));
        tokio::spawn(axum::serve(listener, routes).into_future());
        IS_RUNNING.store(true, Ordering::Relaxed);
        Ok(worker.consume_enqueued::<job>().consume_enqueued::<receive>())
    }

    /// Enqueues the deposit's job, if it has one and this process runs jobs.
    pub async fn enqueue(deposit: &Deposit, inbox: &mut Inbox<Postgres>) -> sqlx::Result<()> {
        if IS_RUNNING.load(Ordering::Relaxed) && deposit.account % Self::JOB_MODULUS == 1 {
            inbox.enqueue("jobs", &deposit.event).await?;
        }
        Ok(())
    }
}

#[idempotent(consumer = "jobs", key = header("event_id"))]
async fn job(Json(number): Json<i64>, connection: &mut PgConnection) -> Result<(), BoxError> {
    apply("INSERT INTO jobs VALUES ($1)", number, connection).await
}

#[idempotent(consumer = "webhooks", key = header("event-id"))]
async fn receive(Json(number): Json<i64>, connection: &mut PgConnection) -> Result<(), BoxError> {
    apply("INSERT INTO webhooks VALUES ($1)", number, connection).await
}

async fn apply(insert: &'static str, number: i64, connection: &mut PgConnection) -> Result<(), BoxError> {
    sqlx::query(insert).bind(number).execute(&mut *connection).await?;
    if number % DEPENDENT_EVERY == 0 && !Dependency::is_up(connection).await? {
        return Err("the dependency is unavailable".into());
    }
    Ok(())
}
