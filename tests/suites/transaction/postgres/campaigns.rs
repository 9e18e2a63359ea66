//! Hundreds of workers and thousands of jobs keep the bounds that a few have.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use anyhow::ensure;
use handstamp::testing::register;
use handstamp::{BoxError, Effects, Health, Job, Json, Problem, State, Timer, Worker, idempotent};
use handstamp_inbox::consumers::pauses;
use handstamp_inbox::{jobs, timers};
use handstamp_tests::{Running, eventually, reached};
use sqlx::Postgres;
use tokio::sync::Notify;

use super::both::timers::OUTBOX;
use super::both::{number, until_count};
use super::{execute, new_database};
use crate::database::{Database, WAIT_TIMEOUT};

#[derive(Default)]
struct Provider {
    calls: Mutex<Vec<String>>,
    answer: Notify,
}

#[idempotent(
    consumer = "mails", key = header("event_id"), effect = lease("10 seconds"), on_unknown = park, workers = 500,
    order = none, timeout = "10 minutes"
)]
async fn mail(
    Json(text): Json<String>,
    State(provider): State<Arc<Provider>>,
    fx: &mut Effects,
) -> Result<(), BoxError> {
    let answer = provider.answer.notified();
    provider.calls.lock().unwrap().push(text.clone());
    match &*text {
        "slow" => answer.await,
        "fails" => return Err(handstamp::not_sent("unavailable").into()),
        "unanswered" => return Err("no response".into()),
        _ => {}
    }
    fx.execute("INSERT INTO effect (event) VALUES ($1)", (text,));
    Ok(())
}

fn job(text: &str) -> Job {
    Job::new::<mail>(&text.to_owned())
}

struct Campaign {
    database: Database<Postgres>,
    provider: Arc<Provider>,
}

impl Campaign {
    async fn of(jobs: Vec<Job>) -> Self {
        let this = Self { database: new_database().await, provider: Arc::default() };
        register::<mail>(&this.database.pool).await.unwrap();
        this.submit(jobs).await.unwrap();
        this
    }

    async fn submit(&self, jobs: Vec<Job>) -> sqlx::Result<()> {
        let mut transaction = self.database.pool.begin().await?;
        OUTBOX.submit_all(&mut transaction, jobs).await?;
        transaction.commit().await
    }

    fn start(&self) -> Running {
        self.start_with_health().1
    }

    fn start_with_health(&self) -> (Health, Running) {
        let worker = Worker::builder(self.database.pool.clone()).state(Arc::clone(&self.provider));
        (
            worker.health(),
            Running::start(worker.grace_period(Duration::from_secs(1)).consume_enqueued::<mail>()),
        )
    }

    fn calls(&self) -> usize {
        self.provider.calls.lock().unwrap().len()
    }

    async fn until_calls(&self, count: usize) {
        eventually(WAIT_TIMEOUT, async || reached(self.calls().min(count), count)).await;
    }
}

#[tokio::test]
async fn calls_that_a_deploy_interrupted_do_not_pause_the_consumer() {
    let campaign = Campaign::of(vec![job("slow"); 120]).await;
    let old = campaign.start();
    campaign.until_calls(120).await;
    old.stop().await.unwrap();
    let new = campaign.start();
    until_count(&campaign.database, "{dead_letters} WHERE reason = 'unknown'", 120).await;
    campaign.submit(vec![job("quick")]).await.unwrap();
    until_count(&campaign.database, "effect", 1).await;
    new.stop().await.unwrap();
}

#[tokio::test]
async fn a_resume_starts_free_workers_beside_a_running_job() {
    let campaign = Campaign::of(vec![job("slow")]).await;
    let ((health, worker), pool) = (campaign.start_with_health(), &campaign.database.pool);
    campaign.until_calls(1).await;
    pauses::set(pool, "mails", Some("brief")).await.unwrap();
    eventually(WAIT_TIMEOUT, async || {
        let problems = health.report().problems;
        ensure!(problems.iter().any(|problem| matches!(problem, Problem::Paused { .. })), "{problems:?}");
        Ok(())
    })
    .await;
    pauses::set(pool, "mails", None).await.unwrap();
    campaign.submit(vec![job("quick")]).await.unwrap();
    until_count(&campaign.database, "effect", 1).await;
    campaign.provider.answer.notify_waiters();
    until_count(&campaign.database, "effect", 2).await;
    worker.stop().await.unwrap();
}

