//! Each period of a schedule runs once.

use std::time::{Duration, UNIX_EPOCH};

use anyhow::ensure;
use handstamp::testing::{advance, advance_timers, enqueued, register, run_pending};
use handstamp::{
    BoxError, Job, Json, Period, Schedule, Timer, TimerName, Worker, WorkerBuilder, idempotent, reject,
};
use handstamp_inbox::failure::Reason;
use handstamp_inbox::timers;
use handstamp_inbox::timers::admin::{TimerEntry, TimerFilter};
use handstamp_inbox::timers::declarations::{Declaration, declare};
use handstamp_inbox::waiting::transitions::{mark_dead, replay_failed};
use handstamp_ops::Intervals;
use handstamp_tests::passable;
use handstamp_tests::{Running, eventually};
use sqlx::pool::PoolOptions;

use super::handlers::record;
use super::timers::{HOUR, OUTBOX, job, note, notes, prepared, skip_an_hour};
use super::{Connection, Store, effects, execute, new_database, number, until_count};
use crate::database::{Database, WAIT_TIMEOUT};

const DAY: Duration = Duration::from_hours(24);

async fn record_period(period: Period, conn: &mut Connection) -> sqlx::Result<()> {
    record(&period.due.duration_since(UNIX_EPOCH).unwrap().as_millis().to_string(), conn).await
}

/// Declares one version of the consumer `reports`.
macro_rules! version {
    ($name:ident $(, $($schedule:tt)*)?) => {
        #[idempotent(consumer = "reports", key = header("event_id") $(, schedule = $($schedule)*)?)]
        async fn $name(period: Period, conn: &mut Connection) -> sqlx::Result<()> {
            record_period(period, conn).await
        }
    };
}

version!(each_second, every("1 second"));
version!(hourly, every("1 hour"));
version!(nightly, cron("30 2 * * *", "Asia/Kolkata"));
version!(unscheduled);

fn builder(database: &Database<Store>) -> WorkerBuilder<Store, ()> {
    Worker::builder(
        PoolOptions::new().max_connections(4).connect_lazy_with((*database.pool.connect_options()).clone()),
    )
}

/// Starts a worker whose declarations last two seconds.
fn start(worker: WorkerBuilder<Store, ()>) -> Running {
    Running::with_intervals(worker, Intervals { inspect: Duration::from_millis(500), ..Intervals::default() })
}

/// Returns the due time of each run, and checks that no period is missing or repeated.
async fn periods(database: &Database<Store>, interval: Duration) -> Vec<u128> {
    let mut periods: Vec<u128> = effects(database).await.iter().filter_map(|due| due.parse().ok()).collect();
    periods.sort_unstable();
    assert!(periods.is_sorted_by(|before, due| due - before == interval.as_millis()), "{periods:?}");
    periods
}

async fn timers(database: &Database<Store>) -> Vec<TimerEntry> {
    timers::admin::list(&database.pool, &TimerFilter::default(), 100).await.unwrap()
}

async fn until_schedule(database: &Database<Store>, expected: Option<&str>) {
    eventually(WAIT_TIMEOUT, async || {
        let found = timers(database).await.pop().and_then(|timer| timer.schedule);
        ensure!(found.as_deref() == expected, "{found:?}");
        Ok(())
    })
    .await;
}

async fn until_runs(database: &Database<Store>, more: usize) {
    let wanted = effects(database).await.len() + more;
    eventually(WAIT_TIMEOUT, async || {
        handstamp_tests::reached(effects(database).await.len().min(wanted), wanted)
    })
    .await;
}

async fn schedule(database: &Database<Store>, timer: Timer) -> sqlx::Result<String> {
    OUTBOX.schedule(&mut *database.pool.acquire().await?, timer).await
}

