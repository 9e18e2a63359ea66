//! Pays sellers through a provider that takes idempotency keys. Each payout ends once, as paid, failed or cancelled.
//!
//! A payout whose calls all go unanswered stays pending, as a dead letter. Replay that once the provider is back.
//!
//! Set `DATABASE_URL`, then: `cargo run -p examples --example payouts`
//!
//! ```sh
//! curl -X PUT localhost:8080/runs/may --json '[{"id": "a", "cents": 500}, {"id": "b", "cents": 0},
//!                                             {"id": "c", "cents": 700, "delay_seconds": 3600}]'
//! curl localhost:8080/payouts/b             # failed
//! curl -X DELETE localhost:8080/payouts/c
//! curl localhost:8080/runs/may              # soon "1 cancelled, 1 failed, 1 paid"
//! ```
//!
//! `LISTEN` sets another address. The routes have no authentication.

use std::env;
use std::time::Duration;

use axum::extract::{self, Path};
use axum::http::StatusCode;
use axum::response::{IntoResponse, Response};
use axum::routing::get;
use handstamp::{
    BoxError, Effects, Job, JobCancellation, JobFailure, JobRef, Json, Outbox, State, Timer, Worker,
    idempotent, postpone, reject, retry_after,
};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use sqlx::{PgConnection, PgPool};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};

const TABLES: &str = "
    CREATE TABLE IF NOT EXISTS payout_runs (id text PRIMARY KEY, summary text);
    CREATE TABLE IF NOT EXISTS payouts (id text PRIMARY KEY, run text NOT NULL, state text NOT NULL)";
const END_PAYOUT: &str = "UPDATE payouts SET state = $2 WHERE id = $1";

#[derive(Deserialize, Serialize)]
struct Payout {
    id: String,
    cents: u64,
    delay_seconds: Option<u64>,
}

#[idempotent(
    consumer = "payouts", key = job_id, workers = 4, attempts = 3, retry_for = off, on_dead = record_failure,
    effect = lease("30 seconds"), on_unknown = retry
)]
async fn pay(
    Json(payout): Json<Payout>,
    State(provider): State<Provider>,
    fx: &mut Effects,
) -> Result<(), BoxError> {
    match provider.transfer(&payout, &fx.call().idempotency_key).await?.trim() {
        "paid" => {
            fx.execute(END_PAYOUT, (payout.id, "paid".to_owned()));
            Ok(())
        }
        "declined" => Err(reject("the provider declined the payout").into()),
        "busy" => Err(retry_after(Duration::from_millis(500), "the provider is busy").into()),
        other => Err(format!("the provider answered {other:?}").into()),
    }
}

#[idempotent(consumer = "failed-payouts", key = job_id)]
async fn record_failure(
    Json(payout): Json<Payout>,
    failure: JobFailure,
    conn: &mut PgConnection,
) -> sqlx::Result<()> {
    let state = match failure.reason.as_str() {
        // By an operator. The route below submits no failure job.
        "cancelled" => "cancelled",
        _ => "failed",
    };
    sqlx::query(END_PAYOUT).bind(payout.id).bind(state).execute(conn).await.map(drop)
}

#[idempotent(consumer = "payout-summaries", key = job_id)]
async fn summarize(Json(run): Json<String>, conn: &mut PgConnection) -> Result<(), BoxError> {
    let select = "SELECT state, count(*) FROM payouts WHERE run = $1 GROUP BY state ORDER BY state";
    let counts: Vec<(String, i64)> = sqlx::query_as(select).bind(&run).fetch_all(&mut *conn).await?;
    if counts.iter().any(|(state, _)| state == "pending") {
        return Err(postpone(Duration::from_secs(3)).into());
    }
    let parts: Vec<_> = counts.iter().map(|(state, count)| format!("{count} {state}")).collect();
    let update = "UPDATE payout_runs SET summary = $2 WHERE id = $1";
    sqlx::query(update).bind(run).bind(parts.join(", ")).execute(conn).await?;
    Ok(())
}

#[derive(Clone)]
struct App {
    pool: PgPool,
    outbox: Outbox,
}

async fn start_run(
    app: extract::State<App>,
    Path(run): Path<String>,
    axum::Json(payouts): axum::Json<Vec<Payout>>,
) -> Result<StatusCode, ApiError> {
    let mut tx = app.pool.begin().await?;
    sqlx::query("INSERT INTO payout_runs (id) VALUES ($1)").bind(&run).execute(&mut *tx).await?;
    for payout in payouts {
        let insert = "INSERT INTO payouts (id, run, state) VALUES ($1, $2, 'pending')";
        sqlx::query(insert).bind(&payout.id).bind(&run).execute(&mut *tx).await?;
        let job = Job::new::<pay>(&payout).id(&payout.id);
        match payout.delay_seconds.map(Duration::from_secs) {
            Some(delay) => app.outbox.schedule(&mut tx, Timer::after(delay, job)).await?,
            None => app.outbox.submit(&mut tx, job).await?,
        };
    }
    app.outbox.submit(&mut tx, Job::new::<summarize>(&run)).await?;
    tx.commit().await?;
    Ok(StatusCode::CREATED)
}

