//! Readiness and metrics that follow from the outcomes of calls, acknowledgements and waiting messages.

use std::time::Duration;

use anyhow::ensure;
use axum::body::Body;
use axum::handler::Handler as _;
use axum::http::{Request, StatusCode};
use handstamp::source::{Delivery, Demand, Settle, Settled, SourceError, Terms, async_trait};
use handstamp::testing::{MemoryQueue, MemorySource};
use handstamp::{
    BoxError, EventId, Health, Job, Message, Outbox, Problem, Signature, Source, Warning, Worker,
    WorkerBuilder, apply, apply_in, idempotent, reject, webhook,
};
use handstamp_ops::Intervals;
use handstamp_tests::{Running, eventually};
use sqlx::{PgConnection, PgPool, Postgres};
use tokio::time::sleep;

use crate::fixture::{Gate, MetricsFixture, SECRET, Scrape};
use crate::once::run_once;

const SOON: Duration = Duration::from_mins(1);
/// Outlasts a slow failure and the rest that follows it.
const PATIENCE: Duration = Duration::from_secs(3);
const BREAK: &str = "ALTER TABLE effects ADD CONSTRAINT broken CHECK (event LIKE 'good%') NOT VALID";
const REPAIR: &str = "ALTER TABLE effects DROP CONSTRAINT broken";

macro_rules! handler {
    ($name:ident, $consumer:literal $($options:tt)*) => {
        #[idempotent(consumer = $consumer, key = header("event_id") $($options)*)]
        async fn $name(event: EventId, connection: &mut PgConnection) -> Result<(), BoxError> {
            let statement = match &*event.0 {
                "reject" => return Err(reject("asked to reject").into()),
                "fail" => return Err("asked to fail".into()),
                "commit" => sqlx::query("COMMIT"),
                event => sqlx::query("INSERT INTO effects (event) VALUES ($1)").bind(event),
            };
            Ok(statement.execute(connection).await.map(drop)?)
        }
    };
}

handler!(plain, "outcomes");
handler!(once, "outcomes-once", attempts = 1, breaker = off, retry_for = "1 hour");
handler!(by_key, "outcomes-by-key", order = key);
handler!(called, "outcomes-called");
handler!(stalled, "outcomes-stalled");
handler!(campaign, "outcomes-campaign");
handler!(stored, "outcomes-stored", mode = stored, workers = 1);
handler!(one_subject, "outcomes-subject", mode = stored);

fn event(id: &str) -> Message {
    Message::builder().header("event_id", id).key(id).payload("{}").build()
}

/// Starts a worker whose problem already exists. It is ready too briefly for a test to wait for that.
fn spawn(worker: WorkerBuilder<Postgres, ()>) -> (Health, Running) {
    let poll = Duration::from_millis(200);
    let intervals =
        Intervals { inspect: poll, replay_poll: poll, retrying: PATIENCE, ..Intervals::default() };
    (worker.health(), Running::with_intervals(worker, intervals))
}

async fn start(worker: WorkerBuilder<Postgres, ()>) -> (Health, Running) {
    let (health, running) = spawn(worker);
    until_problems(&health, <[_]>::is_empty).await;
    (health, running)
}

async fn until_problems(health: &Health, expected: impl Fn(&[Problem]) -> bool) {
    eventually(SOON, async || {
        let report = health.report();
        ensure!(report.serving && expected(&report.problems), "{report:?}");
        Ok(())
    })
    .await;
}

/// Repeats `step` for at least three times the patience.
async fn assert_stays_ready(health: &Health, step: impl AsyncFn()) {
    for _ in 0..15 {
        step().await;
        sleep(PATIENCE / 5).await;
        assert!(health.is_ready(), "{health:?}");
    }
}

/// Adds up the series that have all these label values.
fn total(name: &str, values: &[&str]) -> f64 {
    let series = Scrape::now().0.into_iter().filter(|series| {
        series.name == name && values.iter().all(|value| series.labels.values().any(|own| own == value))
    });
    series.map(|series| series.value).sum()
}