#[tokio::test(flavor = "multi_thread")]
async fn each_period_runs_once_through_restarts_of_several_workers() {
    let database = new_database().await;
    let worker = || start(builder(&database).consume_enqueued::<each_second>());
    let mut workers = vec![worker(), worker()];
    for _ in 0..4 {
        until_runs(&database, 1).await;
        workers.remove(0).stop().await.unwrap();
        workers.push(worker());
    }
    for worker in workers {
        worker.stop().await.unwrap();
    }
    assert!(periods(&database, Duration::from_secs(1)).await.len() >= 4);
}

#[tokio::test]
async fn after_downtime_every_period_runs_whoever_else_was_up() {
    let database = prepared().await;
    let other = start(builder(&database).consume_enqueued::<note>());
    run_pending(&builder(&database).consume_enqueued::<hourly>()).await.unwrap();
    execute(&database, "UPDATE {timers} SET next_ms = next_ms - 4 * 3600000").await;
    schedule(&database, Timer::after(Duration::ZERO, job("other"))).await.unwrap();
    until_count(&database, "effect", 1).await;
    let due = u128::try_from(timers(&database).await[0].due_ms).unwrap();
    assert_eq!(
        timers::admin::list(&database.pool, &TimerFilter { overdue_only: true, ..TimerFilter::default() }, 9)
            .await
            .unwrap()
            .len(),
        1
    );

    let worker = start(builder(&database).consume_enqueued::<hourly>());
    until_count(&database, "effect", 5).await;
    worker.stop().await.unwrap();
    other.stop().await.unwrap();
    assert_eq!(periods(&database, HOUR).await, [0, 1, 2, 3].map(|hours| due + hours * HOUR.as_millis()));
}

