//! Handlers leave the pool a connection, so that one that also reads through the pool finishes.

use std::time::Duration;

use axum::Router;
use axum::body::Body;
use axum::routing::post;
use futures_util::future::{join_all, join3};
use handstamp::testing::{register, sign_webhook};
use handstamp::{
    BoxError, Disposition, Effects, EventId, Job, Reply, Signature, State, Worker, apply, apply_with_state,
    idempotent, respond_with_state, webhook_with_state,
};
use handstamp_ops::Intervals;
use handstamp_tests::Running;
use sqlx::postgres::PgPoolOptions;
use sqlx::{PgConnection, PgPool, Postgres};
use tower::ServiceExt as _;

use super::both::handlers::{Gate, record};
use super::both::requests::request;
use super::both::timers::OUTBOX;
use super::both::until_count;
use super::{effects, new_database};
use crate::database::{Database, server};
use crate::messages::message;

const BURST: usize = 20;

fn pool_of(database: &Database<Postgres>, connections: u32, wait: Duration) -> PgPool {
    let options = PgPoolOptions::new().max_connections(connections).acquire_timeout(wait);
    options.connect_lazy_with(server().database(database.name()))
}

/// Reads through the pool, once the other handlers of a burst have had time to take their connections.
async fn read_and_record(pool: &PgPool, conn: &mut PgConnection) -> sqlx::Result<()> {
    tokio::time::sleep(Duration::from_millis(100)).await;
    sqlx::query("SELECT").execute(pool).await?;
    record("", conn).await
}

#[idempotent(consumer = "reads", key = header("event_id"))]
async fn reads(State(pool): State<PgPool>, conn: &mut PgConnection) -> sqlx::Result<()> {
    read_and_record(&pool, conn).await
}

#[idempotent(consumer = "reading-requests", key = idempotency_key)]
async fn reading_request(State(pool): State<PgPool>, conn: &mut PgConnection) -> sqlx::Result<Reply> {
    read_and_record(&pool, conn).await.map(|()| Reply::new(200))
}

#[idempotent(consumer = "reading-jobs", key = header("event_id"), workers = 4, batch = 1)]
async fn reading_job(State(pool): State<PgPool>, conn: &mut PgConnection) -> sqlx::Result<()> {
    read_and_record(&pool, conn).await
}

#[tokio::test]
async fn a_burst_on_every_path_finishes_beside_a_worker() {
    let database = new_database().await;
    let pool = &pool_of(&database, 8, Duration::from_secs(30));
    register::<reading_job>(pool).await.unwrap();
    let jobs = vec![Job::new::<reading_job>(&()); BURST];
    OUTBOX.submit_all(&mut *pool.acquire().await.unwrap(), jobs).await.unwrap();
    let worker =
        Running::start(Worker::builder(pool.clone()).state(pool.clone()).consume_enqueued::<reading_job>());
    until_count(&database, "(SELECT FROM effect LIMIT 1) AS first", 1).await;

    let signature = Signature::github("hush").expect("a usable secret");
    let app: Router =
        Router::new().route("/", post(webhook_with_state::<reads>(pool, pool, signature.clone())));
    let webhooks = (0..BURST).map(async |number| {
        let mut request = axum::http::Request::post("/").body(Body::from("{}")).unwrap();
        *request.headers_mut() = sign_webhook(&signature, "{}");
        request.headers_mut().insert("event_id", number.into());
        assert_eq!(app.clone().oneshot(request).await.unwrap().status(), 200);
    });
    let requests = (0..BURST).map(async |number| {
        let reply = respond_with_state::<reading_request>(pool, pool, request(&number.to_string(), "")).await;
        assert_eq!(reply.status, 200);
    });
    let calls = (0..BURST).map(async |number| {
        apply_with_state::<reads>(pool, pool, &message(&format!("call-{number}"))).await.unwrap();
    });
    join3(join_all(requests), join_all(webhooks), join_all(calls)).await;
    until_count(&database, "effect", (4 * BURST).try_into().unwrap()).await;
    worker.stop().await.unwrap();
}

#[tokio::test]
async fn a_burst_takes_back_the_connections_that_an_idle_worker_keeps() {
    let database = new_database().await;
    let pool = &pool_of(&database, 8, Duration::from_secs(30));
    register::<reading_job>(pool).await.unwrap();
    let jobs = vec![Job::new::<reading_job>(&()); BURST];
    OUTBOX.submit_all(&mut *pool.acquire().await.unwrap(), jobs).await.unwrap();
    // The worker returns its idle connections only when it inspects itself.
    let never = Intervals { inspect: Duration::from_hours(1), ..Intervals::default() };
    let worker = Worker::builder(pool.clone()).state(pool.clone()).consume_enqueued::<reading_job>();
    let worker = Running::with_intervals(worker, never);
    until_count(&database, "effect", BURST.try_into().unwrap()).await;
    join_all((0..BURST).map(async |number| {
        apply_with_state::<reads>(pool, pool, &message(&format!("call-{number}"))).await.unwrap();
    }))
    .await;
    worker.stop().await.unwrap();
}

#[idempotent(consumer = "wide-jobs", key = header("event_id"), workers = 6, batch = 1)]
async fn wide_job(State((pool, gate)): State<(PgPool, Gate)>, conn: &mut PgConnection) -> sqlx::Result<()> {
    gate.entered.add_permits(1);
    gate.go.acquire().await.unwrap().forget();
    read_and_record(&pool, conn).await
}

