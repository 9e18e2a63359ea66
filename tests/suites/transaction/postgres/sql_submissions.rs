//! SQL compares a submission as Rust does, and concurrent submissions of an id agree.

use handstamp::testing::run_pending;
use handstamp::{
    BoxError, Effects, Job, Json, Outbox, Record, ResubmissionRefused, Worker, apply, idempotent, reject,
};
use serde_json::{Value, json};
use sqlx::Postgres;

use super::both::number;
use super::{execute, new_database};
use crate::database::Database;
use crate::messages::message;

static OUTBOX: Outbox = Outbox::without_relay();

#[idempotent(consumer = "invoices", key = job_id, volatile = ["/sent_at", "/lines/0/at"])]
fn invoice(Json(invoice): Json<Value>, _: &mut Effects) -> Result<(), BoxError> {
    if invoice["cents"] == 0 { Err(reject("empty").into()) } else { Ok(()) }
}

#[idempotent(consumer = "notes", key = job_id)]
fn note(_: Json<Value>, _: &mut Effects) -> Result<(), BoxError> {
    Ok(())
}

async fn run(database: &Database<Postgres>) -> usize {
    run_parking(database, 0).await
}

async fn run_parking(database: &Database<Postgres>, parked: usize) -> usize {
    let worker =
        Worker::builder(database.pool.clone()).consume_enqueued::<invoice>().consume_enqueued::<note>();
    run_pending(&worker).expect_parked(parked).await.unwrap()
}

fn contents(cents: u32, at: u32) -> Value {
    json!({ "cents": cents, "sent_at": at, "é\n": [1.5, -0.000_000_57, 1e-6, 5e-7, 1.25e22, 0, null, {}], "lines": [{ "sku": "\"a\"", "at": at }] })
}

/// Returns the name of the constraint that refuses the job.
async fn submit(
    database: &Database<Postgres>,
    consumer: &str,
    payload: Value,
    headers: Option<Value>,
) -> Option<String> {
    let mut answers = Vec::new();
    for run_at in [Some("tomorrow"), None] {
        let mut transaction = database.pool.begin().await.unwrap();
        let call =
            sqlx::query("SELECT handstamp.submit($1, $2::jsonb, 'a', NULL, $3::jsonb, $4::timestamptz)");
        let call = call
            .bind(consumer)
            .bind(payload.to_string())
            .bind(headers.as_ref().map(Value::to_string))
            .bind(run_at);
        let error = call.execute(&mut *transaction).await.err();
        answers.push(
            error.map(|error| error.as_database_error().unwrap().constraint().expect("a refusal").to_owned()),
        );
        if run_at.is_none() {
            transaction.commit().await.unwrap();
        }
    }
    assert_eq!(answers[0], answers[1]);
    answers.remove(0)
}

#[tokio::test]
async fn sql_repeats_a_job_that_rust_submitted_and_refuses_another() {
    for (consumer, later) in [("invoices", 2), ("notes", 1)] {
        for has_headers in [false, true] {
            let database = new_database().await;
            run(&database).await;
            let job = Job::untyped(consumer, &contents(100, 1)).id("a");
            let job = if has_headers { job.header("tenant", "a").header("locale", "de") } else { job };
            OUTBOX.submit(&mut *database.pool.acquire().await.unwrap(), job).await.unwrap();
            let headers = |tenant| {
                has_headers.then(|| json!({ "locale": "de", "tenant": tenant, "TraceParent": "00" }))
            };
            let reused = Some("job_id_reused".to_owned());
            for runs in [1, 0] {
                assert_eq!(submit(&database, consumer, contents(100, later), headers("a")).await, None);
                assert_eq!(submit(&database, consumer, contents(250, 1), headers("a")).await, reused);
                if has_headers {
                    assert_eq!(submit(&database, consumer, contents(100, 1), headers("b")).await, reused);
                }
                assert_eq!(run(&database).await, runs);
            }
        }
    }
}

#[tokio::test]
async fn sql_runs_a_failed_job_again_only_by_name() {
    let database = new_database().await;
    run(&database).await;
    assert_eq!(submit(&database, "invoices", contents(0, 1), None).await, None);
    assert_eq!(run_parking(&database, 1).await, 1);
    assert_eq!(submit(&database, "invoices", contents(0, 1), None).await.unwrap(), "job_has_ended");
    for is_due in [1, 0] {
        assert_eq!(
            number(&database, "SELECT handstamp.retry_job('invoices', 'a')::int4::int8").await,
            is_due
        );
    }
    assert_eq!(run_parking(&database, 1).await, 1);
}

#[tokio::test]
async fn of_two_concurrent_submissions_of_an_id_one_is_refused() {
    let database = new_database().await;
    run(&database).await;
    let job = |tenant| Job::untyped("notes", &42).id("a").header("tenant", tenant);
    let mut first = database.pool.begin().await.unwrap();
    OUTBOX.submit(&mut first, job("a")).await.unwrap();
    let second = async { OUTBOX.submit(&mut *database.pool.acquire().await.unwrap(), job("b")).await };
    let commit = async {
        let waiting = "SELECT count(*) FROM pg_stat_activity WHERE wait_event_type = 'Lock' AND datname = current_database()";
        while number(&database, waiting).await == 0 {
            tokio::task::yield_now().await;
        }
        first.commit().await.unwrap();
    };
    assert!(ResubmissionRefused::of(&tokio::join!(second, commit).0.unwrap_err()).is_some());
}

#[idempotent(consumer = "orders", key = header("event_id"))]
fn order(fx: &mut Effects) -> Result<(), BoxError> {
    fx.submit(Job::untyped("notes", &1).id("a"));
    fx.schedule(handstamp::Timer::after(
        std::time::Duration::from_hours(1),
        Job::untyped("notes", &1).id("a"),
    ));
    Ok(())
}

#[tokio::test]
async fn a_recorded_job_that_is_refused_is_parked() {
    let database = new_database().await;
    run(&database).await;
    submit(&database, "notes", json!(2), None).await;
    apply::<order>(&database.pool, &message("a")).await.unwrap();
    assert_eq!(run(&database).await, 1);
    assert_eq!(
        number(&database, "SELECT count(*) FROM {dead_letters} WHERE reason = 'collision' AND payload = '1'")
            .await,
        2
    );
}

#[idempotent(consumer = "changes", key = header("event_id"))]
async fn change(inbox: &mut handstamp::Inbox<Postgres>) -> Result<(), BoxError> {
    inbox.publish(Record::to("orders").key("7").payload("last")).await?;
    // Stands for another transaction, which publishes while this one waits for the order's row.
    sqlx::query("SELECT handstamp.publish('orders', 'first'::bytea, '7')").execute(&mut **inbox).await?;
    Ok(())
}

#[tokio::test]
async fn a_handlers_events_follow_its_statements() {
    let database = new_database().await;
    apply::<change>(&database.pool, &message("a")).await.unwrap();
    execute(&database, "DELETE FROM {outbox} WHERE id < (SELECT max(id) FROM {outbox})").await;
    assert_eq!(number(&database, "SELECT count(*) FROM {outbox} WHERE payload = 'last'").await, 1);
}