#[tokio::test]
async fn a_paused_consumer_catches_up() {
    let database = new_database().await;
    run_pending(&builder(&database).consume_enqueued::<hourly>()).await.unwrap();
    execute(&database, "UPDATE {consumers} SET paused = 'by a test'").await;
    for _ in 0..3 {
        assert_eq!(advance_timers(&database.pool, HOUR).await.unwrap(), 0);
    }
    execute(&database, "UPDATE {consumers} SET paused = NULL").await;
    assert_eq!(run_pending(&builder(&database).consume_enqueued::<hourly>()).await.unwrap(), 3);
    assert_eq!(periods(&database, HOUR).await.len(), 3);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_deploy_changes_or_removes_a_schedule_once_its_last_worker_has_stopped() {
    let database = new_database().await;
    let old = start(builder(&database).consume_enqueued::<each_second>());
    until_runs(&database, 1).await;
    let new = start(builder(&database).consume_enqueued::<nightly>());
    until_runs(&database, 3).await;
    old.stop().await.unwrap();
    until_schedule(&database, Some("at 30 2 * * * in Asia/Kolkata")).await;
    periods(&database, Duration::from_secs(1)).await;

    let kept = timers::admin::cancel(&database.pool, &TimerFilter::default(), false).await.unwrap();
    assert_eq!((kept.count, kept.declared), (0, 1));
    let last = start(builder(&database).consume_enqueued::<unscheduled>());
    new.stop().await.unwrap();
    until_schedule(&database, None).await;
    last.stop().await.unwrap();
}

#[tokio::test]
async fn a_test_advances_a_cron_schedule_period_by_period() {
    let database = new_database().await;
    let worker = builder(&database).consume_enqueued::<nightly>();
    assert_eq!(run_pending(&worker).await.unwrap(), 0);
    for (steps, runs) in [(&[DAY][..], 1), (&[DAY / 2, DAY / 2], 1), (&[3 * DAY], 3)] {
        for step in steps {
            advance::<nightly>(&database.pool, *step).await.unwrap();
        }
        assert_eq!(run_pending(&worker).await.unwrap(), runs);
    }
    let runs = periods(&database, DAY).await.into_iter().map(|due| due % DAY.as_millis());
    assert!(runs.eq([21 * HOUR.as_millis(); 5]));
}

#[idempotent(consumer = "digests", key = header("event_id"))]
async fn digest(Json(is_valid): Json<bool>, period: Period, conn: &mut Connection) -> Result<(), BoxError> {
    if is_valid { Ok(record_period(period, conn).await?) } else { Err(reject("no such account").into()) }
}

fn digests(interval: Duration, is_valid: bool) -> Timer {
    Timer::repeating("account-7", Schedule::every(interval), Job::new::<digest>(&is_valid))
}

#[tokio::test]
async fn setting_a_repeating_timer_again_loses_and_repeats_no_period() {
    let database = new_database().await;
    let worker = builder(&database).consume_enqueued::<digest>();
    run_pending(&worker).await.unwrap();
    let first = schedule(&database, digests(HOUR, false)).await.unwrap();
    advance_timers(&database.pool, HOUR / 2).await.unwrap();
    assert_eq!(schedule(&database, digests(HOUR, false)).await.unwrap(), first);
    advance_timers(&database.pool, HOUR / 2).await.unwrap();
    let job = enqueued::<digest>(&database.pool).await.unwrap().remove(0);
    assert!(job.headers().get_all("event_id").eq([Some(first.as_bytes())]));
    run_pending(&worker).expect_parked(1).await.unwrap();

    // The parked run ends nothing, and a period that is due survives another schedule.
    schedule(&database, digests(HOUR, true)).await.unwrap();
    execute(&database, "UPDATE {timers} SET next_ms = next_ms - 3600000, ahead_ms = ahead_ms + 3600000")
        .await;
    schedule(&database, digests(DAY, true)).await.unwrap();
    assert_eq!(run_pending(&worker).await.unwrap(), 1);
    assert_eq!(advance_timers(&database.pool, 23 * HOUR).await.unwrap(), 0);
    assert_eq!(advance_timers(&database.pool, HOUR).await.unwrap(), 1);
    run_pending(&worker).await.unwrap();
    assert_eq!(periods(&database, DAY).await.len(), 2);

    let name = TimerName::job::<digest>("account-7");
    assert_eq!(
        OUTBOX.cancel_timer(&mut *database.pool.acquire().await.unwrap(), name).await.unwrap(),
        handstamp::JobCancellation::Cancelled
    );
    assert_eq!(advance_timers(&database.pool, 7 * DAY).await.unwrap(), 0);
}

#[tokio::test]
async fn a_new_interval_does_not_postpone_the_next_run() {
    let database = new_database().await;
    register::<digest>(&database.pool).await.unwrap();
    schedule(&database, digests(30 * DAY, true)).await.unwrap();
    advance_timers(&database.pool, 29 * DAY).await.unwrap();
    for days in [31, 30] {
        schedule(&database, digests(days * DAY, true)).await.unwrap();
    }
    assert_eq!(advance_timers(&database.pool, DAY).await.unwrap(), 1);
}

#[tokio::test]
async fn a_move_to_the_west_skips_no_period() {
    let database = prepared().await;
    let set = async |zone| {
        let schedule = Schedule::cron("0 0,2,4,6,8,10,12,14,16,18,20,22 * * *", zone).unwrap();
        let timer = Timer::repeating("reminder", schedule, job("a"));
        OUTBOX.schedule(&mut *database.pool.acquire().await.unwrap(), timer).await.unwrap();
    };
    set("Pacific/Kiritimati").await;
    // Its period is due, and has not been fired.
    execute(&database, "UPDATE {timers} SET next_ms = next_ms - 7200000, local_ms = local_ms - 7200000")
        .await;
    set("Pacific/Honolulu").await;
    for period in [Duration::ZERO, 2 * HOUR] {
        assert_eq!(advance_timers(&database.pool, period).await.unwrap(), 1);
        execute(&database, "DELETE FROM {dead_letters}").await;
    }
}

#[tokio::test]
async fn many_accounts_fire_once_each() {
    let database = prepared().await;
    let mut transaction = database.pool.begin().await.unwrap();
    let schedule = Schedule::cron("0 9 * * *", "UTC").unwrap();
    for account in (0..450).map(|account: u32| account.to_string()) {
        let timer =
            Timer::repeating(&account, schedule.clone(), job(&account).key(&*account).header("a", "b"));
        OUTBOX.schedule(&mut transaction, timer).await.unwrap();
    }
    transaction.commit().await.unwrap();
    assert_eq!(advance_timers(&database.pool, DAY).await.unwrap(), 450);
    let jobs = enqueued::<note>(&database.pool).await.unwrap();
    assert!(jobs.iter().all(|job| job.key() == Some(job.json::<String>().unwrap().as_bytes())));
    assert!(jobs.iter().all(|job| job.headers().get_all("a").count() == 1));
    assert_eq!(number(&database, "SELECT count(DISTINCT event_key) FROM {dead_letters}").await, 450);
}

#[tokio::test]
async fn a_schedule_that_a_worker_cannot_read_blocks_no_other() {
    let database = prepared().await;
    for name in ["unreadable", "readable"] {
        schedule(&database, Timer::repeating(name, Schedule::every(HOUR), job(name))).await.unwrap();
    }
    execute(&database, "UPDATE {timers} SET schedule = 'cron Mars/Gale 0 2 * * *' WHERE name = 'unreadable'")
        .await;
    let failure = advance_timers(&database.pool, HOUR).await.unwrap_err();
    assert!(failure.to_string().contains("Mars/Gale"), "{failure}");
    assert_eq!((notes(&database).await, timers(&database).await.len()), (vec!["readable".to_owned()], 2));
}

#[tokio::test]
async fn a_name_is_shared_with_timers_that_fire_once() {
    let database = prepared().await;
    let repeating = |text| Timer::repeating("a", Schedule::every(HOUR), job(text));
    let first = schedule(&database, Timer::after(HOUR, job("kept")).name("a").if_absent()).await.unwrap();
    for timer in [Timer::after(Duration::ZERO, job("ignored")).name("a"), repeating("ignored")] {
        assert_eq!(schedule(&database, timer.if_absent()).await.unwrap(), first);
    }
    skip_an_hour(&database).await;
    assert_eq!(schedule(&database, repeating("ignored").if_absent()).await.unwrap(), first);
    assert_eq!(notes(&database).await, ["kept"]);
    execute(&database, "DELETE FROM {dead_letters}").await;
    schedule(&database, repeating("replaced").if_absent()).await.unwrap();
    schedule(&database, Timer::after(HOUR, job("once")).name("a")).await.unwrap();
    for _ in 0..2 {
        advance_timers(&database.pool, HOUR + Duration::from_secs(1)).await.unwrap();
    }
    assert_eq!(notes(&database).await, ["once"]);
}

#[tokio::test]
async fn an_invalid_repeating_timer_is_refused() {
    let database = prepared().await;
    register::<digest>(&database.pool).await.unwrap();
    for (timer, expected) in [
        (digests(Duration::ZERO, true), "between 1 second"),
        (digests(HOUR, true).name(""), "1 to 512 bytes"),
        (Timer::repeating("a", Schedule::every(HOUR), job("").id("a")), "remove `Job::id`"),
        (Timer::after(HOUR, job("")).if_absent(), "needs a name"),
    ] {
        let error = schedule(&database, timer).await.unwrap_err();
        assert!(error.to_string().contains(expected), "{error}");
    }
    assert!(timers(&database).await.is_empty());
}

#[tokio::test]
async fn a_repeating_timer_is_refused_if_its_periods_would_be_duplicates() {
    let database = prepared().await;
    for (key, is_accepted) in [
        (r#"json("/event_id")"#, false),
        (r#"header("tenant")"#, false),
        ("content_hash", false),
        (r#"(json("/id"), uuid(header("event_id")))"#, true),
        (r#"(message_key, header("period_due"))"#, true),
        (r#"http_header("Event_Id")"#, true),
        ("with(period_key)", true),
    ] {
        execute(&database, &format!("UPDATE {{consumers}} SET key_definition = '{key}'")).await;
        for job in [job("a"), Job::untyped("notes", &"a")] {
            let set = schedule(&database, Timer::repeating("a", Schedule::every(HOUR), job)).await;
            assert_eq!(
                set.err().map(|error| error.to_string().contains(key)),
                (!is_accepted).then_some(true),
                "{key}"
            );
        }
        assert_eq!(timers(&database).await.len(), usize::from(is_accepted));
    }
}

#[tokio::test]
async fn a_version_without_the_schedule_leaves_its_due_period_after_an_outage() {
    let database = new_database().await;
    run_pending(&builder(&database).consume_enqueued::<hourly>()).await.unwrap();
    execute(&database, "UPDATE {timers} SET next_ms = next_ms - 3600000, declared_until = 1").await;
    // A named timer shows when the worker has fired all that it will.
    let named = Timer::repeating("a", Schedule::every(DAY), Job::untyped("reports", &0));
    schedule(&database, named).await.unwrap();
    execute(&database, "UPDATE {timers} SET next_ms = next_ms - 86400000 WHERE name = 'a'").await;
    let next = "SELECT next_ms FROM {timers} WHERE name = ''";
    let due = number(&database, next).await;
    let old =
        Running::with_intervals(builder(&database).consume_enqueued::<unscheduled>(), Intervals::default());
    until_count(&database, "effect", 1).await;
    old.stop().await.unwrap();
    assert_eq!(number(&database, next).await, due);
    assert_eq!(run_pending(&builder(&database).consume_enqueued::<hourly>()).await.unwrap(), 1);
}

#[idempotent(consumer = "sweeps", key = job_id, schedule = every("1 hour"))]
async fn sweep(conn: &mut Connection) -> sqlx::Result<()> {
    record("swept", conn).await
}

#[tokio::test]
async fn periods_wait_for_an_unfinished_run_and_merge_unless_the_handler_takes_them() {
    for (takes_period, runs) in [(true, 4), (false, 2)] {
        let database = new_database().await;
        let worker = builder(&database);
        let worker = if takes_period {
            worker.consume_enqueued::<hourly>()
        } else {
            worker.consume_enqueued::<sweep>()
        };
        run_pending(&worker).await.unwrap();
        for jobs in [1, 0, 0, 0] {
            assert_eq!(advance_timers(&database.pool, HOUR).await.unwrap(), jobs);
        }
        assert_eq!(timers::schedules::overdue(&database.pool).await.unwrap(), []);
        let id = timers(&database).await.remove(0).id;
        let refusal = timers::run_now(&database.pool, &id, uuid::Uuid::now_v7()).await.unwrap_err();
        assert!(refusal.to_string().contains("unfinished run"), "{refusal}");
        assert_eq!(run_pending(&worker).await.unwrap(), runs);
        assert_eq!(periods(&database, HOUR).await.len(), if takes_period { 4 } else { 0 });
    }
}

#[idempotent(consumer = "exports", key = header("event_id"))]
async fn export(Json(waits): Json<bool>, _: &mut Connection) -> Result<(), BoxError> {
    tokio::task::yield_now().await;
    Err(if waits { handstamp::postpone(DAY).into() } else { reject("no such account").into() })
}

#[tokio::test]
async fn a_postponed_run_holds_its_schedule_and_a_dead_letter_does_not() {
    let database = new_database().await;
    let worker = builder(&database).consume_enqueued::<export>();
    run_pending(&worker).await.unwrap();
    for waits in [true, false] {
        let hours = Schedule::every(HOUR);
        schedule(&database, Timer::repeating(waits.to_string(), hours, Job::new::<export>(&waits)))
            .await
            .unwrap();
    }
    for jobs in [2, 1, 1] {
        assert_eq!(advance_timers(&database.pool, HOUR).await.unwrap(), jobs);
        run_pending(&worker).expect_parked(1).await.unwrap();
    }
}

#[tokio::test]
async fn a_retrying_run_holds_its_schedule_until_it_fails_permanently() {
    let database = new_database().await;
    let pool = &database.pool;
    run_pending(&builder(&database).consume_enqueued::<hourly>()).await.unwrap();
    assert_eq!(advance_timers(pool, HOUR).await.unwrap(), 1);
    let id = number(&database, "SELECT id FROM {dead_letters}").await;
    mark_dead(pool, passable(id), Reason::Failed, "outage", 5, Some(DAY)).await.unwrap();
    assert_eq!(timers::schedules::overdue(pool).await.unwrap(), []);
    assert_eq!(advance_timers(pool, 2 * HOUR).await.unwrap(), 0);
    assert_eq!(timers::schedules::overdue(pool).await.unwrap().len(), 1);
    for (retry_in, jobs) in [(Some(DAY), 0), (None, 1)] {
        replay_failed(pool, id.into(), Reason::Failed, "outage", retry_in).await.unwrap();
        assert_eq!(advance_timers(pool, HOUR).await.unwrap(), jobs);
    }
}

#[tokio::test]
async fn a_due_period_survives_a_new_schedule_but_not_its_removal() {
    let database = new_database().await;
    for (successor, jobs) in [(None, 0), (Some("every 86400000"), 1)] {
        run_pending(&builder(&database).consume_enqueued::<hourly>()).await.unwrap();
        execute(&database, "UPDATE {timers} SET next_ms = next_ms - 3 * 3600000, declared_until = 1").await;
        let id = handstamp_inbox::consumers::list(&database.pool).await.unwrap()[0].id;
        let mut own = [Declaration::new(id, "reports", successor)];
        declare(&database.pool, &mut own, Duration::ZERO).await.unwrap();
        assert_eq!(advance_timers(&database.pool, Duration::ZERO).await.unwrap(), jobs);
    }
}

#[tokio::test]
async fn a_schedule_that_a_wrong_clock_left_ahead_resumes_unless_its_periods_have_run() {
    #[idempotent(consumer = "ticks", key = job_id, schedule = every("1 second"))]
    async fn tick(conn: &mut Connection) -> sqlx::Result<()> {
        record("tick", conn).await
    }
    let database = new_database().await;
    let worker = start(builder(&database).consume_enqueued::<tick>().consume_enqueued::<hourly>());
    until_count(&database, "{timers}", 2).await;
    let ahead = "UPDATE {timers} SET next_ms = next_ms + 7200000, declared_until = declared_until + 7200000";
    execute(&database, ahead).await;
    let periods = "SELECT max(next_ms) FROM {timers}";
    let phases = "SELECT min(next_ms) % 1000 FROM {timers}";
    let phase = number(&database, phases).await;
    let (ticks, next_period) = (effects(&database).await.len(), number(&database, periods).await);
    eventually(WAIT_TIMEOUT, async || {
        handstamp_tests::reached(effects(&database).await.len().min(ticks + 3), ticks + 3)
    })
    .await;
    worker.stop().await.unwrap();
    assert_eq!(number(&database, periods).await, next_period);
    assert_eq!(number(&database, phases).await, phase);
}

#[tokio::test]
async fn a_schedule_catches_up_on_each_period_once() {
    let database = new_database().await;
    let worker = start(builder(&database).consume_enqueued::<hourly>());
    until_count(&database, "{timers}", 1).await;
    worker.stop().await.unwrap();
    execute(&database, "UPDATE {timers} SET next_ms = next_ms - 1800000000").await;
    let worker = start(builder(&database).consume_enqueued::<hourly>());
    until_count(&database, "effect", 500).await;
    worker.stop().await.unwrap();
    assert_eq!(periods(&database, HOUR).await.len(), 500);
}