async fn until_total(name: &str, values: &[&str], expected: f64) {
    eventually(SOON, async || {
        let found = total(name, values);
        ensure!((found - expected).abs() < 0.5, "{name}{values:?} is {found}");
        Ok(())
    })
    .await;
}

#[tokio::test]
async fn a_consumer_that_only_parks_is_ready_again_once_its_retries_apply() {
    let fixture = MetricsFixture::new().await;
    let queue = MemoryQueue::new("parks");
    let (health, running) =
        start(Worker::builder(fixture.pool.clone()).consume_from::<once>(queue.source())).await;
    let is_failing = |problems: &[Problem]| matches!(problems, [Problem::Failing { error, .. }] if error.contains("broken"));
    fixture.execute(BREAK).await;
    (0..6).for_each(|number| queue.publish(&event(&number.to_string())));
    until_total("handstamp_waiting_messages", &["outcomes-once"], 6.0).await;
    until_problems(&health, is_failing).await;

    // The dead letters keep failing, but a success shows that they are at fault.
    queue.publish(&event("good"));
    until_problems(&health, <[_]>::is_empty).await;
    assert_stays_ready(&health, async || fixture.replay().await).await;

    (6..12).for_each(|number| queue.publish(&event(&number.to_string())));
    until_total("handstamp_waiting_messages", &["outcomes-once"], 12.0).await;
    until_problems(&health, is_failing).await;
    fixture.execute(REPAIR).await;
    fixture.replay().await;
    until_problems(&health, <[_]>::is_empty).await;
    running.stop().await.unwrap();
}

#[tokio::test]
async fn failing_direct_calls_end_the_readiness_of_workers_on_their_database() {
    let fixture = MetricsFixture::new().await;
    let elsewhere = MetricsFixture::new().await;
    let (health, running) = start(Worker::builder(fixture.pool.clone()).consume_enqueued::<plain>()).await;
    let (other_health, other) =
        start(Worker::builder(elsewhere.pool.clone()).consume_enqueued::<plain>()).await;
    let pool = PgPool::connect_lazy_with((*fixture.pool.connect_options()).clone());
    fixture.execute(BREAK).await;
    assert_stays_ready(&health, async || {
        apply::<called>(&pool, &event("resent")).await.unwrap_err();
        let unsigned =
            Request::post("/").header("event_id", uuid::Uuid::now_v7().to_string()).body(Body::from("{}"));
        let response = webhook::<called>(&pool, Signature::github(SECRET).expect("a usable secret"))
            .call(unsigned.unwrap(), ())
            .await;
        assert_eq!(response.status(), StatusCode::UNAUTHORIZED);
    })
    .await;

    for id in ["a", "b", "c", "d"] {
        apply_in::<called>(&pool, pool.begin().await.unwrap(), &event(id)).await.unwrap_err();
    }
    until_problems(&health, |problems| {
        matches!(problems, [Problem::Failing { consumer: "outcomes-called", .. }])
    })
    .await;
    until_total("handstamp_unhealthy", &["outcomes-called", "apply", "failing"], 1.0).await;
    until_total("handstamp_failures_total", &["outcomes-called", "apply", "handler"], 19.0).await;
    assert_stays_ready(&other_health, async || {}).await;

    apply::<called>(&pool, &event("good")).await.unwrap();
    until_problems(&health, <[_]>::is_empty).await;
    until_total("handstamp_unhealthy", &["outcomes-called"], 0.0).await;
    running.stop().await.unwrap();
    other.stop().await.unwrap();
}

#[tokio::test]
async fn each_new_dead_letter_is_counted_once() {
    const PARKED: &str = "handstamp_parked_messages_total";
    let fixture = MetricsFixture::new().await;
    let queue = MemoryQueue::new("stores");
    let (_, running) =
        start(Worker::builder(fixture.pool.clone()).consume_from::<stored>(queue.source())).await;
    queue.publish(&event("good"));
    queue.publish(&event("reject"));
    until_total(PARKED, &["outcomes-stored", "database", "rejected"], 1.0).await;
    fixture.replay().await;
    until_total("handstamp_replays_total", &["outcomes-stored"], 3.0).await;
    until_total("handstamp_messages_total", &["outcomes-stored"], 2.0).await;
    running.stop().await.unwrap();

    apply::<stored>(&fixture.pool, &event("commit")).await.unwrap_err();
    until_total(PARKED, &["outcomes-stored", "apply", "transaction_ended_by_handler"], 1.0).await;
    let letters = sqlx::query_scalar::<_, i32>("SELECT count(*)::int4 FROM handstamp.dead_letters");
    until_total(PARKED, &["outcomes-stored"], letters.fetch_one(&fixture.pool).await.unwrap().into()).await;
}

