//! A leased job's claim checks its row, and its guard deletes the row.

use std::future::pending;

use handstamp::Disposition::Applied;
use handstamp::{Disposition, FailureKind};
use handstamp_inbox::apply::{Batch, BatchRow, Consumer, Origin, Tenure, WaitingOrigin};
use handstamp_inbox::dead_letters;
use handstamp_inbox::failure::Failure;
use handstamp_inbox::transaction::Connections;
use handstamp_inbox::waiting::WaitingRow;
use handstamp_inbox::waiting::transitions::set_running;
use handstamp_tests::Proxy;
use sqlx::Postgres;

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
    let consumer = Consumer::of::<note>(&());
    let waiting =
        WaitingOrigin { rows: vec![BatchRow::of(consumer.spec(), row)], tenure: Tenure::Leased(HOUR) };
    let batch = Batch { origin: Origin::Waiting(waiting), ..Batch::direct() };
    run_alone(&consumer, connections, &row.message(), &batch, pending()).await
}

#[tokio::test]
async fn a_job_costs_two_round_trips_besides_its_handlers() {
    let (database, proxy) = (prepared().await, Proxy::to(&server()).await);
    let pool = database.pool_as(|options| proxy.route(options)).await;
    let (connections, mut cost, mut rows) = (Connections::keeping(&pool), 0, Vec::new());
    for id in 1..=3 {
        rows.push(leased(&database, id).await);
    }
    for row in &rows {
        let before = proxy.round_trips();
        assert_eq!(run(&connections, row).await.unwrap(), Applied);
        cost = proxy.round_trips() - before;
    }
    assert_eq!((cost, number(&database, "SELECT count(*) FROM {dead_letters}").await), (3, 0));
}

#[tokio::test]
async fn a_job_that_changed_since_its_lease_does_not_run() {
    let database = prepared().await;
    let changes = [
        "replays = 1",
        "overtaken = 1",
        "replay_at = NULL",
        "taken = 0, replay_at = now() + '1 hour'",
        "closed_at = now(), outcome = 'dropped'",
    ];
    for (id, change) in (1..).zip(changes) {
        let row = leased(&database, id).await;
        execute(&database, &format!("UPDATE {{dead_letters}} SET {change} WHERE id = {id}")).await;
        let result = run(&Connections::keeping(&database.pool), &row).await;
        assert_eq!(kind(result), FailureKind::Superseded, "{change}");
    }
    assert_eq!(effects(&database).await, [""; 0]);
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
