//! An operator finds an order's work, runs a past period, and repairs a renamed job handler.

use std::sync::{Arc, Mutex};
use std::time::{Duration, UNIX_EPOCH};

use handstamp::testing::{register, run_pending};
use handstamp::{BoxError, EventId, Inbox, Job, Outbox, Period, Schedule, State, Timer, Worker, idempotent};
use handstamp_core::utc::utc;
use handstamp_tests::Running;
use serde_json::json;

use crate::both_databases::{Fixture, on_both, until};
use crate::console_server::ConsoleServer;
use crate::jobs_page::assert_has;

const HOUR: Duration = Duration::from_hours(1);
const DAY: i64 = 86_400;

type Runs = Arc<Mutex<Vec<String>>>;

on_both! {
    #[idempotent(consumer = "reports", key = job_id, retention = "7 days")]
    async fn report(period: Period, State(runs): State<Runs>, inbox: &mut Inbox<Db>) -> Result<(), BoxError> {
        inbox.store_result(&()).await?;
        runs.lock().unwrap().push(utc(period.due.duration_since(UNIX_EPOCH)?.as_secs().cast_signed()));
        Ok(())
    }

    #[idempotent(consumer = "timeouts", key = job_id, tenant = header("tenant"))]
    async fn expire(inbox: &mut Inbox<Db>) -> Result<(), BoxError> {
        Ok(inbox.store_result(&()).await?)
    }

    #[idempotent(consumer = "deadlines", key = job_id)]
    async fn renamed(EventId(id): EventId, State(runs): State<Runs>, inbox: &mut Inbox<Db>) -> Result<(), BoxError> {
        inbox.store_result(&()).await?;
        runs.lock().unwrap().push(id);
        Ok(())
    }

    async fn submit(fixture: &Fixture<Db>, consumer: &str, id: &str) {
        let job = Job::untyped(consumer, &()).id(id).key("order-9");
        Outbox::without_relay().submit(&mut *fixture.pool.acquire().await.unwrap(), job).await.unwrap();
    }

    async fn schedule(fixture: &Fixture<Db>, timer: Timer) {
        Outbox::without_relay().schedule(&mut *fixture.pool.acquire().await.unwrap(), timer).await.unwrap();
    }

    async fn apply_timeouts(fixture: &Fixture<Db>) {
        run_pending(&Worker::builder(fixture.pool.clone()).consume_enqueued::<expire>()).await.unwrap();
    }

    #[tokio::test]
    async fn a_past_period_runs_once_with_its_own_time() {
        let (fixture, runs) = (Fixture::<Db>::new().await, Runs::default());
        let cli = &fixture.cli;
        register::<report>(&fixture.pool).await.unwrap();
        let worker = Running::start(Worker::builder(fixture.pool.clone()).state(Arc::clone(&runs)).consume_enqueued::<report>());
        // Neither fires during the test.
        let hour = (UNIX_EPOCH.elapsed().unwrap().as_secs() / 3_600 + 12) % 24;
        for (name, rule) in [("cron", Schedule::cron(&format!("0 {hour} * * *"), "UTC").unwrap()), ("every", Schedule::every(24 * HOUR))] {
            schedule(&fixture, Timer::repeating(name, rule, Job::untyped("reports", &()))).await;
            let timer = &cli.json(["timers", "list", "--name", name, "--json"]).await[0];
            let (id, next) = (timer["id"].as_str().unwrap(), handstamp_core::utc::parse(timer["due_at"].as_str().unwrap()).unwrap());
            assert_has(cli.run(["timers", "run", id, "--due", &utc(next - 3 * DAY)]).await.refused(), "was set or changed at");
            let set_long_ago = uuid::Uuid::new_v7(uuid::Timestamp::from_unix(uuid::NoContext, 1_700_000_000, 0)).to_string();
            fixture.execute(&format!("UPDATE handstamp.timers SET id = '{set_long_ago}' WHERE id = '{id}'")).await;
            let id = &*set_long_ago;
            let run = async |due: i64| cli.run(["timers", "run", id, "--due", &utc(due), "--yes"]).await;
            let due = next - 3 * DAY;
            assert_has(cli.run(["timers", "run", id]).await.done(), "as the period's time");
            assert_has(cli.run(["timers", "run", id, "--due", &utc(due)]).await.done(), "would run");
            assert_has(run(due - 60).await.refused(), &format!("its next one after that is at {}", utc(due)));
            assert_has(run(next).await.refused(), "has not fired yet");
            until("the retention is recorded", async || cli.run(["timers", "run", id, "--due", &utc(next - 9 * DAY)]).await.stderr.contains("`retention`")).await;
            run(due).await.done();
            until("it has applied", async || run(due).await.refused().contains("`applied`")).await;
            assert_eq!(std::mem::take(&mut *runs.lock().unwrap()), [utc(due)]);
        }
        worker.stop().await.unwrap();
    }

    #[tokio::test]
    async fn one_search_finds_every_kind_of_name() {
        let fixture = Fixture::<Db>::new().await;
        register::<expire>(&fixture.pool).await.unwrap();
        submit(&fixture, "timeouts", "done").await;
        apply_timeouts(&fixture).await;
        let job = |id: &str| Job::new::<expire>(&()).id(id).tenant("acme");
        Outbox::without_relay().submit(&mut *fixture.pool.acquire().await.unwrap(), job("waiting").key("order-9")).await.unwrap();
        schedule(&fixture, Timer::after(HOUR, job("delayed")).name("broken-9")).await;
        for (name, expected) in [
            ("order-9", [1, 0, 0]),
            ("waiting", [1, 0, 0]),
            ("broken-9", [0, 1, 0]),
            ("delayed", [0, 1, 0]),
            ("acme", [1, 1, 0]),
            ("done", [0, 0, 1]),
            ("acm", [0, 0, 0]),
        ] {
            let found = fixture.cli.json(["find", name, "--json"]).await;
            assert_eq!(["dead_letters", "timers", "applied"].map(|kind| found[kind].as_array().unwrap().len()), expected, "{name}");
        }
        assert_has(fixture.cli.run(["find", "acm"]).await.done(), "timer name or tenant");
        let console = ConsoleServer::start(&fixture.url, &[]).await;
        for (name, phrase) in [("acme", "job in row"), ("broken-9", "fires in"), ("done", "event key timeouts"), ("acm", "Nothing was found")] {
            console.wait_for(&format!("/find?key={name}"), &[phrase]).await;
        }
        console.wait_for("/jobs?id=+done+", &["was applied"]).await;
        console.stop().await;
    }

    #[tokio::test]
    async fn a_merge_leaves_a_replaced_timer_behind_even_if_one_of_the_two_has_fired() {
        let (fixture, runs) = (Fixture::<Db>::new().await, Runs::default());
        register::<expire>(&fixture.pool).await.unwrap();
        register::<renamed>(&fixture.pool).await.unwrap();
        for (consumer, name, delay) in [
            ("timeouts", "extended", Duration::ZERO),
            ("timeouts", "kept", Duration::ZERO),
            ("timeouts", "unread", Duration::ZERO),
            ("deadlines", "unread", HOUR),
            ("timeouts", "shortened", HOUR),
            ("deadlines", "extended", HOUR),
            ("deadlines", "shortened", Duration::ZERO),
        ] {
            let job = Job::untyped(consumer, &()).id(format!("{consumer} {name}"));
            schedule(&fixture, Timer::after(delay, job).name(name)).await;
        }
        until("four timers have fired", async || {
            handstamp_inbox::timers::fire(&fixture.pool, 0).await.unwrap();
            fixture.cli.json(["jobs", "list", "--json"]).await.as_array().map(Vec::len) == Some(4)
        })
        .await;
        let parked = "was_stored = true, reason = 'decode', replay_at = NULL, failed_build = 1";
        fixture.execute(&format!("UPDATE handstamp.dead_letters SET {parked} WHERE timer_name = 'unread'")).await;

        let merged = fixture.cli.run(["consumers", "merge", "timeouts", "deadlines", "--yes"]).await;
        assert_has(merged.done(), "3 job(s) or timer(s) stay");
        run_pending(&Worker::builder(fixture.pool.clone()).state(Arc::clone(&runs)).consume_enqueued::<renamed>()).await.unwrap();
        runs.lock().unwrap().sort();
        assert_eq!(*runs.lock().unwrap(), ["deadlines shortened", "timeouts kept"]);
    }

    #[tokio::test]
    async fn a_renamed_job_handler_gets_its_jobs_timers_and_keys_back() {
        let (fixture, runs) = (Fixture::<Db>::new().await, Runs::default());
        let cli = &fixture.cli;
        register::<expire>(&fixture.pool).await.unwrap();
        submit(&fixture, "timeouts", "done").await;
        apply_timeouts(&fixture).await;
        for id in ["first", "again", "second"] {
            submit(&fixture, "timeouts", id).await;
        }
        register::<renamed>(&fixture.pool).await.unwrap();
        let worker = Running::start(Worker::builder(fixture.pool.clone()).state(Arc::clone(&runs)).consume_enqueued::<renamed>());
        submit(&fixture, "deadlines", "again").await;
        for (consumer, name) in [("timeouts", "moved"), ("timeouts", "replaced"), ("deadlines", "replaced")] {
            schedule(&fixture, Timer::after(HOUR, Job::untyped(consumer, &())).name(name)).await;
        }
        until("the new handler runs", async || *runs.lock().unwrap() == ["again"]).await;

        let advice = cli.run(["consumers", "rename", "timeouts", "deadlines"]).await;
        let merge = async |flags| cli.paste(advice.refused(), "handstamp consumers merge", flags).await;
        assert_has(merge("").await.done(), "would move 3 job(s), 1 timer(s) and 1 event key(s)");
        assert_has(merge("--yes").await.done(), "1 job(s) or timer(s) stay");
        assert_has(merge("--yes").await.done(), "moved 0 job(s), 0 timer(s) and 0 event key(s)");
        submit(&fixture, "deadlines", "done").await;
        until("every job has run", async || cli.json(["jobs", "list", "--json"]).await == json!([])).await;
        worker.stop().await.unwrap();
        assert_eq!(*runs.lock().unwrap(), ["again", "first", "second"]);
        assert_eq!(cli.json(["timers", "list", "--consumer=deadlines", "--json"]).await.as_array().map(Vec::len), Some(2));
    }
}
