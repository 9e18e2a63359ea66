//! A submission creates a job, repeats one exactly, or fails.

use handstamp::testing::{advance, register, run_pending};
use handstamp::{
    BoxError, Inbox, Job, JobCancellation, JobRef, Message, ResubmissionRefused, Timer, Worker, apply,
    idempotent, reject,
};
use serde_json::{Value, json};

use super::handlers::record;
use super::timers::{HOUR, OUTBOX, skip_an_hour};
use super::{Connection, Store, effects, new_database, number};
use crate::database::Database;
use crate::messages::message;

async fn book(job: &Message, conn: &mut Connection) -> Result<(), BoxError> {
    let invoice: Value = job.json()?;
    if invoice["cents"] == 0 {
        return Err(reject("empty").into());
    }
    let headers = job.headers();
    let tenant = String::from_utf8_lossy(headers.get_all("tenant").flatten().next().unwrap_or_default());
    Ok(record(&format!("{tenant} {}", invoice["cents"]), conn).await?)
}

macro_rules! handlers {
    ($($name:ident = $consumer:literal ($($options:tt)*);)*) => {$(
        #[idempotent(consumer = $consumer, $($options)*)]
        async fn $name(job: Message, conn: &mut Connection) -> Result<(), BoxError> {
            book(&job, conn).await
        }
    )*};
}

handlers! {
    plain = "plain" (key = job_id, retention = "7 days");
    by_tenant = "by-tenant" (key = (header("tenant"), header("event_id")));
    stamped = "stamped" (key = job_id, volatile = ["/sent_at"]);
    lenient = "lenient" (key = job_id, on_collision = skip);
}

#[idempotent(consumer = "renewals", key = job_id, retention = "7 days")]
async fn renew(inbox: &mut Inbox<Store>) -> sqlx::Result<()> {
    inbox.submit(Job::untyped("stamped", &json!({ "cents": 9 }))).await.map(drop)
}

async fn run(database: &Database<Store>) -> Vec<String> {
    run_parking(database, 0).await
}

async fn run_parking(database: &Database<Store>, parked: usize) -> Vec<String> {
    let worker =
        Worker::builder(database.pool.clone()).consume_enqueued::<plain>().consume_enqueued::<by_tenant>();
    let worker =
        worker.consume_enqueued::<stamped>().consume_enqueued::<lenient>().consume_enqueued::<renew>();
    run_pending(&worker).expect_parked(parked).await.unwrap();
    effects(database).await
}

async fn prepared() -> Database<Store> {
    let database = new_database().await;
    run(&database).await;
    database
}

fn invoice(consumer: &str, tenant: &str, cents: u32) -> Job {
    Job::untyped(consumer, &json!({ "cents": cents })).id("invoice-42").header("tenant", tenant)
}

/// Returns the refusal, which must be the same alone, in a list and as a timer.
async fn submit(database: &Database<Store>, job: Job) -> Option<String> {
    let refusal = |result: sqlx::Result<()>| {
        result
            .err()
            .map(|error| ResubmissionRefused::of(&error).unwrap_or_else(|| panic!("{error}")).to_string())
    };
    let mut transaction = database.pool.begin().await.unwrap();
    let delayed = refusal(OUTBOX.schedule(&mut transaction, Timer::after(HOUR, job.clone())).await.map(drop));
    transaction.rollback().await.unwrap();
    let mut transaction = database.pool.begin().await.unwrap();
    let listed =
        refusal(OUTBOX.submit_all(&mut transaction, [job.clone().id("other"), job.clone()]).await.map(drop));
    transaction.rollback().await.unwrap();
    let alone = refusal(OUTBOX.submit(&mut *database.pool.acquire().await.unwrap(), job).await.map(drop));
    assert_eq!((&listed, &delayed), (&alone, &alone));
    alone
}

async fn retry(database: &Database<Store>) -> bool {
    OUTBOX
        .retry_job(&mut *database.pool.acquire().await.unwrap(), JobRef::new::<plain>("invoice-42"))
        .await
        .unwrap()
}

#[tokio::test]
async fn an_id_is_refused_for_other_contents_while_it_waits_and_after_it_has_applied() {
    let database = prepared().await;
    assert_eq!(submit(&database, invoice("plain", "a", 100)).await, None);
    for _ in 0..2 {
        for other in
            [invoice("plain", "b", 100), invoice("plain", "a", 250), invoice("plain", "a", 100).key("k")]
        {
            assert!(submit(&database, other).await.unwrap().contains("use a new id"));
        }
        assert_eq!(submit(&database, invoice("plain", "a", 100).header("traceparent", "00-1")).await, None);
        assert_eq!(run(&database).await, ["a 100"]);
    }
    assert_eq!(number(&database, "SELECT count(*) FROM {dead_letters}").await, 0);
    assert!(!retry(&database).await);
}

#[tokio::test]
async fn two_tenants_share_an_id_if_the_key_has_the_tenant() {
    let database = prepared().await;
    for tenant in ["a", "b", "a"] {
        assert_eq!(submit(&database, invoice("by-tenant", tenant, 42)).await, None);
    }
    assert_eq!(number(&database, "SELECT count(*) FROM {dead_letters}").await, 2);
    assert_eq!(run(&database).await, ["a 42", "b 42"]);
}

#[tokio::test]
async fn one_list_cannot_have_an_id_with_two_payloads() {
    let database = prepared().await;
    let jobs = [1, 1, 2].map(|cents| invoice("plain", "a", cents));
    let error = OUTBOX.submit_all(&mut *database.pool.acquire().await.unwrap(), jobs).await.unwrap_err();
    assert!(ResubmissionRefused::of(&error).is_some(), "{error}");
    assert_eq!(run(&database).await, ["a 1"]);
}

