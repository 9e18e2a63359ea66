//! Every reader of a job's state agrees, for a row in each state. No worker runs, so the rows stay as they are.

use std::time::Duration;

use handstamp::{BoxError, Inbox, Job, JobRef, Message, Outbox, Timer, apply, idempotent, reject};
use serde_json::json;

use crate::both_databases::{Fixture, on_both};
use crate::console_server::ConsoleServer;
use crate::jobs_page::{assert_has, listed};

const PARKED: &str = "was_stored = true, reason = 'failed', attempts = 5";
const UNREAD: &str = "was_stored = true, reason = 'decode', attempts = 1, replay_at = NULL, failed_build = 1";
const STOPPED: &str = "replay_at = NULL, replay_error = 'stopped by an operator'";
const UNFINISHED: [&str; 5] = ["waiting", "running", "retrying", "stopped", "failed"];

/// A job's id, the changes to its row, and its state.
const ROWS: [(&str, &[&str], &str); 17] = [
    ("new", &["taken = 0"], "waiting"),
    ("leased", &["taken = 1, replay_at = LATER"], "running"),
    ("abandoned", &["taken = 1, replay_at = LONG_AGO"], "waiting"),
    ("tried", &["attempts = 1"], "retrying"),
    ("parked", &[PARKED, "replay_at = LATER, retrying_since = LONG_AGO"], "retrying"),
    ("parked-leased", &[PARKED, "replay_at = LATER, taken = 1"], "running"),
    ("parked-stopped", &[PARKED, STOPPED], "stopped"),
    ("given-up", &[PARKED, "replay_at = NULL"], "failed"),
    ("unread", &[UNREAD], "retrying"),
    ("unread-for-long", &[UNREAD, "parked_at = EARLIER"], "failed"),
    ("unread-refunded", &[UNREAD, "failure_job = 'refund'"], "failed"),
    ("replayed-untried", &["was_stored = true, reason = 'crashed'"], "waiting"),
    ("blocked", &["was_stored = true, reason = 'blocked', replay_at = NULL"], "waiting"),
    ("blocked-stopped", &["was_stored = true, reason = 'blocked'", STOPPED], "stopped"),
    ("early", &["was_stored = true, reason = 'early', replay_at = NULL"], "waiting"),
    ("dropped", &["closed_at = LONG_AGO, outcome = 'dropped', replay_at = NULL"], "cancelled"),
    ("recovered", &[PARKED, "closed_at = LONG_AGO, outcome = 'replayed', replay_at = NULL"], "applied"),
];
/// A delayed job's id, and its state.
const TIMERS: [(&str, &str); 2] = [("delayed", "waiting"), ("postponed", "retrying")];

/// Returns each job's id and state.
fn jobs() -> impl Iterator<Item = (&'static str, &'static str)> {
    ROWS.into_iter().map(|(id, _, state)| (id, state)).chain(TIMERS)
}

on_both! {
    #[idempotent(consumer = "payouts", key = job_id)]
    async fn pay(_: &mut Inbox<Db>) -> Result<(), BoxError> {
        tokio::task::yield_now().await;
        Err(reject("declined").into())
    }

    /// Row 1 is a dead letter that has a job's header, but is no job.
    async fn populated() -> anyhow::Result<Fixture<Db>> {
        let (fixture, outbox) = (Fixture::<Db>::new().await, Outbox::without_relay());
        apply::<pay>(&fixture.pool, &Message::builder().header("event_id", "webhook").build()).await?;
        let (earlier, later) = if fixture.url.starts_with("sqlite") { ("946684800", "4102444800") } else { ("'2000-01-01'", "'2100-01-01'") };
        for (row, (id, changes, ..)) in (2..).zip(ROWS) {
            outbox.submit(&mut *fixture.pool.acquire().await?, Job::untyped("payouts", &0).id(id)).await?;
            let changes = changes.join(", ").replace("EARLIER", earlier).replace("LATER", later);
            fixture.execute(&format!("UPDATE handstamp.dead_letters SET {changes} WHERE id = {row}")).await;
        }
        for (id, _) in TIMERS {
            let timer = Timer::after(Duration::from_hours(1), Job::untyped("payouts", &0).id(id));
            outbox.schedule(&mut *fixture.pool.acquire().await?, timer).await?;
        }
        fixture.execute("UPDATE handstamp.timers SET attempts = 1 WHERE event_id = 'postponed'").await;
        Ok(fixture)
    }

    #[tokio::test]
    async fn every_reader_gives_the_same_state() {
        let fixture = populated().await.unwrap();
        let (cli, pool) = (&fixture.cli, &fixture.pool);
        for (id, state) in jobs() {
            let job = JobRef::untyped("payouts", id);
            let status = Outbox::without_relay().job_status(&mut *pool.acquire().await.unwrap(), job).await.unwrap();
            assert_eq!(status.unwrap().state.as_str(), state, "{id}");
            assert_eq!(cli.json(["jobs", "show", "--consumer=payouts", "--id", id, "--json"]).await["state"], state, "{id}");
        }
        for (row, (id, _, state)) in (2..).zip(ROWS) {
            let shown = cli.json(["jobs", "show", &format!("{row}"), "--json"]).await;
            assert_eq!([&shown["job_id"], &shown["state"]], [id, state]);
        }
        assert_has(cli.run(["jobs", "show", "1"]).await.refused(), "is a dead letter");
        assert_has(cli.run(["jobs", "show", "8"]).await.done(), "stopped");

        let open: Vec<_> = ROWS.into_iter().filter(|(.., state)| UNFINISHED.contains(state)).collect();
        let list = cli.json(["jobs", "list", "--json"]).await;
        let list = list.as_array().unwrap().iter().map(|job| json!([job["job_id"], job["state"]]));
        let expected: Vec<_> = open.iter().map(|(id, _, state)| json!([id, state])).collect();
        assert_eq!(list.collect::<Vec<_>>(), expected);
        let totals = UNFINISHED.map(|state| format!("{} {state}", open.iter().filter(|row| row.2 == state).count()));
        assert_has(cli.run(["jobs", "list"]).await.done(), &format!("{} jobs in total: {}", open.len(), totals.join(", ")));
        assert_eq!(cli.json(["stats", "--json"]).await[0]["jobs"], open.len());

        let console = ConsoleServer::start(&fixture.url, &[]).await;
        for state in UNFINISHED {
            let expected: Vec<_> = jobs().filter(|(.., listed)| *listed == state).map(|(id, ..)| id).collect();
            assert_eq!(listed(&console.get(&format!("/jobs?state={state}")).await), expected);
            console.wait_for("/jobs", &[&format!("{state} {}", expected.len())]).await;
        }
        console.stop().await;

        if !fixture.url.starts_with("sqlite") {
            let view = sqlx::query_scalar("SELECT id || ' ' || state FROM handstamp.unfinished_jobs");
            let mut view: Vec<String> = view.fetch_all(pool).await.unwrap();
            let unfinished = jobs().filter(|(_, state)| UNFINISHED.contains(state));
            let mut expected: Vec<_> = unfinished.map(|(id, state)| format!("{id} {state}")).collect();
            view.sort();
            expected.sort();
            assert_eq!(view, expected);
        }
    }
}
