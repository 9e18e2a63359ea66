//! An operator corrects a bad message in its place, or drops it without its key's other messages.

use std::sync::{Arc, Mutex};

use handstamp::testing::MemoryQueue;
use handstamp::{BoxError, Inbox, Json, Message, State, Worker, idempotent};
use handstamp_inbox::dead_letters::corrections;
use handstamp_tests::Running;
use serde::Deserialize;
use serde_json::json;

use crate::both_databases::{Fixture, on_both, until};
use crate::console_server::ConsoleServer;
use crate::jobs_page::assert_has;
use crate::runner::{CliRunner, Run};

type Streets = Arc<Mutex<Vec<String>>>;

#[derive(Deserialize)]
struct Address {
    street: String,
}

async fn correct(cli: &CliRunner, id: &str, payload: &str, flags: &[&str]) -> Run {
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&file, payload).unwrap();
    cli.run_with(
        ["dlq", "correct", id, "--payload", file.path().to_str().unwrap()]
            .into_iter()
            .chain(flags.iter().copied()),
    )
    .await
}

on_both! {
    #[idempotent(consumer = "addresses", key = json("/id"))]
    async fn set(Json(address): Json<Address>, State(streets): State<Streets>, inbox: &mut Inbox<Db>) -> Result<(), BoxError> {
        inbox.store_result(&()).await?;
        streets.lock().unwrap().push(address.street);
        Ok(())
    }

    /// Dead letter 1 cannot be decoded, and 2 and 3 wait behind it.
    async fn held_account() -> (Fixture<Db>, Running, Streets) {
        let (fixture, queue, streets) = (Fixture::<Db>::new().await, MemoryQueue::new("addresses"), Streets::default());
        for payload in [json!({ "id": "a", "stret": "A" }), json!({ "id": "b", "street": "B" }), json!({ "id": "c", "street": "C" })] {
            queue.publish(&Message::builder().key("ann").payload(payload.to_string()).build());
        }
        let worker = Running::start(Worker::builder(fixture.pool.clone()).state(Arc::clone(&streets)).consume_from::<set>(queue.source()));
        until("two messages wait", async || fixture.cli.json(["dlq", "held", "--json"]).await[0]["waiting"] == 2).await;
        (fixture, worker, streets)
    }

    #[tokio::test]
    async fn a_correction_keeps_its_event_key_and_its_place() {
        let (fixture, worker, streets) = held_account().await;
        let (cli, right) = (&fixture.cli, "{\"id\": \"a\", \"street\": \"A\"}\r\n");
        let preview = correct(cli, "1", right, &[]).await;
        for phrase in [r#""stret":"A""#, r#""street": "A""#, "2 messages (2 with key b, 3 with key c) would run", "no changes made"] {
            assert_has(preview.done(), phrase);
        }
        assert_has(correct(cli, "2", right, &["--yes"]).await.refused(), "only waits");
        assert_has(correct(cli, "1", "", &["--yes"]).await.refused(), "is empty");

        let other_id = r#"{"id": "b", "street": "A"}"#;
        assert_has(correct(cli, "1", other_id, &["--yes"]).await.refused(), "does not have the event key a");
        // The CLI cannot read every kind of key, so the worker checks too.
        corrections::correct(&fixture.pool, 1, other_id.as_bytes(), true).await.unwrap();
        until("the worker refuses another id", async || cli.run(["dlq", "show", "1"]).await.stdout.contains("changes the message's event key")).await;
        assert!(streets.lock().unwrap().is_empty());

        assert_has(correct(cli, "1", right, &["--yes"]).await.done(), "kept the original as dead letter 5");
        until("all have applied", async || cli.json(["dlq", "list", "--json"]).await == json!([])).await;
        worker.stop().await.unwrap();
        assert_eq!(*streets.lock().unwrap(), ["A", "B", "C"]);
        cli.run(["seen", "addresses", "a"]).await.done();
        assert_has(correct(cli, "1", right, &["--yes"]).await.refused(), "is closed");
        assert_has(cli.run(["dlq", "show", "4"]).await.done(), "stret");
        for selection in [["1", "--json"], ["addresses", "--topic=memory:addresses"], ["--message-key", "ann"]] {
            assert_has(cli.run_with(["dlq", "erase"].into_iter().chain(selection)).await.done(), "5");
        }
        cli.run(["dlq", "erase", "1", "--yes"]).await.done();
        assert!(!cli.run(["dlq", "show", "4"]).await.done().contains("stret"));
    }

    #[tokio::test]
    async fn a_message_that_may_have_acted_or_is_running_is_not_corrected() {
        let (fixture, worker, _) = held_account().await;
        worker.stop().await.unwrap();
        for (change, refusal) in [
            ("reason = 'unknown'", "may have taken effect"),
            ("reason = 'collision'", "a new id"),
            ("reason = 'failed', failure_job = 'refund'", "failure job"),
            ("failure_job = NULL, taken = 1, replay_at = LONG_AGO", "being retried"),
        ] {
            fixture.execute(&format!("UPDATE handstamp.dead_letters SET {change} WHERE id = 1")).await;
            assert_has(correct(&fixture.cli, "1", "{}", &["--yes"]).await.refused(), refusal);
        }
        assert_has(fixture.cli.run(["dlq", "show", "1"]).await.done(), "stret");
    }

    #[tokio::test]
    async fn the_state_tells_whether_a_deploy_can_run_a_dead_letter() {
        let (fixture, worker, _) = held_account().await;
        worker.stop().await.unwrap();
        for awaits_deploy in [true, false] {
            let list = fixture.cli.run(["dlq", "list"]).await;
            assert_eq!(list.done().contains("needs you or a deploy"), awaits_deploy, "{}", list.done());
            assert_eq!(fixture.cli.json(["dlq", "show", "1", "--json"]).await["awaits_deploy"], awaits_deploy);
            fixture.cli.run(["dlq", "cancel", "1"]).await.done();
        }
    }

    #[tokio::test]
    async fn a_bulk_drop_leaves_the_messages_that_only_wait() {
        let (fixture, worker, streets) = held_account().await;
        let console = ConsoleServer::start(&fixture.url, &[]).await;
        let list = console.wait_for("/letters?text=ann", &["3 found", "Drop 2 that only wait"]).await;
        assert!(!list.contains("Drop all") && !list.contains(r#"value="3,2,1">Drop"#), "{list}");
        assert!(list.find("· decode") < list.find("· blocked"), "the cause comes first");
        console.wait_for("/letters/drop?ids=1,2&confirm=1", &["Drop 2 dead letters?", "They are lost too: 2"]).await;
        console.stop().await;
        assert_has(fixture.cli.run(["dlq", "drop", "addresses", "--reason", "blocked"]).await.done(), "2 of them never failed");

        assert_eq!(fixture.cli.json(["dlq", "drop", "addresses", "--yes", "--json"]).await["letters"], json!([1]));
        until("the others have applied", async || *streets.lock().unwrap() == ["B", "C"]).await;
        worker.stop().await.unwrap();
    }
}
