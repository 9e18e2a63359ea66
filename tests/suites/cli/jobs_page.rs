//! The console's Jobs page. No worker runs, so the jobs stay where they are.

use std::time::Duration;

use handstamp::{BoxError, Inbox, Job, Message, Outbox, Record, Schedule, Timer, apply, idempotent};
use handstamp_inbox::failure::Reason;
use handstamp_inbox::waiting::transitions::mark_dead;
use handstamp_tests::passable;

use crate::both_databases::{Fixture, on_both};
use crate::console_server::ConsoleServer;
use crate::role::{Role, execute};
use crate::runner::migrated;

const HOUR: Duration = Duration::from_hours(1);

/// Returns the value of the attribute that `prefix` ends with.
fn attribute(html: &str, prefix: &str) -> Option<String> {
    Some(html.split_once(prefix)?.1.split('"').nth(1)?.replace("&amp;", "&"))
}

/// Returns the ids in the table of jobs.
pub fn listed(html: &str) -> Vec<&str> {
    html.split("<tr><td><a ").skip(1).filter_map(|row| row.split(['<', '>']).nth(1)).collect()
}

/// Returns what a browser would send for these hidden fields.
pub fn form(html: &str, names: [&str; 2]) -> String {
    let field =
        |name: &str| format!("{name}={}", attribute(html, &format!("name=\"{name}\" value=")).expect(html));
    names.map(field).join("&")
}

#[track_caller]
pub fn assert_has(response: &str, text: &str) {
    assert!(response.contains(text), "no `{text}` in: {response}");
}

fn job(id: &str, key: &str) -> Job {
    Job::untyped("payouts", &format!("<b>{}", "x".repeat(200))).id(id).key(key)
}

#[tokio::test]
async fn a_role_that_cannot_read_timers_sees_the_other_jobs() {
    let database = migrated().await;
    let role = Role::create(&database).await;
    let name = &role.name;
    let setup = format!(
        r#"GRANT USAGE ON SCHEMA handstamp TO {name};
           GRANT SELECT ON ALL TABLES IN SCHEMA handstamp TO {name};
           REVOKE SELECT ON handstamp.timers, handstamp.inbox FROM {name};
           INSERT INTO handstamp.consumers (id, name, key_definition, handler) VALUES (1, 'payouts', 'header("event_id")', 'pay')"#
    );
    execute(database.pool(), setup).await;
    let mut transaction = database.pool().begin().await.unwrap();
    Outbox::without_relay().submit(&mut transaction, job("queued", "a")).await.unwrap();
    transaction.commit().await.unwrap();
    let console = ConsoleServer::start(&role.url(), &[]).await;
    for request in ["GET /jobs", "GET /jobs?id=queued"] {
        let html = console.send(request, &console.cookie, "").await;
        assert_has(&html, "This role cannot read");
        assert_eq!(listed(&html), ["queued"]);
    }
    let swap =
        format!("GRANT SELECT ON handstamp.timers TO {name}; REVOKE SELECT ON handstamp.leases FROM {name}");
    execute(database.pool(), swap).await;
    assert_has(&console.get("/jobs/cancel").await, "external calls were not checked");
    console.stop().await;
    role.drop().await;
}

