//! Requests, jobs and timers with `Effects`, external calls and concurrent writers.

use std::sync::Arc;
use std::time::Duration;

use handstamp::testing::{enqueued, register};
use handstamp::{
    BoxError, Effects, Job, Json, Reply, State, Timer, TimerName, Worker, idempotent, postpone, respond,
};
use handstamp_tests::Running;

use super::both::handlers::Gate;
use super::both::jobs::{Calls, called, header, submit};
use super::both::requests::{repeated, request};
use super::both::timers::{HOUR, OUTBOX, job, note, notes, prepared, skip_an_hour};
use super::both::until_count;
use super::{effects, new_database};
use handstamp_inbox::timers::fire;

#[idempotent(consumer = "orders", key = idempotency_key)]
fn order(Json(plan): Json<String>, fx: &mut Effects) -> Result<Reply, BoxError> {
    let reply = Reply::new(201).json(&plan)?;
    fx.submit(job("now"));
    fx.cancel_timer(TimerName::job::<note>("kept"));
    for name in ["kept", "cancelled"] {
        fx.schedule(Timer::after(HOUR, job(name)).name(name));
    }
    fx.cancel_timer(TimerName::job::<note>("cancelled"));
    fx.execute("INSERT INTO effect (event) VALUES (nullif($1, ''))", (plan,));
    Ok(reply)
}

#[tokio::test]
async fn recorded_steps_run_in_order_and_commit_with_the_reply() {
    let database = prepared().await;
    assert!(respond::<order>(&database.pool, request("a", "")).await.status >= 400);
    let first = respond::<order>(&database.pool, request("a", "basic")).await;
    assert_eq!(respond::<order>(&database.pool, request("a", "basic")).await, repeated(first));
    skip_an_hour(&database).await;
    assert_eq!(effects(&database).await, ["basic"]);
    assert_eq!(notes(&database).await, ["now", "kept"]);
}

#[idempotent(consumer = "charges", key = header("event_id"), effect = lease("60 seconds"), on_unknown = park, workers = 2)]
async fn charge(State(gate): State<Gate>, fx: &mut Effects) -> Result<(), BoxError> {
    gate.entered.add_permits(1);
    gate.go.acquire().await?.forget();
    fx.execute("INSERT INTO effect (event) VALUES ('charged')", ());
    Ok(())
}

#[tokio::test]
async fn workers_make_their_calls_concurrently() {
    let (database, gate) = (new_database().await, Gate::new());
    register::<charge>(&database.pool).await.unwrap();
    for _ in 0..3 {
        submit(&database, Job::new::<charge>(&())).await;
    }
    let worker = Running::start(
        Worker::builder(database.pool.clone()).state(gate.clone()).consume_enqueued::<charge>(),
    );
    gate.wait_until_entered().await;
    gate.wait_until_entered().await;
    until_count(&database, "{leases}", 2).await;
    gate.go.add_permits(3);
    until_count(&database, "effect", 3).await;
    worker.stop().await.unwrap();
}

#[idempotent(
    consumer = "refunds",
    key = header("event_id"),
    effect = lease("60 seconds"),
    on_unknown = park,
    attempts = 1, retry_for = off, breaker = off,
    forward = ["tenant"]
)]
async fn refund(State(calls): State<Calls>, fx: &mut Effects) -> Result<(), BoxError> {
    tokio::task::yield_now().await;
    fx.execute("INSERT INTO effect (event) VALUES ('refunded')", ());
    fx.submit(job("receipt"));
    if called(&calls, format!("{:?}", fx.call())) == 1 { Err(postpone(HOUR).into()) } else { Ok(()) }
}

#[tokio::test]
async fn a_postponed_call_is_made_again_as_if_for_the_first_time() {
    let (database, calls) = (prepared().await, Calls::default());
    register::<refund>(&database.pool).await.unwrap();
    submit(&database, Job::new::<refund>(&()).header("tenant", "a")).await;
    let worker = Running::start(
        Worker::builder(database.pool.clone()).state(Arc::clone(&calls)).consume_enqueued::<refund>(),
    );
    until_count(&database, "{timers}", 1).await;
    skip_an_hour(&database).await;
    until_count(&database, "effect", 1).await;
    worker.stop().await.unwrap();
    let receipts = enqueued::<note>(&database.pool).await.unwrap();
    assert_eq!(receipts.iter().map(|receipt| header(receipt, "tenant")).collect::<Vec<_>>(), ["a"]);
    let calls = calls.lock().unwrap();
    assert_eq!(calls[..1], calls[1..]);
}

#[tokio::test]
async fn an_open_cancellation_delays_only_its_own_timer() {
    let database = prepared().await;
    for name in ["a", "b"] {
        let timer = Timer::after(Duration::ZERO, job(name)).name(name);
        OUTBOX.schedule(&mut *database.pool.acquire().await.unwrap(), timer).await.unwrap();
    }
    let mut transaction = database.pool.begin().await.unwrap();
    assert_eq!(
        OUTBOX.cancel_timer(&mut transaction, TimerName::job::<note>("a")).await.unwrap(),
        handstamp::JobCancellation::Cancelled
    );
    fire(&database.pool, 0).await.unwrap();
    transaction.rollback().await.unwrap();
    fire(&database.pool, 0).await.unwrap();
    assert_eq!(notes(&database).await, ["b", "a"]);
}
