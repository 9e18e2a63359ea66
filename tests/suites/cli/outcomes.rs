//! What `doctor` and the console say about work that no running worker reports.

use axum::handler::Handler as _;
use handstamp::testing::MemoryQueue;
use handstamp::{
    BoxError, Inbox, Job, Kafka, Message, Outbox, Signature, Worker, apply, idempotent, reject, webhook,
};
use handstamp_inbox::failure::Reason;
use handstamp_inbox::waiting::transitions::mark_dead;
use handstamp_ops::Intervals;
use handstamp_tests::{PrivateKafka, TestTopic};
use serde_json::json;
use sqlx::{PgConnection, Postgres};

use crate::both_databases::{Fixture, on_both, until};
use crate::console_server::ConsoleServer;
use crate::incidents::{Anyone, doctor_fails_with};
use crate::runner::{CONSUMER, credit};

#[idempotent(consumer = "payments", key = header("event_id"))]
async fn pay(connection: &mut PgConnection) -> sqlx::Result<()> {
    sqlx::query("INSERT INTO payments (cents) VALUES (1)").execute(connection).await.map(drop)
}

fn event(id: &str) -> Message {
    Message::builder().header("event_id", id).payload("{}").build()
}

#[tokio::test]
async fn failing_webhooks_are_reported_without_a_worker() {
    let fixture = Fixture::<Postgres>::new().await;
    fixture.execute("CREATE TABLE payments (cent int)").await;
    let endpoint = webhook::<pay>(&fixture.pool, Signature::custom(Anyone));
    let post = async |id: u32| {
        let request = axum::http::Request::post("/").header("event_id", id).body("{}".into()).unwrap();
        endpoint.clone().call(request, ()).await.status()
    };
    for id in 0..5 {
        assert!(post(id).await.is_server_error());
    }
    let console = ConsoleServer::start(&fixture.url, &[]).await;
    doctor_fails_with(&fixture.cli, &["`payments` is degraded", "every message from webhook", "cents"]).await;
    console.wait_for("/", &["payments Degraded", "every message from webhook", "5 dead letters"]).await;

    fixture.execute("ALTER TABLE payments RENAME cent TO cents").await;
    for id in 0..5 {
        assert!(post(id).await.is_success());
    }
    apply::<pay>(&fixture.pool, &event("direct")).await.unwrap();
    console.wait_for("/", &["No problems found", "payments No worker", "6 applied"]).await;
    fixture.cli.run(["doctor"]).await.done();
    console.stop().await;
}

#[tokio::test]
async fn a_worker_that_waits_for_kafka_runs_its_jobs_and_is_reported() {
    let fixture = Fixture::<Postgres>::new().await;
    fixture.execute("CREATE TABLE payments (cents int)").await;
    let kafka = PrivateKafka::launch().await;
    let topic = TestTopic::on(kafka.brokers(), 1).await;
    topic.produce(handstamp_tests::Record::new("{}").header("event_id", "record")).await;
    kafka.pause().await;
    let queue = MemoryQueue::new("credits");
    queue.publish(&event("queued"));
    let (stop, stopping) = tokio::sync::oneshot::channel();
    let worker = Worker::builder(fixture.pool.clone())
        .kafka(Kafka::new(kafka.brokers()))
        .consume::<pay>(topic.name())
        .consume_from::<credit>(queue.source())
        .intervals(Intervals { inspect: std::time::Duration::from_secs(1), ..Intervals::default() })
        .with_graceful_shutdown(async { stopping.await.unwrap() });
    let health = worker.health();
    let running = tokio::spawn(worker.run_with(async |shutdown| {
        shutdown.await;
        Ok::<_, BoxError>(())
    }));
    let payments = async || sqlx::query("SELECT FROM payments").fetch_all(&fixture.pool).await.unwrap().len();

    doctor_fails_with(&fixture.cli, &["`payments` is degraded", CONSUMER, "the worker is waiting to start"])
        .await;
    Outbox::without_relay()
        .submit(&mut *fixture.pool.acquire().await.unwrap(), Job::untyped("payments", &0))
        .await
        .unwrap();
    until("the job runs", async || payments().await == 1).await;
    assert!(health.is_serving() && !health.is_ready());

    kafka.resume().await;
    until("both brokers are read", async || payments().await == 2 && queue.is_empty()).await;
    until("doctor passes", async || fixture.cli.run(["doctor"]).await.code == 0).await;
    stop.send(()).unwrap();
    running.await.unwrap().unwrap();
}

