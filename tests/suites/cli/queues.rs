//! Consumers that read a queue.

use std::time::Duration;

use handstamp::source::Terms;
use handstamp::testing::MemoryQueue;
use handstamp::{Disposition, Inbox, Json, Kafka, Message, Worker, apply, idempotent};
use handstamp_tests::{Running, TestTopic, kafka_brokers, unique};
use serde_json::json;

use crate::both_databases::{Fixture, on_both, until};
use crate::console_server::ConsoleServer;
use crate::runner::CliRunner;

/// Needs quoting in a shell, and escaping in HTML.
const QUEUE: &str = "memory:<new deposits>";
const WARNING: &str = "the queue is not durable";

fn event(id: &str, payload: &str) -> Message {
    Message::builder().id(&format!("id-{id}")).header("event_id", id).payload(payload).build()
}

/// Returns the checks of queues and stale topics that did not pass.
async fn findings(cli: &CliRunner) -> Vec<String> {
    let all: Vec<serde_json::Value> =
        serde_json::from_str(&cli.run(["doctor", "--json"]).await.stdout).expect("JSON");
    let checks = all
        .iter()
        .filter(|finding| finding["severity"] != "ok")
        .filter_map(|finding| finding["check"].as_str());
    checks.filter(|check| check.starts_with("queue") || *check == "stale_topic").map(str::to_owned).collect()
}

on_both! {
    #[idempotent(consumer = "wallet", key = header("event_id"), retention = "30 days", on_late = apply)]
    async fn credit(_: Json<i64>, _: &mut Inbox<Db>) -> sqlx::Result<()> {
        tokio::task::yield_now().await;
        Ok(())
    }

    /// Applies one message from the queue, and parks another.
    async fn read_queue(fixture: &Fixture<Db>) {
        let mut terms = Terms::default();
        (terms.window, terms.warnings) = (Some(Duration::from_hours(96)), vec![WARNING.into()]);
        let queue = MemoryQueue::with_terms("<new deposits>", terms);
        queue.publish(&event("good", "1"));
        queue.publish(&event("bad", "not JSON"));
        let pool = sqlx::Pool::<Db>::connect_lazy_with((*fixture.pool.connect_options()).clone());
        let worker = Running::start(Worker::builder(pool.clone()).consume_from::<credit>(queue.source()));
        until("the queue is empty", async || queue.is_empty()).await;
        worker.stop().await.expect("stop the worker");
        // A statement that the shutdown has abandoned may still run.
        pool.close().await;
    }

    #[tokio::test]
    async fn commands_and_the_console_show_the_queue() {
        let fixture = Fixture::<Db>::new().await;
        read_queue(&fixture).await;
        let cli = CliRunner::on(&fixture.url).and_kafka();
        for (command, expected) in [
            ("stats", WARNING),
            ("progress list", "4 days"),
            ("consumers list", "queues"),
            ("dlq list --topic 'memory:<new deposits>'", "@id-bad"),
            ("dlq show 1", "message id   id-bad"),
            ("prune --dry-run", "deposits>, "),
            ("doctor --all", "broker retention: 4 days"),
            ("doctor --topic 'memory:<new deposits>'", WARNING),
        ] {
            let run = cli.shell(&format!("handstamp {command}")).await;
            assert!(run.stdout.contains(QUEUE) && run.stdout.contains(expected), "{command}: {run:?}");
            assert!(!["offsets", "topic `", "--brokers"].iter().any(|text| run.stdout.contains(text)), "{run:?}");
        }
        let queue = &cli.json(["stats", "--json"]).await[0]["queues"][0];
        assert_eq!(queue["window_seconds"], 4 * 86_400);
        assert_eq!(cli.json(["progress", "list", "--json"]).await[0]["queue"], *queue);
        assert_eq!(cli.json(["dlq", "list", "--topic", "other", "--json"]).await, json!([]));
        let console = ConsoleServer::start(&fixture.url, &[]).await;
        let page = console.wait_for("/", &["memory:&lt;new deposits&gt; 4 days", WARNING]).await;
        assert!(!page.contains(QUEUE) && !page.contains("--brokers"));
        console.stop().await;

        assert_eq!(findings(&cli).await, ["queue_settings"]);
        fixture.execute("UPDATE handstamp.queues SET window_seconds = 31 * 86400, caught_up_at = 0").await;
        assert_eq!(findings(&cli).await, ["queue_window", "queue", "queue_settings"]);
    }

    #[tokio::test]
    async fn dropping_an_unread_queue_resumes_pruning() {
        let fixture = Fixture::<Db>::new().await;
        read_queue(&fixture).await;
        let cli = &fixture.cli;
        let early = cli.run(["progress", "drop", "wallet", "--topic", QUEUE, "--yes"]).await;
        assert!(early.refused().contains("recently read"));
        fixture.execute("UPDATE handstamp.queues SET seen_at = 9, caught_up_at = 9").await;
        fixture.execute("UPDATE handstamp.inbox SET at = 5").await;
        let advice = cli.run(["doctor"]).await.stdout;
        for (confirmation, keys) in [("", 0), ("--yes", 1)] {
            cli.paste(&advice, "handstamp progress drop", confirmation).await.done();
            assert_eq!(cli.json(["prune", "--dry-run", "--json"]).await[0]["keys"], keys);
        }
    }

    #[tokio::test]
    async fn a_topic_left_behind_by_a_move_to_a_queue_is_reported_and_dropped() {
        let (fixture, topic) = (Fixture::<Db>::new().await, TestTopic::create(1).await);
        topic.produce_all([handstamp_tests::Record::new("1").header("event_id", "old")]).await;
        let builder = Worker::builder(fixture.pool.clone()).kafka(Kafka::new(kafka_brokers())).group_prefix(unique("group"));
        let mut worker = Running::start(builder.consume::<credit>(topic.name()));
        worker.until_done(1).await;
        worker.stop().await.unwrap();
        read_queue(&fixture).await;
        let cli = CliRunner::on(&fixture.url).and_kafka();
        assert_eq!(findings(&cli).await, ["queue_settings"]);

        fixture.execute("UPDATE handstamp.progress SET updated_at = LONG_AGO").await;
        cli.paste(&cli.run(["doctor"]).await.stdout, "handstamp progress drop", "--yes").await.done();
        assert_eq!(cli.json(["consumers", "list", "--json"]).await[0]["group"], json!(null));
        for command in ["doctor --all", "prune --dry-run"] {
            let run = cli.run_with(command.split(' ')).await;
            assert!(run.stdout.contains(QUEUE) && !run.stdout.contains(topic.name()), "{run:?}");
        }
    }

    #[tokio::test]
    async fn a_dry_run_does_not_count_keys_that_dead_letters_protect() {
        let fixture = Fixture::<Db>::new().await;
        for id in ["a", "b"] {
            apply::<credit>(&fixture.pool, &event(id, "1")).await.unwrap();
        }
        assert_eq!(apply::<credit>(&fixture.pool, &event("a", "2")).await.unwrap(), Disposition::Parked);
        fixture.execute("UPDATE handstamp.inbox SET at = 5").await;
        assert_eq!(fixture.cli.json(["prune", "--dry-run", "--json"]).await[0]["keys"], 1);
        assert_eq!(fixture.cli.json(["prune", "--json"]).await[0]["keys"], 1);
    }
}
