//! Many jobs in one call, and jobs whose caller chooses their id.

use handstamp::testing::{enqueued, register, run_pending};
use handstamp::{BoxError, Inbox, Job, Json, Worker, apply, idempotent};
use handstamp_inbox::jobs;
use handstamp_tests::Running;
use sea_orm::{DatabaseConnection, TransactionTrait as _};

use super::handlers::record;
use super::timers::{OUTBOX, job, note, notes, prepared};
use super::{Connection, Store, effects, until_count};
use crate::database::Database;
use crate::messages::message;

#[idempotent(consumer = "others", key = header("event_id"), order = none)]
async fn other(Json(text): Json<String>, conn: &mut Connection) -> sqlx::Result<()> {
    record(&text, conn).await
}

async fn submit_all(
    database: &Database<Store>,
    jobs: impl IntoIterator<Item = Job>,
) -> sqlx::Result<Vec<String>> {
    let mut transaction = database.pool.begin().await?;
    let ids = OUTBOX.submit_all(&mut transaction, jobs).await;
    transaction.commit().await.and(ids)
}

#[tokio::test]
async fn jobs_submitted_together_equal_those_submitted_alone() {
    let jobs = || {
        let large = "x".repeat(3 << 20);
        let notes = [
            job("plain"),
            job("é\0'").key([0, 255]).header("a", [0]),
            job("").key(""),
            job(&large),
            job(&large),
        ];
        let others = [Job::new::<other>(&"a".to_owned()).key("k"), Job::new::<other>(&"b".to_owned())];
        notes.into_iter().chain(others).enumerate().map(|(index, job)| job.id(format!("job-{index}")))
    };
    let mut stored = Vec::new();
    for size in [1, 10] {
        let database = prepared().await;
        run_pending(&Worker::builder(database.pool.clone()).consume_enqueued::<other>()).await.unwrap();
        for jobs in jobs().collect::<Vec<_>>().chunks(size) {
            submit_all(&database, jobs.to_vec()).await.unwrap();
        }
        let mut rows = jobs::list(&database.pool, jobs::JobFilter::default(), 0, 100).await.unwrap();
        rows.sort_by(|one, other| one.consumer.cmp(&other.consumer));
        let rows = rows.into_iter().map(|row| {
            (
                row.consumer.clone(),
                row.event_key.clone(),
                row.message_key.clone(),
                row.order_key.clone(),
                row.key_hash,
                row.unit,
                row.headers.clone(),
                row.payload.clone(),
            )
        });
        stored.push(rows.collect::<Vec<_>>());
    }
    assert!(stored[0].len() == 7 && stored[0] == stored[1]);
}

#[tokio::test]
async fn a_keys_jobs_keep_their_order_across_statements() {
    let database = prepared().await;
    let texts: Vec<_> = (0..2_500).map(|number| number.to_string()).collect();
    let ids = submit_all(&database, texts.iter().map(|text| job(text).key("a"))).await.unwrap();
    let waiting = enqueued::<note>(&database.pool).await.unwrap();
    assert!(
        waiting.iter().zip(&ids).all(|(job, id)| job.headers().get_all("event_id").eq([Some(id.as_bytes())]))
    );
    assert_eq!(notes(&database).await, texts);
}

#[tokio::test]
async fn a_job_with_an_id_applies_once_however_often_it_is_submitted() {
    let database = prepared().await;
    let jobs = || ["a", "b", "a", "c"].map(|text| job(text).id(text));
    for _ in 0..2 {
        assert_eq!(submit_all(&database, jobs()).await.unwrap(), ["a", "b", "a", "c"]);
    }
    assert_eq!(notes(&database).await, ["a", "b", "c"]);
    let worker = Running::start(Worker::builder(database.pool.clone()).consume_enqueued::<note>());
    let resubmit = async |size| submit_all(&database, jobs().into_iter().take(size)).await.unwrap();
    // SQLite's lock is not fair, so one loop would starve another.
    for _ in 0..100 {
        tokio::join!(resubmit(1), resubmit(4));
    }
    until_count(&database, "{dead_letters}", 0).await;
    worker.stop().await.unwrap();
    assert_eq!(effects(&database).await, ["a", "b", "c"]);
}

#[tokio::test]
async fn an_id_whose_closed_row_remains_keeps_its_place() {
    let database = prepared().await;
    submit_all(&database, [job("b").id("b")]).await.unwrap();
    super::execute(
        &database,
        "UPDATE {dead_letters} SET closed_at = parked_at, outcome = 'replayed', replay_at = NULL",
    )
    .await;
    submit_all(&database, ["a", "b", "c"].map(|text| job(text).id(text))).await.unwrap();
    assert_eq!(notes(&database).await, ["a", "b", "c"]);
}

#[tokio::test]
async fn an_invalid_job_is_refused_before_any_is_written() {
    let database = prepared().await;
    for (invalid, expected) in
        [(job("").id(""), "its id is empty"), (Job::untyped("absent", &0), "no consumer `absent`")]
    {
        let error = submit_all(&database, [job("valid"), invalid.clone(), invalid]).await.unwrap_err();
        assert!(error.to_string().contains(expected), "{error}");
    }
    assert!(submit_all(&database, []).await.unwrap().is_empty() && notes(&database).await.is_empty());
}

#[idempotent(consumer = "plans", key = header("event_id"))]
async fn plan(inbox: &mut Inbox<Store>) -> Result<(), BoxError> {
    inbox.submit_all([job("same"), job("same")]).await?;
    Ok(inbox.submit(job("same")).await.map(drop)?)
}

#[tokio::test]
async fn handlers_and_sea_orm_submit_many_jobs() {
    let database = prepared().await;
    register::<plan>(&database.pool).await.unwrap();
    apply::<plan>(&database.pool, &message("a")).await.unwrap();
    let mut transaction = DatabaseConnection::from(database.pool.clone()).begin().await.unwrap();
    OUTBOX.submit_all(&mut transaction, [job("a"), job("b").key("k")]).await.unwrap();
    transaction.commit().await.unwrap();
    assert_eq!(notes(&database).await, ["same", "same", "same", "a", "b"]);
}