async fn show_run(app: extract::State<App>, Path(run): Path<String>) -> Result<axum::Json<Value>, ApiError> {
    let select = "SELECT summary FROM payout_runs WHERE id = $1";
    let summary: Option<String> = sqlx::query_scalar(select).bind(run).fetch_one(&app.pool).await?;
    Ok(axum::Json(json!({ "summary": summary })))
}

async fn show_payout(
    app: extract::State<App>,
    Path(id): Path<String>,
) -> Result<axum::Json<Value>, ApiError> {
    let mut conn = app.pool.acquire().await?;
    let select = "SELECT state FROM payouts WHERE id = $1";
    let state: String = sqlx::query_scalar(select).bind(&id).fetch_one(&mut *conn).await?;
    let job = app.outbox.job_status(&mut *conn, JobRef::new::<pay>(id)).await?;
    // `last_error` can contain SQL or the provider's response, so it is not for clients.
    let job = job.map(|job| json!({ "state": job.state, "attempts": job.attempts }));
    Ok(axum::Json(json!({ "state": state, "job": job })))
}

async fn cancel_payout(app: extract::State<App>, Path(id): Path<String>) -> Result<StatusCode, ApiError> {
    let mut tx = app.pool.begin().await?;
    // Lock the payout before the job, as the handler does. An early return rolls this back.
    sqlx::query(END_PAYOUT).bind(&id).bind("cancelled").execute(&mut *tx).await?;
    match app.outbox.cancel_job(&mut tx, JobRef::new::<pay>(&id)).await? {
        JobCancellation::Cancelled => {}
        JobCancellation::TooLate(_) => return Ok(StatusCode::CONFLICT),
        JobCancellation::NotFound => return Ok(StatusCode::NOT_FOUND),
    }
    tx.commit().await?;
    Ok(StatusCode::NO_CONTENT)
}

struct ApiError(StatusCode);

impl From<sqlx::Error> for ApiError {
    fn from(error: sqlx::Error) -> Self {
        Self(match error {
            sqlx::Error::RowNotFound => StatusCode::NOT_FOUND,
            sqlx::Error::Database(error) if error.is_unique_violation() => StatusCode::CONFLICT,
            error => {
                tracing::error!(%error, "a request failed");
                StatusCode::INTERNAL_SERVER_ERROR
            }
        })
    }
}

impl IntoResponse for ApiError {
    fn into_response(self) -> Response {
        self.0.into_response()
    }
}

/// Stands in for your provider's client. It sends a line of JSON to the address in `PROVIDER`, or simulates the answer.
#[derive(Clone)]
struct Provider(Option<String>);

impl Provider {
    async fn transfer(&self, payout: &Payout, key: &str) -> Result<String, BoxError> {
        let Some(address) = &self.0 else {
            return Ok(if payout.cents == 0 { "declined" } else { "paid" }.to_owned());
        };
        let request = json!({ "id": payout.id, "cents": payout.cents, "idempotency_key": key });
        let (request, mut answer) = (format!("{request}\n"), String::new());
        let mut stream = TcpStream::connect(address.as_str()).await?;
        stream.write_all(request.as_bytes()).await?;
        stream.read_to_string(&mut answer).await?;
        Ok(answer)
    }
}

#[tokio::main]
async fn main() -> Result<(), BoxError> {
    tracing_subscriber::fmt::init();
    let pool = PgPool::connect(&env::var("DATABASE_URL")?).await?;
    sqlx::raw_sql(TABLES).execute(&pool).await?;
    handstamp::migrate(&pool).await?;
    let mut worker = Worker::builder(pool.clone())
        .consume_enqueued::<record_failure>()
        .consume_enqueued::<summarize>()
        .state(Provider(env::var("PROVIDER").ok()))
        .consume_enqueued::<pay>();
    let routes: axum::Router = axum::Router::new()
        .route("/runs/{run}", get(show_run).put(start_run))
        .route("/payouts/{id}", get(show_payout).delete(cancel_payout))
        .with_state(App { pool, outbox: worker.outbox() });
    let listener = TcpListener::bind(env::var("LISTEN").as_deref().unwrap_or("127.0.0.1:8080")).await?;
    println!("listening on {}", listener.local_addr()?);
    Ok(worker.run_with(|shutdown| axum::serve(listener, routes).with_graceful_shutdown(shutdown)).await?)
}