#[tokio::test]
async fn a_worker_takes_back_the_connections_that_another_keeps() {
    let database = new_database().await;
    let pool = &pool_of(&database, 8, Duration::from_secs(30));
    register::<reading_job>(pool).await.unwrap();
    register::<wide_job>(pool).await.unwrap();
    let worker = || Worker::builder(pool.clone());
    let jobs = vec![Job::new::<reading_job>(&()); BURST];
    OUTBOX.submit_all(&mut *pool.acquire().await.unwrap(), jobs).await.unwrap();
    let never = Intervals { inspect: Duration::from_hours(1), ..Intervals::default() };
    let idle = Running::with_intervals(worker().state(pool.clone()).consume_enqueued::<reading_job>(), never);
    until_count(&database, "effect", BURST.try_into().unwrap()).await;
    let jobs = vec![Job::new::<wide_job>(&()); 6];
    OUTBOX.submit_all(&mut *pool.acquire().await.unwrap(), jobs).await.unwrap();
    let gate = Gate::new();
    let busy = Running::start(worker().state((pool.clone(), gate.clone())).consume_enqueued::<wide_job>());
    // All six hold a connection before any asks for a second one.
    for _ in 0..6 {
        gate.wait_until_entered().await;
    }
    gate.go.add_permits(6);
    let applied = until_count(&database, "effect", (BURST + 6).try_into().unwrap());
    tokio::time::timeout(Duration::from_secs(20), applied).await.unwrap();
    busy.stop().await.unwrap();
    idle.stop().await.unwrap();
}

#[idempotent(consumer = "calls", key = header("event_id"), effect = lease("60 seconds"), on_unknown = retry)]
async fn leased(fx: &mut Effects) -> Result<(), BoxError> {
    tokio::task::yield_now().await;
    fx.execute("INSERT INTO effect (event) SELECT '' FROM pg_advisory_xact_lock_shared($1)", (7_i64,));
    Ok(())
}

#[tokio::test]
async fn external_calls_that_wait_for_a_lock_leave_connections_to_other_routes() {
    let database = new_database().await;
    register::<leased>(&database.pool).await.unwrap();
    let pool = &pool_of(&database, 4, Duration::from_secs(30));
    let mut holder = database.pool.begin().await.unwrap();
    sqlx::query("SELECT pg_advisory_xact_lock(7)").execute(&mut *holder).await.unwrap();
    let calls =
        (0..8).map(async |number| apply::<leased>(pool, &message(&number.to_string())).await.unwrap());
    let other = async {
        let waiting = "pg_stat_activity WHERE datname = current_database() AND wait_event = 'advisory'";
        until_count(&database, &format!("(SELECT FROM {waiting} LIMIT 3) AS first"), 3).await;
        tokio::time::sleep(Duration::from_millis(200)).await;
        let count = sqlx::query_scalar(sqlx::AssertSqlSafe(format!("SELECT count(*) FROM {waiting}")));
        let found: i64 = count.fetch_one(pool).await.unwrap();
        holder.commit().await.unwrap();
        assert_eq!(found, 3);
    };
    tokio::join!(join_all(calls), other);
}

#[idempotent(consumer = "waits", key = header("event_id"))]
async fn waits(State(gate): State<Gate>, conn: &mut PgConnection) -> sqlx::Result<()> {
    gate.entered.add_permits(1);
    gate.go.acquire().await.unwrap().forget();
    record("", conn).await
}

#[tokio::test]
async fn slow_calls_leave_connections_to_other_routes_and_the_excess_is_told_why() {
    let database = new_database().await;
    register::<waits>(&database.pool).await.unwrap();
    let (pool, gate) = (&pool_of(&database, 4, Duration::from_secs(3)), &Gate::new());
    let call = async |event| apply_with_state::<waits>(pool, gate, &message(event)).await;
    let others = async {
        gate.entered.acquire_many(3).await.unwrap().forget();
        let excess = tokio::select! {
            excess = call("d") => excess.unwrap_err(),
            _ = gate.entered.acquire() => panic!("a fourth call took the last connection"),
        };
        assert!(excess.is_retryable() && excess.to_string().contains("`max_connections`"), "{excess}");
        sqlx::query("SELECT").execute(pool).await.unwrap();
        gate.go.add_permits(3);
    };
    let (results, ()) = tokio::join!(join_all(["a", "b", "c"].map(&call)), others);
    assert!(results.iter().all(Result::is_ok), "{results:?}");
}

#[idempotent(consumer = "inner", key = header("event_id"))]
async fn inner(conn: &mut PgConnection) -> sqlx::Result<()> {
    record("inner", conn).await
}

#[idempotent(consumer = "outer", key = header("event_id"))]
async fn outer(
    EventId(id): EventId,
    State(pool): State<PgPool>,
    conn: &mut PgConnection,
) -> Result<(), BoxError> {
    apply::<inner>(&pool, &message(&id)).await?;
    Ok(record("outer", conn).await?)
}

#[tokio::test]
async fn a_handler_can_apply_a_message_on_the_last_connection() {
    let database = new_database().await;
    let pool = &pool_of(&database, 2, Duration::from_secs(10));
    let call = async |event| apply_with_state::<outer>(pool, pool, &message(event)).await.unwrap();
    assert_eq!(join_all(["a", "b"].map(call)).await, [Disposition::Applied; 2]);
    assert_eq!(effects(&database).await, ["inner", "outer", "inner", "outer"]);
}

#[idempotent(consumer = "starved", key = header("event_id"), timeout = "1 second")]
async fn starved(State(pool): State<PgPool>, conn: &mut PgConnection) -> sqlx::Result<()> {
    read_and_record(&pool, conn).await
}

#[tokio::test]
async fn a_handler_that_times_out_on_a_full_pool_names_the_pool() {
    let database = new_database().await;
    let pool = &pool_of(&database, 1, Duration::from_secs(30));
    let failure = apply_with_state::<starved>(pool, pool, &message("a")).await.unwrap_err().to_string();
    assert!(failure.contains("timed out") && failure.contains("no free connection"), "{failure}");
}