/// Refuses acknowledgements while the gate is closed.
struct Refusing(MemorySource, Gate);

#[async_trait]
impl Source for Refusing {
    type Receipt = <MemorySource as Source>::Receipt;

    fn name(&self) -> String {
        self.0.name()
    }

    async fn open(&self, demand: &Demand) -> Result<Terms, SourceError> {
        self.0.open(demand).await
    }

    async fn receive(
        &self,
        room: usize,
        wait: Duration,
    ) -> Result<Vec<Delivery<Self::Receipt>>, SourceError> {
        self.0.receive(room, wait).await
    }

    async fn settle(&self, receipts: &[&Self::Receipt], how: Settle) -> Vec<Settled> {
        if how == Settle::Ack && !*self.1.borrow() {
            return receipts
                .iter()
                .map(|_| Settled::Failed(SourceError::unavailable("access denied")))
                .collect();
        }
        self.0.settle(receipts, how).await
    }

    async fn close(&self) {
        self.0.close().await;
    }
}

#[tokio::test]
async fn refused_acknowledgements_end_readiness() {
    let fixture = MetricsFixture::new().await;
    let queue = MemoryQueue::new("refuses");
    let source = Refusing(queue.source(), fixture.gate.subscribe());
    let (health, running) = start(Worker::builder(fixture.pool.clone()).consume_from::<plain>(source)).await;
    fixture.gate.send_replace(false);
    queue.publish(&event("a"));
    until_problems(&health, |problems| match problems {
        [Problem::Unacknowledged { error, .. }] => error.contains("access denied"),
        _ => false,
    })
    .await;
    fixture.gate.send_replace(true);
    until_problems(&health, <[_]>::is_empty).await;
    running.stop().await.unwrap();
}

#[tokio::test]
async fn a_consumer_whose_messages_are_all_blocked_is_not_ready() {
    let fixture = MetricsFixture::new().await;
    let queue = MemoryQueue::new("blocks");
    let (health, running) =
        start(Worker::builder(fixture.pool.clone()).consume_from::<by_key>(queue.source())).await;
    queue.publish(&event("fail"));
    until_problems(&health, |problems| {
        let id = uuid::Uuid::now_v7().to_string();
        queue.publish(&Message::builder().header("event_id", id).key("fail").payload("{}").build());
        matches!(problems, [Problem::Backlog { reason, .. }] if reason.contains("behind failed ones"))
    })
    .await;
    queue.publish(&event("good"));
    until_problems(&health, <[_]>::is_empty).await;
    running.stop().await.unwrap();
}

#[tokio::test]
async fn a_stored_consumer_whose_only_key_is_blocked_is_not_ready() {
    let fixture = MetricsFixture::new().await;
    let queue = MemoryQueue::new("subject");
    for id in std::iter::once("fail".to_owned()).chain((0..200).map(|number| number.to_string())) {
        queue.publish(&Message::builder().header("event_id", id).key("subject").payload("{}").build());
    }
    let worker = Worker::builder(fixture.pool.clone()).consume_from::<one_subject>(queue.source());
    let (health, running) = spawn(worker);
    until_problems(&health, |problems| {
        matches!(problems, [Problem::Backlog { reason, .. }] if reason.contains("behind failed ones"))
    })
    .await;
    fixture.execute("DELETE FROM handstamp.dead_letters WHERE reason = 'failed'").await;
    until_problems(&health, <[_]>::is_empty).await;
    running.stop().await.unwrap();
}

