//! Who waits for whom.

use std::time::Duration;

use handstamp::testing::{advance_timers, enqueued, published, register, run_pending};
use handstamp::{Job, Problem, Record, Timer, Worker};
use handstamp_inbox::consumers;
use handstamp_inbox::dead_letters;
use handstamp_inbox::waiting::{backlog, transitions};
use handstamp_ops::Intervals;
use handstamp_tests::{eventually, lease_next};
use tokio::time::sleep;

use super::super::timers::{HOUR, OUTBOX, job, notes, prepared};
use super::super::{execute, number, until_count};
use super::service::Behaviour::{Fails, Hangs, Postpones, Rejects, Succeeds};
use super::service::{Service, ordered};
use crate::database::WAIT_TIMEOUT;
use handstamp_inbox::timers::fire;

fn watchful() -> Intervals {
    Intervals { inspect: Duration::from_millis(200), ..Intervals::default() }
}

#[tokio::test]
async fn a_burst_of_timers_delays_no_other_consumer_key_or_topic() {
    let database = prepared().await;
    register::<ordered>(&database.pool).await.unwrap();
    let mut transaction = database.pool.begin().await.unwrap();
    let burst = (0..1_000).map(|_| Timer::after(HOUR, job("burst").key("busy")));
    let others = [
        Timer::after(HOUR, job("other key").key("quiet")),
        Timer::after(HOUR, Job::untyped("ordered", &())),
        Timer::after(HOUR, Record::to("events")),
    ];
    for timer in burst.chain(others) {
        OUTBOX.schedule(&mut transaction, timer).await.unwrap();
    }
    transaction.commit().await.unwrap();
    execute(&database, "UPDATE {timers} SET due_ms = due_ms - 3601000").await;
    assert_eq!(fire(&database.pool, 0).await.unwrap().len(), 203);
    assert_eq!(notes(&database).await.last().unwrap(), "other key");
    assert_eq!(enqueued::<ordered>(&database.pool).await.unwrap().len(), 1);
    assert_eq!(published(&database.pool).await.unwrap().len(), 1);
    assert_eq!(number(&database, "SELECT count(DISTINCT order_key) FROM {dead_letters}").await, 2);
}

#[tokio::test]
async fn a_job_that_commits_late_waits_for_the_running_one_of_its_key() {
    let database = prepared().await;
    let (pool, id) = (&database.pool, consumers::get(&database.pool, "notes").await.unwrap().id);
    for text in ["late", "running"] {
        OUTBOX.submit(&mut *pool.acquire().await.unwrap(), job(text).key("a")).await.unwrap();
    }
    // The second was leased while the first was invisible.
    execute(&database, "UPDATE {dead_letters} SET taken = 1 WHERE id = 2").await;
    assert_eq!(lease_next(pool, id, HOUR).await.unwrap().id, 2);
    assert!(lease_next(pool, id, HOUR).await.is_none());
    transitions::reschedule(pool, &[2], 0, Duration::ZERO).await.unwrap();
    assert_eq!(lease_next(pool, id, HOUR).await.unwrap().id, 1);
}

/// The service's queue has no ordering units, so only the message key relates the two.
#[tokio::test(flavor = "multi_thread")]
async fn a_replayed_rejection_waits_for_the_running_stored_message_of_its_key() {
    let mut service = Service::new().await;
    service.start().await;
    let rejected = service.store(1, Rejects).await;
    until_count(&service.database, "{dead_letters} WHERE reason = 'rejected'", 1).await;
    let letter = dead_letters::show(&service.database.pool, 1).await.unwrap();
    let running = service.store(1, Hangs).await;
    service.until_called(&[running], 1).await;
    service.release(&[rejected]);
    let release = async {
        sleep(Duration::from_secs(1)).await;
        service.release(&[running]);
    };
    tokio::join!(service.run_stored(&letter), release);
    service.until_applied(&[running]).await;
    service.stop().await;
}