#[tokio::test]
async fn a_cancellation_leaves_only_running_calls_and_locked_rows() {
    let campaign = Campaign::of(vec![job("slow"); 3]).await;
    let (worker, database) = (campaign.start(), &campaign.database);
    campaign.until_calls(3).await;
    let mut transaction = database.pool.begin().await.unwrap();
    OUTBOX.submit_all(&mut transaction, vec![job("quick"); 1_200]).await.unwrap();
    let later = "UPDATE handstamp.dead_letters SET replay_at = now() + interval '1 day' WHERE id > 3";
    sqlx::query(later).execute(&mut *transaction).await.unwrap();
    transaction.commit().await.unwrap();
    let mut other = database.pool.begin().await.unwrap();
    sqlx::query("SELECT FROM handstamp.dead_letters WHERE id = 4 FOR UPDATE")
        .execute(&mut *other)
        .await
        .unwrap();

    let cancelled = jobs::cancel(&database.pool, (1..=1_203).collect()).await.unwrap();
    assert_eq!(cancelled.ids, (5..=1_203).collect::<Vec<_>>());
    assert_eq!(cancelled.running, [1, 2, 3, 4]);
    campaign.provider.answer.notify_waiters();
    until_count(database, "effect", 3).await;
    worker.stop().await.unwrap();
}

#[tokio::test]
async fn an_open_submission_of_a_timers_job_delays_no_timer() {
    let campaign = Campaign::of(Vec::new()).await;
    let database = &campaign.database;
    for id in ["twice", "once"] {
        let timer = Timer::after(Duration::ZERO, job(id).id(id));
        OUTBOX.schedule(&mut *database.pool.acquire().await.unwrap(), timer).await.unwrap();
    }
    let mut open = database.pool.begin().await.unwrap();
    OUTBOX.submit(&mut open, job("twice").id("twice")).await.unwrap();
    assert_eq!(timers::fire(&database.pool, 0).await.unwrap().len(), 2);
    let worker = campaign.start();
    until_count(database, "effect", 2).await;
    open.commit().await.unwrap();
    until_count(database, "{dead_letters}", 0).await;
    assert_eq!(campaign.calls(), 2);
    worker.stop().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn submissions_in_opposite_orders_do_not_deadlock() {
    let campaign = Campaign::of(Vec::new()).await;
    let jobs: Vec<_> = (0..2_500).map(|id| job("quick").id(format!("job-{id}")).key("campaign")).collect();
    // The rows are first new, and then repeated.
    for _ in 0..2 {
        tokio::try_join!(
            campaign.submit(jobs.clone()),
            campaign.submit(jobs.iter().rev().cloned().collect())
        )
        .unwrap();
        assert_eq!(number(&campaign.database, "SELECT count(*) FROM {dead_letters}").await, 2_500);
        assert_eq!(number(&campaign.database, "SELECT count(replay_at) FROM {dead_letters}").await, 2_500);
    }
}

#[tokio::test]
async fn a_resubmission_overrides_neither_a_backoff_nor_an_operator() {
    let jobs = || vec![job("quick").id("a"), job("quick").id("b")];
    let campaign = Campaign::of(jobs()).await;
    let database = &campaign.database;
    execute(database, "UPDATE {dead_letters} SET attempts = 3, replay_at = now() + interval '1 hour'").await;
    campaign.submit(jobs()).await.unwrap();
    assert_eq!(number(database, "SELECT count(*) FROM {dead_letters} WHERE replay_at > now()").await, 2);
    execute(database, "UPDATE {dead_letters} SET replay_at = NULL, replay_error = 'stopped by an operator'")
        .await;
    assert!(campaign.submit(jobs()).await.unwrap_err().to_string().contains("was stopped"));
}

#[tokio::test]
async fn resubmitting_a_call_that_may_have_acted_is_an_error() {
    let unanswered = || job("unanswered").id("a");
    let campaign = Campaign::of(vec![unanswered()]).await;
    let worker = campaign.start();
    until_count(&campaign.database, "{dead_letters} WHERE reason = 'unknown'", 1).await;
    for jobs in [vec![unanswered()], vec![job("quick").id("b"), unanswered()]] {
        let error = campaign.submit(jobs).await.unwrap_err();
        assert!(handstamp::ResubmissionRefused::of(&error).is_some(), "{error}");
        let error = error.to_string();
        assert!(error.contains("may have taken effect") && error.contains("dlq show 1`"), "{error}");
    }
    worker.stop().await.unwrap();
    assert_eq!(campaign.calls(), 1);
}

#[tokio::test]
async fn a_new_job_passes_failing_ones_that_each_have_a_key() {
    let campaign = Campaign::of((0..3_000).map(|key| job("fails").key(key.to_string())).collect()).await;
    let worker = campaign.start();
    campaign.until_calls(20).await;
    for (applied, good) in (1..).zip([job("quick").key("new"), job("quick")]) {
        campaign.submit(vec![good]).await.unwrap();
        until_count(&campaign.database, "effect", applied).await;
    }
    let untried = number(&campaign.database, "SELECT count(*) FROM {dead_letters} WHERE attempts = 0").await;
    assert!(untried > 500, "only {untried} were passed");
    worker.stop().await.unwrap();
}