on_both! {
    #[idempotent(consumer = "payouts", key = header("event_id"))]
    async fn pay(_: &mut Inbox<Db>) -> Result<(), BoxError> {
        tokio::task::yield_now().await;
        Ok(())
    }

    #[idempotent(consumer = "credits", key = header("event_id"))]
    async fn credit(_: &mut Inbox<Db>) -> Result<(), BoxError> {
        tokio::task::yield_now().await;
        Ok(())
    }

    /// Applies `paid`, and creates rows 1 to 5, the delayed job `1`, and two timers that are not delayed jobs.
    async fn populated() -> anyhow::Result<(Fixture<Db>, ConsoleServer)> {
        let fixture = Fixture::<Db>::new().await;
        apply::<pay>(&fixture.pool, &Message::builder().header("event_id", "paid").build()).await?;
        let (outbox, mut transaction) = (Outbox::without_relay(), fixture.pool.begin().await?);
        for (id, key) in [("declined", "a"), ("queued", "a"), ("leased", "b"), ("flaky", "c"), ("halted", "d")] {
            outbox.submit(&mut transaction, job(id, key)).await?;
        }
        for timer in [
            Timer::after(HOUR, job("1", "a")),
            Timer::after(HOUR, Record::to("reminders").key("a")),
            Timer::repeating("digest", Schedule::every(HOUR), Job::untyped("payouts", &0).key("a")),
        ] {
            outbox.schedule(&mut transaction, timer).await?;
        }
        transaction.commit().await?;
        mark_dead(&fixture.pool, passable(1), Reason::Rejected, "no account", 1, None).await?;
        let later = if fixture.url.starts_with("sqlite") { "4102444800" } else { "'2100-01-01'" };
        fixture.execute(&format!("
            UPDATE handstamp.dead_letters SET taken = 1, replay_at = {later} WHERE id = 3;
            UPDATE handstamp.dead_letters SET attempts = 1, error = 'timeout' WHERE id = 4;
            UPDATE handstamp.dead_letters SET replay_at = NULL, replay_error = 'stopped by an operator' WHERE id = 5")).await;
        let console = ConsoleServer::start(&fixture.url, &["--token", "sesame"]).await;
        Ok((fixture, console))
    }

    #[tokio::test]
    async fn jobs_are_counted_and_found_by_state_id_and_key() {
        let (fixture, console) = populated().await.unwrap();
        for (query, ids) in [
            ("consumer=payouts&id=&key=", "declined queued leased flaky halted 1"),
            ("consumer=other", ""),
            ("state=waiting", "queued 1"),
            ("state=running", "leased"),
            ("state=retrying", "flaky"),
            ("state=stopped", "halted"),
            ("state=failed", "declined"),
            ("key=a", "declined queued 1"),
            ("id=flaky", "flaky"),
            ("id=flak", ""),
            ("id=1", "1"),
        ] {
            let html = console.get(&format!("/jobs?{query}")).await;
            assert_has(&html, "HTTP/1.1 200");
            assert_eq!(listed(&html).join(" "), ids, "{query}");
        }
        let counts = "all 3 waiting 2 running 0 retrying 0 stopped 0 failed 1 2 jobs";
        console.wait_for("/jobs?key=a&state=waiting", &[counts, "&lt;b&gt;xxx", "xxx…"]).await;
        let applied = console.wait_for("/jobs?id=paid", &["Job paid of payouts was applied"]).await;
        assert!(applied.contains("was applied <time") && !applied.contains("0 jobs"), "{applied}");
        console.wait_for("/jobs/1", &["Job declined of payouts", "Row 1"]).await;
        assert_has(&console.get("/jobs?state=wating").await, "HTTP/1.1 400");
        console.stop().await;

        let totals = "5 jobs in total: 1 waiting, 1 running, 1 retrying, 1 stopped, 1 failed";
        assert_has(fixture.cli.run(["jobs", "list", "--limit=1"]).await.done(), totals);
        assert_has(fixture.cli.run(["jobs", "list", "--key=a"]).await.done(), "2 jobs in total: 1 waiting, 1 failed");
    }

    #[tokio::test]
    async fn pages_keep_the_search_and_skip_no_job_when_others_finish() {
        let (fixture, console) = populated().await.unwrap();
        let ids: Vec<_> = (0..52).map(|index| format!("job-{index}")).collect();
        let (outbox, mut transaction) = (Outbox::without_relay(), fixture.pool.begin().await.unwrap());
        for id in &ids[..26] {
            outbox.submit(&mut transaction, job(id, "x&y")).await.unwrap();
        }
        for id in &ids[26..] {
            outbox.schedule(&mut transaction, Timer::after(HOUR, job(id, "x&y"))).await.unwrap();
        }
        transaction.commit().await.unwrap();
        let mut next = Some("/jobs?key=x%26y".to_owned());
        for page in ids.chunks(25) {
            let html = console.get(&next.unwrap()).await;
            assert_eq!(listed(&html).join(" "), page.join(" "));
            next = attribute(&html, "rel=\"next\" href=");
            fixture.execute("DELETE FROM handstamp.dead_letters WHERE id < 10").await;
        }
        assert_eq!(next, None);
        console.stop().await;
    }

    #[tokio::test]
    async fn cancelling_a_search_ends_only_the_previewed_jobs() {
        let (fixture, console) = populated().await.unwrap();
        assert_has(&console.send("POST /token", "", "token=sesame&next=/jobs?key%3Da").await, "location: /jobs?key=a");
        let cookie = console.unlock("sesame").await;
        let preview = console.send("GET /jobs/cancel?key=a", &cookie, "").await;
        assert_eq!(listed(&preview), ["queued", "1"]);
        let form = form(&preview, ["rows", "timers"]);
        Outbox::without_relay().submit(&mut *fixture.pool.acquire().await.unwrap(), job("later", "a")).await.unwrap();
        for (headers, form, expected) in [
            ("", &*form, "HTTP/1.1 403"),
            (&*cookie, "rows=queued&timers=", "HTTP/1.1 400"),
            (&*cookie, "rows=1&timers=", "0 jobs cancelled"),
            (&*cookie, &*form, "2 jobs cancelled"),
            (&*cookie, &*form, "2 jobs had ended"),
        ] {
            assert_has(&console.send("POST /jobs/cancel?key=a", headers, form).await, expected);
        }
        assert_eq!(listed(&console.get("/jobs").await).join(" "), "declined leased flaky halted later");
        console.wait_for("/jobs?id=queued", &["Job queued of payouts was cancelled"]).await;
        console.wait_for("/timers", &["2 timers"]).await;
        console.stop().await;
    }

    #[tokio::test]
    async fn a_cancelled_delayed_job_keeps_its_status_and_its_warning() {
        let (fixture, console) = populated().await.unwrap();
        let mut transaction = fixture.pool.begin().await.unwrap();
        Outbox::without_relay().schedule(&mut transaction, Timer::after(HOUR, job("later", "c"))).await.unwrap();
        transaction.commit().await.unwrap();
        // As if it was postponed after a call that timed out.
        fixture.execute("
            INSERT INTO handstamp.leases (effect, consumer, open_calls, event_key, idempotency_key)
            SELECT payload_digest, consumer, 1, event_key, 'flaky' FROM handstamp.dead_letters WHERE id = 4;
            UPDATE handstamp.timers SET event_id = 'flaky' WHERE event_id = 'later';
            DELETE FROM handstamp.dead_letters WHERE id = 4").await;
        let cookie = console.unlock("sesame").await;
        let preview = console.send("GET /jobs/cancel?id=flaky", &cookie, "").await;
        let result = console.send("POST /jobs/cancel", &cookie, &form(&preview, ["rows", "timers"])).await;
        assert_has(&result, "1 job cancelled");
        assert_has(&result, "may have taken effect");
        assert_has(&console.get("/jobs?id=flaky").await, "of payouts was cancelled");
        console.stop().await;
    }

    #[tokio::test]
    async fn a_cancellation_continues_past_the_delayed_job_of_a_sequence() {
        let (fixture, console) = populated().await.unwrap();
        apply::<credit>(&fixture.pool, &Message::builder().header("event_id", "first").build()).await.unwrap();
        fixture.execute("INSERT INTO handstamp.job_options (consumer, has_sequence) SELECT id, true FROM handstamp.consumers WHERE name = 'credits'").await;
        let mut transaction = fixture.pool.begin().await.unwrap();
        let timer = Timer::after(2 * HOUR, Job::untyped("credits", &0).id("second").key("a"));
        Outbox::without_relay().schedule(&mut transaction, timer).await.unwrap();
        transaction.commit().await.unwrap();
        let cookie = console.unlock("sesame").await;
        for title in ["2 jobs cancelled", "0 jobs cancelled"] {
            let preview = console.send("GET /jobs/cancel?key=a", &cookie, "").await;
            assert_has(&preview, "its delayed jobs stay");
            let result = console.send("POST /jobs/cancel", &cookie, &form(&preview, ["rows", "timers"])).await;
            assert_has(&result, title);
            assert_has(&result, "Skipped 1 delayed job");
            assert_has(&result, "`credits` has `sequence`");
            assert!(!result.contains("had ended"), "{result}");
        }
        assert_eq!(listed(&console.get("/jobs?key=a").await), ["declined", "second"]);
        console.stop().await;
    }

    #[tokio::test]
    async fn a_cancelled_timer_names_its_open_call() {
        let (fixture, console) = populated().await.unwrap();
        fixture.execute("
            INSERT INTO handstamp.leases (effect, consumer, open_calls, event_key, idempotency_key)
            SELECT payload_digest, consumer, 1, event_key, 'payouts:1' FROM handstamp.dead_letters WHERE id = 4").await;
        let cookie = console.unlock("sesame").await;
        let timer = attribute(&console.get("/jobs?id=1").await, "<tr><td><a href=").unwrap();
        assert_has(&console.send("POST /timers/cancel", &cookie, &timer.replace("/timers/", "id=")).await, "payouts:1");
        console.stop().await;
    }

    #[tokio::test]
    async fn run_now_asks_first_and_names_the_job() {
        let (_fixture, console) = populated().await.unwrap();
        let cookie = console.unlock("sesame").await;
        let timer = attribute(&console.get("/jobs?id=1").await, "<tr><td><a href=").unwrap();
        let list = console.send("GET /timers", &cookie, "").await;
        assert_has(&list, "data-label=\"Job id\">1<");
        assert_has(&list, &format!("href=\"{timer}/run?"));
        let question = console.send(&format!("GET {timer}/run"), &cookie, "").await;
        assert_has(&question, "<dt>Job id</dt><dd>1</dd>");
        assert_has(&console.get(&timer).await, "fires in");
        assert_has(&console.send("POST /timers/run", &cookie, &form(&question, ["id", "search"])).await, "HTTP/1.1 200");
        assert!(!console.get(&timer).await.contains("fires in"));
        console.stop().await;
    }

    #[tokio::test]
    async fn a_replay_after_a_failure_job_needs_a_confirmation() {
        let (fixture, console) = populated().await.unwrap();
        fixture.execute("UPDATE handstamp.dead_letters SET failure_job = 'refund' WHERE id = 1").await;
        let cookie = console.unlock("sesame").await;
        assert_has(&console.send("GET /jobs/1", &cookie, "").await, "name=\"despite_failure_job\" value=\"1\" required");
        for (request, form, expected, state) in [
            ("POST /letters/1/replay", "", "HTTP/1.1 409", "failed"),
            ("POST /letters/1/replay", "despite_failure_job=0", "HTTP/1.1 409", "failed"),
            ("POST /letters/replay", "ids=1&despite_failure_job=1", "1 skipped", "failed"),
            ("POST /letters/1/replay", "despite_failure_job=1", "HTTP/1.1 200", "retrying"),
        ] {
            assert_has(&console.send(request, &cookie, form).await, expected);
            assert_eq!(fixture.cli.json(["jobs", "show", "1", "--json"]).await["state"], state);
        }
        console.stop().await;
    }
}