/// A job that reads from one snapshot locks its row, so nothing renews its lease.
#[tokio::test]
async fn a_job_whose_lease_is_overdue_still_counts_as_running() {
    let database = prepared().await;
    let (pool, id) = (&database.pool, consumers::get(&database.pool, "notes").await.unwrap().id);
    OUTBOX.submit(&mut *pool.acquire().await.unwrap(), job("slow")).await.unwrap();
    assert!(!backlog::sample(pool, id).await.unwrap().backlog.is_leased);
    lease_next(pool, id, Duration::ZERO).await.unwrap();
    assert!(backlog::sample(pool, id).await.unwrap().backlog.is_leased);
}

#[tokio::test(flavor = "multi_thread")]
async fn one_keys_rejected_jobs_pause_no_other() {
    let mut service = Service::new().await;
    service.start().await;
    service.submit(150, false, Some(1), Rejects).await;
    until_count(&service.database, "{dead_letters} WHERE reason = 'rejected'", 150).await;
    let healthy = service.submit(5, false, Some(2), Succeeds).await;
    service.until_applied(&healthy).await;
    assert_eq!(number(&service.database, "SELECT count(paused) FROM {consumers}").await, 0);
    service.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_outage_gets_few_calls_however_many_jobs_wait() {
    outage(200, None).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn so_does_the_outage_of_one_key() {
    outage(40, Some(1)).await;
}

async fn outage(count: u32, key: Option<u32>) {
    let mut service = Service::new().await;
    service.start().await;
    let jobs = service.submit(count, false, key, Fails).await;
    until_count(&service.database, "{dead_letters} WHERE attempts > 0", count.into()).await;
    let before = service.calls(&jobs);
    sleep(Duration::from_secs(10)).await;
    let calls = service.calls(&jobs) - before;
    assert!((1..=8).contains(&calls), "{calls} calls in ten seconds");
    service.release(&jobs);
    service.until_applied(&jobs).await;
    service.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_success_makes_a_consumer_ready_although_its_breaker_is_open() {
    let mut service = Service::new().await;
    service.start_with(watchful()).await;
    let health = service.health[0].clone();
    let until_open = async |expected: bool| {
        eventually(WAIT_TIMEOUT / 2, async || {
            let is_open = health.report().problems.iter().any(|it| matches!(it, Problem::CircuitOpen { .. }));
            anyhow::ensure!(is_open == expected, "{health:?}");
            Ok(())
        })
        .await;
    };
    service.submit(20, false, None, Fails).await;
    until_count(&service.database, "{dead_letters} WHERE attempts > 0", 20).await;
    until_open(true).await;
    execute(&service.database, "DELETE FROM {dead_letters}").await;
    let good = service.submit(1, false, None, Succeeds).await;
    service.until_applied(&good).await;
    let slow = service.submit(1, false, None, Hangs).await;
    service.until_called(&slow, 1).await;
    until_open(false).await;
    service.release(&slow);
    service.stop().await;
}

#[tokio::test]
async fn the_test_kit_keeps_a_keys_order() {
    let mut service = Service::new().await;
    let pool = service.database.pool.clone();
    let worker = || Worker::builder(pool.clone()).state(service.script.clone()).consume_enqueued::<ordered>();
    let workers = [worker(), worker()];
    let postponed = service.submit(1, true, Some(1), Postpones).await;
    service.submit(1, true, Some(2), Rejects).await;
    for key in [1, 2, 3] {
        service.submit(1, true, Some(key), Succeeds).await;
    }
    for (worker, (parked, expected)) in workers.into_iter().zip([(1, &[5, 4][..]), (0, &[5, 4, 1, 3])]) {
        run_pending(&worker).expect_parked(parked).await.unwrap();
        assert_eq!(service.applied().await, expected);
        service.release(&postponed);
        advance_timers(&pool, HOUR).await.unwrap();
    }
}
