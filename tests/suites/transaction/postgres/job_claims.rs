//! A leased job's claim checks its row, and its guard deletes the row.

use std::future::pending;
use std::sync::Arc;
use std::time::Duration;

use handstamp::Disposition::Applied;
use handstamp::testing::register;
use handstamp::{Disposition, FailureKind, Job, Json, Worker, idempotent};
use handstamp_inbox::apply::{Batch, BatchRow, Consumer, NextMessage, Origin, Tenure, WaitingOrigin};
use handstamp_inbox::dead_letters;
use handstamp_inbox::failure::Failure;
use handstamp_inbox::transaction::Connections;
use handstamp_inbox::waiting::WaitingRow;
use handstamp_inbox::waiting::transitions::set_running;
use handstamp_tests::{Cut, Proxy, Running};
use sqlx::postgres::PgPoolOptions;
use sqlx::{PgConnection, Postgres};

use super::both::handlers::record;
use super::both::jobs::submit;
use super::both::timers::{HOUR, job, note, prepared};
use super::both::{number, until_count};
use super::{effects, execute};
use crate::database::{Database, server};
use crate::messages::{kind, run_alone};

/// Submits the job with this row id, and returns the row as its lease has read it.
async fn leased(database: &Database<Postgres>, id: i64) -> WaitingRow {
    submit(database, job("note")).await;
    set_running(&database.pool, id, true).await.unwrap();
    dead_letters::show(&database.pool, id).await.unwrap()
}

async fn run(connections: &Connections<Postgres>, row: &WaitingRow) -> Result<Disposition, Failure> {
    run_before(connections, row, None).await
}

async fn run_before(
    connections: &Connections<Postgres>,
    row: &WaitingRow,
    next: Option<&WaitingRow>,
) -> Result<Disposition, Failure> {
    let consumer = Consumer::of::<note>(&());
    let origin = |row| {
        Origin::Waiting(WaitingOrigin {
            rows: vec![BatchRow::of(consumer.spec(), row)],
            tenure: Tenure::Leased(HOUR),
        })
    };
    let next = next.map(|next| Arc::new(NextMessage { message: next.message(), origin: origin(next) }));
    let batch =
        Batch { origin: origin(row), next: next.as_ref().map_or_default(Arc::downgrade), ..Batch::direct() };
    run_alone(&consumer, connections, &row.message(), &batch, pending()).await
}

#[tokio::test]
async fn a_job_costs_two_round_trips_besides_its_handlers_and_one_in_a_backlog() {
    for (is_announced, expected) in [(false, 3), (true, 2)] {
        let (database, proxy) = (prepared().await, Proxy::to(&server()).await);
        let pool = database.pool_as(|options| proxy.route(options)).await;
        let (connections, mut costs, mut rows) = (Connections::keeping(&pool), Vec::new(), Vec::new());
        for id in 1..=30 {
            rows.push(leased(&database, id).await);
        }
        for (index, row) in rows.iter().enumerate() {
            let (before, next) = (proxy.round_trips(), rows.get(index + 1).filter(|_| is_announced));
            assert_eq!(run_before(&connections, row, next).await.unwrap(), Applied);
            costs.push(proxy.round_trips() - before);
        }
        assert_eq!(costs.iter().min(), Some(&expected), "{costs:?}");
        assert_eq!(number(&database, "SELECT count(*) FROM {dead_letters}").await, 0);
    }
}

#[tokio::test]
async fn a_job_that_changed_since_its_lease_does_not_run() {
    let database = prepared().await;
    let connections = Connections::keeping(&database.pool);
    let changes = [
        "replays = 1",
        "overtaken = 1",
        "replay_at = NULL",
        "taken = 0, replay_at = now() + '1 hour'",
        "closed_at = now(), outcome = 'dropped'",
    ];
    for (id, change) in (1..).step_by(2).zip(changes) {
        let (row, previous) = (leased(&database, id).await, leased(&database, id + 1).await);
        execute(&database, &format!("UPDATE {{dead_letters}} SET {change} WHERE id = {id}")).await;
        assert_eq!(kind(run(&connections, &row).await), FailureKind::Superseded, "{change}");
        assert_eq!(run_before(&connections, &previous, Some(&row)).await.unwrap(), Applied);
        assert_eq!(kind(run(&connections, &row).await), FailureKind::Superseded, "after a commit: {change}");
    }
    assert_eq!(effects(&database).await.len(), changes.len());
}

#[tokio::test]
async fn a_job_that_is_cancelled_after_the_previous_commit_claimed_it_is_rolled_back() {
    let database = prepared().await;
    let connections = Connections::keeping(&database.pool);
    run(&connections, &leased(&database, 1).await).await.unwrap();
    let (previous, row) = (leased(&database, 2).await, leased(&database, 3).await);
    run_before(&connections, &previous, Some(&row)).await.unwrap();
    execute(&database, "UPDATE {dead_letters} SET closed_at = now(), outcome = 'dropped', replay_at = NULL")
        .await;
    assert_eq!(kind(run(&connections, &row).await), FailureKind::Superseded);
    assert_eq!(effects(&database).await.len(), 2);
}

#[idempotent(consumer = "side-by-side", key = job_id, workers = 3)]
async fn concurrent_note(Json(text): Json<String>, conn: &mut PgConnection) -> sqlx::Result<()> {
    record(&text, conn).await
}

#[tokio::test]
async fn a_worker_that_loses_its_chains_applies_each_job_once_and_in_its_keys_order() {
    let (database, proxy) = (prepared().await, Proxy::to(&server()).await);
    register::<concurrent_note>(&database.pool).await.unwrap();
    let texts: Vec<_> = (0..900).map(|number| format!("{} {number:03}", number % 9)).collect();
    for text in &texts {
        submit(&database, Job::new::<concurrent_note>(text).key(&text[..1])).await;
    }
    let pool = PgPoolOptions::new().connect_lazy_with(proxy.route(server().database(database.name())));
    let worker = Running::start(Worker::builder(pool).consume_enqueued::<concurrent_note>());
    for cut in [Cut::After(b"AND CHAIN"), Cut::Before(b"AND CHAIN")] {
        assert!(proxy.cut_within(cut, Duration::from_mins(1)).await, "no commit claimed the next job");
    }
    until_count(&database, "effect", 900).await;
    worker.stop().await.unwrap();
    let (mut applied, mut expected) = (effects(&database).await, texts);
    for texts in [&mut applied, &mut expected] {
        texts.sort_by_key(|text| text.as_bytes()[0]);
    }
    assert_eq!(applied, expected);
}

#[tokio::test]
async fn a_job_that_is_stopped_while_its_claim_waits_does_not_run() {
    let database = prepared().await;
    let (row, connections) = (leased(&database, 1).await, Connections::keeping(&database.pool));
    let mut holder = database.pool.begin().await.unwrap();
    let claim = "INSERT INTO handstamp.inbox (at, consumer, key) SELECT 0, consumer, event_key FROM handstamp.dead_letters";
    sqlx::query(claim).execute(&mut *holder).await.unwrap();
    let stop = async {
        let waiting = "pg_stat_activity WHERE datname = current_database() AND wait_event = 'transactionid'";
        until_count(&database, waiting, 1).await;
        execute(&database, "UPDATE {dead_letters} SET replay_at = NULL").await;
        holder.rollback().await.unwrap();
    };
    let (result, ()) = tokio::join!(Box::pin(run(&connections, &row)), stop);
    assert_eq!(kind(result), FailureKind::Superseded);
    assert_eq!(effects(&database).await, [""; 0]);
}