on_both! {
    #[idempotent(consumer = "jobs", key = header("event_id"))]
    async fn job(_: &mut Inbox<Db>) -> Result<(), BoxError> {
        tokio::task::yield_now().await;
        Err(reject("not now").into())
    }

    /// Submits a job for each key, and parks the first after five attempts.
    async fn with_failed_job(keys: &[&str]) -> anyhow::Result<Fixture<Db>> {
        let fixture = Fixture::<Db>::new().await;
        // This registers the consumer and takes id 1.
        apply::<job>(&fixture.pool, &event("unrelated")).await?;
        let (outbox, mut transaction) = (Outbox::without_relay(), fixture.pool.begin().await?);
        for key in keys {
            outbox.submit(&mut transaction, Job::untyped("jobs", &0).key(*key)).await?;
        }
        transaction.commit().await?;
        mark_dead(&fixture.pool, 2.into(), Reason::Failed, "timeout", 5, None).await?;
        Ok(fixture)
    }

    #[tokio::test]
    async fn a_dead_letter_counts_the_jobs_that_it_blocks_and_they_name_it() {
        let fixture = with_failed_job(&["news", "news", "news", "other", "other"]).await.unwrap();
        let cli = &fixture.cli;
        let (blocks, blocked) = ("blocks 2 jobs", "waiting, blocked by dead letter 2");
        for (command, phrase, times) in [
            ("dlq list", blocks, 1),
            ("dlq show 2", blocks, 1),
            ("jobs show 2", blocks, 1),
            ("jobs list", blocked, 2),
            ("jobs show 4", blocked, 1),
            ("stats", "2 jobs", 1),
            ("doctor", "dead letter 2 blocks 2 jobs", 1),
        ] {
            let text = cli.run_with(command.split(' ')).await.stdout;
            let text = text.split_whitespace().collect::<Vec<_>>().join(" ");
            assert_eq!(text.matches(phrase).count(), times, "{command}: {text}");
        }
        let jobs = cli.json(["jobs", "list", "--json"]).await;
        let links = [0, 1, 2, 3, 4].map(|index| [&jobs[index]["blocks"], &jobs[index]["blocked_by"]]);
        assert_eq!(json!(links), json!([[2, null], [0, 2], [0, 2], [0, null], [0, null]]));
        assert_eq!(cli.json(["dlq", "show", "2", "--json"]).await["blocks"], 2);
        assert_eq!(cli.json(["stats", "--json"]).await[0]["blocked_messages"], 2);

        let console = ConsoleServer::start(&fixture.url, &[]).await;
        for (path, phrase) in [("/", "2 jobs blocked"), ("/letters", blocks), ("/jobs", blocked), ("/jobs/4", blocked)] {
            console.wait_for(path, &[phrase]).await;
        }
        console.stop().await;

        cli.run(["dlq", "drop", "2", "--yes"]).await.done();
        assert!(!cli.run(["jobs", "list"]).await.done().contains("block"));
        assert_eq!(cli.json(["stats", "--json"]).await[0]["blocked_messages"], 0);
    }

    #[tokio::test]
    async fn both_lists_count_retries_as_attempts() {
        let fixture = with_failed_job(&["news"]).await.unwrap();
        fixture.execute("UPDATE handstamp.dead_letters SET replays = 8 WHERE id = 2").await;
        for group in ["dlq", "jobs"] {
            let table = fixture.cli.run([group, "list"]).await;
            assert!(table.done().contains(" 13 "), "{table:?}");
        }
    }

    #[tokio::test]
    async fn waits_that_nothing_will_end_need_the_operator() {
        let fixture = Fixture::<Db>::new().await;
        let cli = &fixture.cli;
        for id in ["early", "dead", "follower"] {
            apply::<job>(&fixture.pool, &event(id)).await.unwrap();
        }
        fixture.execute("
            UPDATE handstamp.dead_letters SET reason = 'early' WHERE id = 1;
            UPDATE handstamp.dead_letters SET order_key = payload WHERE id > 1;
            UPDATE handstamp.dead_letters SET reason = 'stored', replay_at = LONG_AGO WHERE id = 3").await;
        let report = cli.run(["doctor"]).await.stdout;
        assert!(report.contains("2 dead letters"), "{report}");
        assert!(!report.contains("no worker runs") && !report.contains("missing version"), "{report}");
        assert_eq!(cli.json(["dlq", "show", "1", "--json"]).await["needs_operator"], json!(false));

        fixture.execute("
            UPDATE handstamp.dead_letters SET parked_at = LONG_AGO;
            UPDATE handstamp.dead_letters SET replay_at = LONG_AGO WHERE id = 2").await;
        doctor_fails_with(cli, &["2 waiting messages that no worker runs", "for a missing version"]).await;
        for (id, state) in [("1", "needs you: a version is missing"), ("2", "needs you: no worker is running")] {
            assert!(cli.run(["dlq", "show", id]).await.done().contains(state));
            assert_eq!(cli.json(["dlq", "show", id, "--json"]).await["needs_operator"], json!(id == "1"));
        }
        assert_eq!(cli.json(["stats", "--json"]).await[0]["waiting_messages"], json!(2));
        let console = ConsoleServer::start(&fixture.url, &[]).await;
        console.wait_for("/", &["no worker runs", "jobs Degraded", " min 2 ", " 2 0 jobs "]).await;
        console.stop().await;
    }
}