/// Submits the jobs `first` and five more, all with one key.
async fn blocked_jobs_only_warn(first: &[&str]) -> anyhow::Result<()> {
    let fixture = MetricsFixture::new().await;
    let (health, running) = start(Worker::builder(fixture.pool.clone()).consume_enqueued::<campaign>()).await;
    let (outbox, mut transaction) = (Outbox::without_relay(), fixture.pool.begin().await?);
    for id in first.iter().chain(&["a", "b", "c", "d", "e"]) {
        outbox.submit(&mut transaction, Job::untyped("outcomes-campaign", &0).id(*id).key("news")).await?;
    }
    transaction.commit().await?;
    let until_warned = async |expected: bool| {
        eventually(SOON, async || {
            let warnings = health.report().warnings;
            let is_warned = warnings.iter().any(|warning| warning.to_string().contains("blocks later"));
            ensure!(is_warned == expected, "{warnings:?}");
            Ok(())
        })
        .await;
    };
    until_warned(true).await;
    if !first.contains(&"good") {
        until_total("handstamp_unhealthy", &["outcomes-campaign", "backlog"], 1.0).await;
    }
    ensure!(health.is_ready(), "{health:?}");
    fixture.execute("DELETE FROM handstamp.dead_letters WHERE reason = 'failed'").await;
    until_warned(false).await;
    running.stop().await.expect("a clean stop");
    Ok(())
}

#[tokio::test]
async fn blocked_jobs_are_a_warning_whenever_they_arrived() {
    blocked_jobs_only_warn(&["fail"]).await.unwrap();
    blocked_jobs_only_warn(&["good", "fail"]).await.unwrap();
}

#[tokio::test]
async fn a_due_message_that_cannot_run_and_an_old_gap_are_reported() {
    run_once(unfinished).await;
}

pub async fn unfinished() {
    const CONSUMER: &str = "outcomes-stalled";
    let fixture = MetricsFixture::new().await;
    apply::<stalled>(&fixture.pool, &event("reject")).await.expect("a dead letter");
    let mut connection = fixture.pool.acquire().await.expect("a connection");
    Outbox::without_relay().submit(&mut *connection, Job::untyped(CONSUMER, &0)).await.expect("a job");
    let mut lock = fixture.pool.begin().await.expect("a transaction");
    sqlx::query("SELECT FROM handstamp.dead_letters WHERE reason = 'stored' FOR UPDATE")
        .execute(&mut *lock)
        .await
        .expect("a lock");

    let (health, running) = spawn(Worker::builder(fixture.pool.clone()).consume_enqueued::<stalled>());
    until_problems(
        &health,
        |problems| matches!(problems, [Problem::Backlog { reason, .. }] if reason.contains("none finishes")),
    )
    .await;
    until_total("handstamp_unhealthy", &[CONSUMER, "backlog"], 1.0).await;
    until_total("handstamp_waiting_messages", &[CONSUMER], 1.0).await;
    fixture.until_some("handstamp_waiting_age_seconds", &[("consumer", CONSUMER)]).await;

    fixture
        .execute(
            "UPDATE handstamp.dead_letters SET reason = 'early', parked_at = now() - interval '1 hour' \
             WHERE reason = 'rejected'",
        )
        .await;
    lock.rollback().await.expect("a rollback");
    until_problems(&health, <[_]>::is_empty).await;
    eventually(SOON, async || {
        ensure!(health.report().warnings == [Warning::SequenceGap { consumer: CONSUMER }], "{health:?}");
        ensure!(total("handstamp_sequence_gap_age_seconds", &[CONSUMER]) >= 3_600.0);
        Ok(())
    })
    .await;
    running.stop().await.expect("a clean stop");
}

#[idempotent(consumer = "outcomes-hung", key = header("event_id"))]
async fn hung(_: &mut PgConnection) -> Result<(), BoxError> {
    std::future::pending().await
}

#[tokio::test]
async fn a_call_that_its_caller_drops_counts_as_a_failure() {
    let fixture = MetricsFixture::new().await;
    tokio::time::timeout(PATIENCE, apply::<hung>(&fixture.pool, &event("1"))).await.unwrap_err();
    until_total("handstamp_failures_total", &["outcomes-hung"], 1.0).await;
}
