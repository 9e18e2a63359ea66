//! What the CLI and the console say about `on_dead`. No worker runs, so each test moves the jobs itself.

use std::time::Duration;

use handstamp::testing::register;
use handstamp::{BoxError, Inbox, Job, Json, Outbox, Timer, idempotent};
use handstamp_inbox::failure::Reason;
use handstamp_inbox::waiting::transitions::mark_dead;
use handstamp_inbox::{dead_letters, timers};
use handstamp_tests::passable;
use serde_json::json;

use crate::both_databases::{Fixture, on_both};
use crate::console_server::ConsoleServer;
use crate::jobs_page::{assert_has, form};

const HOUR: Duration = Duration::from_hours(1);
const DESPITE: [&str; 5] = ["dlq", "replay", "1", "--no-wait", "--despite-failure-job"];

on_both! {
    #[idempotent(consumer = "payouts", key = job_id, on_dead = refund)]
    async fn pay(_: Json<u32>, _: &mut Inbox<Db>) -> Result<(), BoxError> {
        tokio::task::yield_now().await;
        Ok(())
    }

    #[idempotent(consumer = "refunds", key = job_id)]
    async fn refund(_: Json<u32>, _: &mut Inbox<Db>) -> Result<(), BoxError> {
        tokio::task::yield_now().await;
        Ok(())
    }

    async fn submit(fixture: &Fixture<Db>, id: &str) -> anyhow::Result<String> {
        Ok(Outbox::without_relay().submit(&mut *fixture.pool.acquire().await?, Job::new::<pay>(&5).id(id)).await?)
    }

    /// Returns the id of the timer.
    async fn delay(fixture: &Fixture<Db>, id: &str) -> anyhow::Result<String> {
        let timer = Timer::after(HOUR, Job::new::<pay>(&5).id(id)).name(id);
        Outbox::without_relay().schedule(&mut *fixture.pool.acquire().await?, timer).await?;
        let list = fixture.cli.json(["timers", "list", "--name", id, "--json"]).await;
        Ok(list[0]["id"].as_str().unwrap_or_default().to_owned())
    }

    /// As `delay`, without comparing the id with earlier jobs, as in 0.1.
    async fn delay_unchecked(fixture: &Fixture<Db>, id: &str) -> anyhow::Result<String> {
        let timer = delay(fixture, "unchecked").await?;
        let rename = format!("UPDATE handstamp.timers SET event_id = '{id}' WHERE event_id = 'unchecked'");
        fixture.execute(&rename).await;
        Ok(timer)
    }

    /// Row 1 is the payout `a`, which has failed. Row 2 is its refund.
    async fn with_refund() -> anyhow::Result<Fixture<Db>> {
        let fixture = Fixture::<Db>::new().await;
        register::<pay>(&fixture.pool).await?;
        submit(&fixture, "a").await?;
        mark_dead(&fixture.pool, passable(1), Reason::Rejected, "declined", 1, None).await?;
        Ok(fixture)
    }

    #[tokio::test]
    async fn a_replay_is_refused_until_the_command_that_it_names_has_ended_the_failure_job() {
        for state in ["is waiting", "is retrying", "was stopped", "has failed", "is postponed"] {
            let fixture = with_refund().await.unwrap();
            let (cli, pool) = (&fixture.cli, &fixture.pool);
            match state {
                "is waiting" => {}
                "is postponed" => timers::postpone(pool, &dead_letters::show(pool, 2).await.unwrap(), HOUR).await.unwrap(),
                _ => {
                    let retry_in = (state != "has failed").then_some(HOUR);
                    mark_dead(pool, passable(2), Reason::Failed, "down", 1, retry_in).await.unwrap();
                }
            }
            if state == "was stopped" {
                cli.run(["dlq", "cancel", "2"]).await.done();
            }
            let state = state.replace("postponed", "waiting");
            let console = ConsoleServer::start(&fixture.url, &["--token", "sesame"]).await;
            let cookie = console.unlock("sesame").await;
            let page = console.send("GET /jobs/1", &cookie, "").await;
            assert!(page.contains(&state) && !page.contains("/letters/1/replay"), "{page}");
            assert_has(&console.send("POST /letters/1/replay", &cookie, "despite_failure_job=1").await, "HTTP/1.1 409");
            console.stop().await;
            for noun in ["dlq", "jobs"] {
                assert_has(cli.run([noun, "show", "1"]).await.done(), &state);
                assert_eq!(cli.json([noun, "show", "1", "--json"]).await["failure_job_status"], state.split(' ').next_back().unwrap());
            }
            assert_has(cli.run(["dlq", "replay", "1", "--dry-run", "--despite-failure-job"]).await.done(), &state);
            let preview = cli.json(["dlq", "replay", "1", "--dry-run", "--despite-failure-job", "--json"]).await;
            assert_eq!(preview["letters"], json!([]));
            assert_has(preview["refusal"].as_str().unwrap(), &state);
            let refusal = cli.run(DESPITE).await;
            assert_eq!(cli.json(["jobs", "show", "1", "--json"]).await["state"], "failed");

            cli.paste(refusal.refused(), "handstamp ", "").await.done();
            cli.run(["dlq", "erase", "refunds", "--yes"]).await.done();
            assert_has(cli.run(["dlq", "replay", "1", "--no-wait"]).await.refused(), "was cancelled");
            assert_has(cli.run(DESPITE).await.done(), "get no other if they fail: 1");
            assert_eq!(cli.json(["jobs", "show", "1", "--json"]).await["state"], "retrying");
        }
    }

    #[tokio::test]
    async fn a_failure_job_is_found_whatever_its_handlers_key() {
        let fixture = with_refund().await.unwrap();
        fixture.execute("UPDATE handstamp.consumers SET key_definition = 'json(\"/id\")' WHERE name = 'refunds'").await;
        let refusal = fixture.cli.run(DESPITE).await;
        fixture.cli.paste(refusal.refused(), "handstamp jobs cancel 2", "").await.done();
        fixture.cli.run(DESPITE).await.done();
    }

    #[tokio::test]
    async fn cancelling_the_delayed_copy_of_a_stopped_job_refunds_nothing() {
        let fixture = with_refund().await.unwrap();
        let cli = &fixture.cli;
        submit(&fixture, "b").await.unwrap();
        mark_dead(&fixture.pool, passable(3), Reason::Failed, "down", 1, Some(HOUR)).await.unwrap();
        assert_has(cli.run(["dlq", "cancel", "3"]).await.done(), "only if you drop them");
        let timer = delay_unchecked(&fixture, "b").await.unwrap();
        assert_eq!(cli.json(["timers", "cancel", &timer, "--yes", "--json"]).await["failure_jobs"], json!({}));
        let console = ConsoleServer::start(&fixture.url, &["--token", "sesame"]).await;
        let form = format!("rows=&timers={}", delay_unchecked(&fixture, "b").await.unwrap());
        assert_has(&console.send("POST /jobs/cancel", &console.unlock("sesame").await, &form).await, "1 job cancelled");
        console.stop().await;
        let job = cli.json(["jobs", "show", "3", "--json"]).await;
        assert_eq!([&job["state"], &job["failure_job"]], [&json!("stopped"), &json!(null)]);
    }

    #[tokio::test]
    async fn advice_and_buttons_count_only_what_a_bulk_replay_runs() {
        let fixture = with_refund().await.unwrap();
        let (cli, pool) = (&fixture.cli, &fixture.pool);
        let console = ConsoleServer::start(&fixture.url, &["--token", "sesame"]).await;
        let cookie = console.unlock("sesame").await;
        let (advice, page) = (cli.run(["doctor"]).await.stdout, console.send("GET /letters", &cookie, "").await);
        assert!(advice.contains("drop it") && !advice.contains("dlq replay payouts"), "{advice}");
        assert!(page.contains("Drop 1…") && !page.contains("/letters/replay"), "{page}");

        submit(&fixture, "b").await.unwrap();
        mark_dead(pool, passable(3), Reason::Failed, "down", 1, Some(HOUR)).await.unwrap();
        assert_has(&cli.run(["doctor"]).await.stdout, "`handstamp dlq replay payouts --yes`. That skips the 1 that");
        let page = console.send("GET /letters", &cookie, "").await;
        assert!(page.contains("Replay all 1<") && page.contains("Drop all 2…"), "{page}");
        let queued = console.send("POST /letters/replay", &cookie, "ids=3").await;
        assert_has(&queued, "On a final failure, <code>on_dead</code> submits 1 failure job");

        for (headers, form, expected) in [
            ("", "ids=1,3&confirm=1", "HTTP/1.1 403"),
            (&*cookie, "ids=&confirm=1", "HTTP/1.1 400"),
            (&*cookie, "ids=1,3", "would submit 1 failure job to <code>refunds</code>"),
            (&*cookie, "ids=1,3", "Drop 2 dead letters?"),
            (&*cookie, "ids=1,3&confirm=1", "submitted 1 failure job to <code>refunds</code>"),
            (&*cookie, "ids=1,3&confirm=1", "0 dead letters dropped"),
        ] {
            assert_has(&console.send("POST /letters/drop", headers, form).await, expected);
        }
        assert_has(cli.run(["jobs", "list", "refunds"]).await.done(), "2 jobs in total");
        console.stop().await;
    }

    #[tokio::test]
    async fn the_console_names_the_failure_jobs_of_each_cancellation() {
        let fixture = with_refund().await.unwrap();
        for id in ["b", "c"] {
            submit(&fixture, id).await.unwrap();
        }
        let timer = delay(&fixture, "d").await.unwrap();
        delay(&fixture, "e").await.unwrap();
        let console = ConsoleServer::start(&fixture.url, &["--token", "sesame"]).await;
        let cookie = console.unlock("sesame").await;
        console.wait_for("/jobs/3", &["On a cancellation", "submits 1 failure job to refunds"]).await;
        console.send("POST /jobs/3/cancel", &cookie, "").await;
        console.wait_for("/jobs/3", &["cancelled", "Its failure job", "is waiting"]).await;

        assert_has(&console.get(&format!("/timers/{timer}/cancel")).await, "This submits a failure job to refunds");
        assert_has(&console.send("POST /timers/cancel", &cookie, &format!("id={timer}")).await, "submitted 1 failure job");

        let preview = console.send("GET /jobs/cancel?consumer=payouts", &cookie, "").await;
        assert_has(&preview, "would submit 2 failure jobs");
        let result = console.send("POST /jobs/cancel", &cookie, &form(&preview, ["rows", "timers"])).await;
        assert_has(&result, "submitted 2 failure jobs");
        assert_has(fixture.cli.run(["jobs", "list", "refunds"]).await.done(), "5 jobs in total");
        console.stop().await;
    }

    #[tokio::test]
    async fn a_timer_with_a_refused_id_says_so() {
        let fixture = with_refund().await.unwrap();
        let (cli, refused, accepted) = (&fixture.cli, delay_unchecked(&fixture, "a").await.unwrap(), delay(&fixture, "b").await.unwrap());
        assert_eq!(cli.json(["timers", "run", &accepted, "--json"]).await["refused"], json!(false));
        assert_has(cli.run(["timers", "run", &refused]).await.done(), "is parked as a collision");
        assert_has(cli.run(["timers", "run", &refused, "--yes"]).await.done(), "is parked as a collision");

        let log = tempfile::NamedTempFile::new().unwrap();
        let subscriber = tracing_subscriber::fmt().with_writer(std::sync::Mutex::new(log.reopen().unwrap())).finish();
        let _guard = tracing::subscriber::set_default(subscriber);
        assert_eq!(timers::fire(&fixture.pool, 0).await.unwrap().len(), 1);
        assert_has(&std::fs::read_to_string(log.path()).unwrap(), "parked a collision: a job was not submitted");
        assert_has(cli.run(["jobs", "list", "payouts"]).await.done(), "2 jobs in total: 2 failed");
    }
}