#[tokio::test]
async fn a_failed_job_keeps_its_payload_until_it_is_retried() {
    let database = prepared().await;
    submit(&database, invoice("plain", "a", 0)).await;
    run_parking(&database, 1).await;
    for job in [invoice("plain", "a", 0), invoice("plain", "b", 7)] {
        assert!(submit(&database, job).await.unwrap().contains("`retry_job`"));
    }
    assert_eq!(number(&database, "SELECT count(*) FROM {dead_letters} WHERE replay_at IS NOT NULL").await, 0);
    assert!(retry(&database).await);
    assert!(!retry(&database).await);
    assert_eq!(run_parking(&database, 1).await, [""; 0]);
}

#[tokio::test]
async fn a_cancelled_id_runs_only_after_a_retry_or_its_retention() {
    for is_retried in [true, false] {
        let database = prepared().await;
        submit(&database, invoice("plain", "a", 5).key("k")).await;
        let mut connection = database.pool.acquire().await.unwrap();
        let answer = OUTBOX.cancel_job(&mut *connection, JobRef::new::<plain>("invoice-42")).await.unwrap();
        drop(connection);
        assert_eq!(answer, JobCancellation::Cancelled);
        assert!(submit(&database, invoice("plain", "a", 5).key("k")).await.unwrap().contains("`retry_job`"));
        if is_retried {
            assert!(retry(&database).await);
        } else {
            super::execute(&database, "UPDATE {sweeps} SET window_seconds = -5").await;
            assert_eq!(submit(&database, invoice("plain", "a", 5).key("k")).await, None);
        }
        assert_eq!(run(&database).await, ["a 5"]);
    }
}

#[tokio::test]
async fn the_comparison_follows_volatile_and_on_collision() {
    let database = prepared().await;
    let stamp = |cents: u32, at: u32| {
        Job::untyped("stamped", &json!({ "cents": cents, "sent_at": at })).id("a").key("k")
    };
    for at in 0..4 {
        assert_eq!(submit(&database, stamp(1, at)).await, None);
        assert!(submit(&database, stamp(2, at)).await.is_some());
        assert_eq!(submit(&database, invoice("lenient", "a", 3 + at)).await, None);
        if at > 0 {
            assert_eq!(run(&database).await, [" 1", "a 3"]);
        }
    }
}

#[idempotent(consumer = "orders", key = header("event_id"))]
async fn order(inbox: &mut Inbox<Store>) -> sqlx::Result<()> {
    inbox.submit(invoice("plain", "b", 1)).await.map(drop)
}

#[tokio::test]
async fn a_handler_hears_a_refusal_and_a_timer_parks_its_job() {
    let database = prepared().await;
    register::<order>(&database.pool).await.unwrap();
    let timer = Timer::after(HOUR, invoice("plain", "a", 1));
    OUTBOX.schedule(&mut *database.pool.acquire().await.unwrap(), timer).await.unwrap();
    let failure = apply::<order>(&database.pool, &message("a")).await.unwrap_err();
    assert!(failure.to_string().contains("use a new id"), "{failure}");

    OUTBOX.submit(&mut *database.pool.acquire().await.unwrap(), invoice("plain", "a", 1)).await.unwrap();
    let job = JobRef::new::<plain>("invoice-42");
    assert_eq!(run(&database).await, ["a 1"]);
    super::execute(&database, "UPDATE {timers} SET message_key = headers").await;
    skip_an_hour(&database).await;
    assert_eq!(run(&database).await, ["a 1"]);
    assert_eq!(
        number(&database, "SELECT count(payload) FROM {dead_letters} WHERE reason = 'collision'").await,
        1
    );
    let status = OUTBOX.job_status(&mut *database.pool.acquire().await.unwrap(), job).await.unwrap();
    assert_eq!(status.unwrap().state, handstamp::JobState::Applied);
}

#[tokio::test]
async fn an_id_that_returns_after_its_retention_gets_new_follow_ups() {
    let database = prepared().await;
    assert_eq!(submit(&database, Job::new::<renew>(&()).id("renew-7")).await, None);
    super::execute(&database, "UPDATE {dead_letters} SET parked_at = '20010909'").await;
    assert_eq!(run(&database).await, [" 9"]);
    assert_eq!(advance::<renew>(&database.pool, 8 * 24 * HOUR).await.unwrap(), 1);
    assert_eq!(submit(&database, Job::new::<renew>(&()).id("renew-7")).await, None);
    assert_eq!(run(&database).await, [" 9", " 9"]);
}

#[tokio::test]
async fn an_older_programs_timer_runs_although_its_id_was_once_cancelled() {
    let database = prepared().await;
    let timer = || Timer::after(HOUR, invoice("plain", "a", 1));
    let mut connection = database.pool.acquire().await.unwrap();
    OUTBOX.schedule(&mut *connection, timer()).await.unwrap();
    drop(OUTBOX.cancel_job(&mut *connection, JobRef::new::<plain>("invoice-42")).await.unwrap());
    drop(connection);
    let unchecked = Timer::after(HOUR, invoice("plain", "a", 1).id("unchecked"));
    OUTBOX.schedule(&mut *database.pool.acquire().await.unwrap(), unchecked).await.unwrap();
    super::execute(&database, "UPDATE {timers} SET event_id = 'invoice-42'").await;
    run(&database).await;
    skip_an_hour(&database).await;
    assert_eq!(run(&database).await, ["a 1"]);
}
