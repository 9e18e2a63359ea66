//! The console does what its buttons say.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use handstamp::testing::register;
use handstamp::{BoxError, Effects, Job, Json, Outbox, State, Worker, idempotent};
use handstamp_tests::Running;
use sqlx::Postgres;

use crate::both_databases::{Fixture, until};
use crate::console::populated;
use crate::console_server::ConsoleServer;
use crate::jobs_page::assert_has;
use crate::role::{Role, execute};

#[idempotent(consumer = "payouts", key = job_id, effect = lease("60 seconds"), on_unknown = park, on_dead = refund)]
async fn pay(_: Json<u32>, State(calls): State<Arc<AtomicUsize>>, _: &mut Effects) -> Result<(), BoxError> {
    tokio::task::yield_now().await;
    if calls.fetch_add(1, Ordering::SeqCst) < 3 { Err("the bank's gateway timed out".into()) } else { Ok(()) }
}

#[idempotent(consumer = "refunds", key = job_id)]
async fn refund(_: Json<u32>, conn: &mut sqlx::PgConnection) -> sqlx::Result<()> {
    sqlx::query("SELECT 1").execute(conn).await.map(drop)
}

#[tokio::test]
async fn a_call_in_doubt_has_three_outcomes_and_one_story() {
    let (fixture, calls) = (Fixture::<Postgres>::new().await, Arc::new(AtomicUsize::new(0)));
    let cli = &fixture.cli;
    register::<pay>(&fixture.pool).await.unwrap();
    let jobs = ["a", "b", "c"].map(|id| Job::new::<pay>(&5).id(id));
    for job in jobs {
        Outbox::without_relay().submit(&mut *fixture.pool.acquire().await.unwrap(), job).await.unwrap();
    }
    let worker = Running::start(
        Worker::builder(fixture.pool.clone()).state(Arc::clone(&calls)).consume_enqueued::<pay>(),
    );
    until("all are in doubt", async || {
        cli.json(["dlq", "list", "--json"]).await.as_array().map(Vec::len) == Some(3)
    })
    .await;
    let console = ConsoleServer::start(&fixture.url, &[]).await;
    let post =
        async |path: &str, form: &str| console.send(&format!("POST {path}"), &console.cookie, form).await;
    let page = console
        .wait_for(
            "/letters/1",
            &["Yes: record that", "No: run it again", "No: drop it", "gateway timed out", "Attempts 1"],
        )
        .await;
    assert!(!page.contains("<form"), "{page}");
    assert_has(&post("/letters/1/replay", "").await, "HTTP/1.1 409");
    assert!(!console.get("/letters").await.contains("/letters/drop"));
    assert!(!console.wait_for("/letters/drop?ids=1,2", &["Nothing can be dropped"]).await.contains("<form"));
    assert_has(cli.run(["dlq", "drop", "payouts"]).await.done(), "would drop nothing");

    console.wait_for("/letters/1/drop?acted=yes", &["make those writes by hand"]).await;
    assert_has(&post("/letters/1/drop", "acted=yes").await, "Dead letter 1 took effect");
    let mut stories = vec![cli.run(["seen", "payouts", "a"]).await.stderr];
    for command in ["dlq show 1", "jobs show --consumer payouts --id a"] {
        stories.push(cli.run_with(command.split(' ')).await.done().to_owned());
    }
    for path in ["/letters/1", "/keys?key=a&consumer=payouts", "/jobs?id=a", "/find?key=a"] {
        stories.push(console.get(path).await);
    }
    for story in stories {
        assert!(
            story.contains("took effect") && !story.contains("may have") && !story.contains("never applied"),
            "{story}"
        );
    }

    console.wait_for("/letters/2/drop?acted=no", &["would submit 1 failure job to refunds"]).await;
    assert_has(&post("/letters/2/drop", "acted=no").await, "submitted 1 failure job");
    console.wait_for("/keys?key=b&consumer=payouts", &["it was dropped"]).await;
    assert_eq!(calls.load(Ordering::SeqCst), 3);
    assert_has(&console.get("/letters/3/replay").await, r#"name="no_effect" value="1""#);
    post("/letters/3/replay", "no_effect=1").await;
    until("it has applied", async || cli.run(["seen", "payouts", "c"]).await.code == 0).await;
    worker.stop().await.unwrap();
    assert_eq!(calls.load(Ordering::SeqCst), 4);
    assert_has(cli.run(["jobs", "list", "refunds"]).await.done(), "1 job in total");
    console.stop().await;
}

#[tokio::test]
async fn a_form_that_the_back_button_restores_acts_again() {
    let database = populated().await;
    let (console, id) = (ConsoleServer::start(&database.url(), &[]).await, uuid::Uuid::now_v7());
    for _ in 0..2 {
        console
            .send("POST /consumers/pause", &console.cookie, &format!("submission={id}&consumer=cli-credits"))
            .await;
        assert_has(&console.get(&format!("/results/{id}")).await, "is paused");
        let resume = sqlx::query("UPDATE handstamp.consumers SET paused = NULL WHERE paused IS NOT NULL");
        assert_eq!(resume.execute(database.pool()).await.unwrap().rows_affected(), 1);
        tokio::time::sleep(Duration::from_secs(1)).await;
    }
    console.stop().await;
}

#[tokio::test]
async fn slips_get_a_page_that_helps() {
    let database = populated().await;
    let role = Role::create(&database).await;
    let name = &role.name;
    for privilege in ["USAGE ON SCHEMA", "SELECT ON ALL TABLES IN SCHEMA"] {
        execute(database.pool(), format!("GRANT {privilege} handstamp TO {name}")).await;
    }
    let console = ConsoleServer::start(&role.url(), &["--token", "sesame"]).await;
    let from_list = format!("Referer: http://{}/letters?reason=rejected\r\n", console.address);
    let signed_in = format!("{}{from_list}", console.cookie);
    for (line, headers, expected) in [
        ("GET /letters/1", &signed_in, r#"<body class="read-only">"#),
        ("POST /letters/1/replay", &signed_in, "HTTP/1.1 403"),
        ("GET /letters/drop?ids=1", &signed_in, r#"href="/letters?reason=rejected">Back"#),
        ("GET /nowhere", &signed_in, "no such page"),
        ("GET /?refresh=1", &signed_in, "Stop auto-refresh"),
        ("POST /letters/1/replay", &from_list, r#"name="next" value="/letters?reason=rejected""#),
        ("GET /letters?token=sesame&reason=failed", &from_list, "location: /letters?reason=failed"),
    ] {
        assert_has(&console.send(line, headers, "").await, expected);
    }
    console.stop().await;
    role.drop().await;
}
