//! Writes the fixtures and lists in `released/` with the released binaries. Run it with `./record-release`.

mod harness;

use std::fs;

use handstamp_tests::{Record, TestTopic};
use tokio::process::Command;

use harness::build::Build::Released;
use harness::build::{Server, release_dir, run};
use harness::database::{Database, Dialect};
use harness::events::{Event, key_samples, undecodable};
use harness::surface::{self, Surface};
use harness::{released, wait_until_consumed};

#[tokio::test]
async fn record_release() {
    for dialect in [Dialect::Postgres, Dialect::Sqlite] {
        let database = Database::new(dialect).await;
        consume_events(&database).await;
        // No worker runs from here on, so replay requests, outbox rows and enqueued messages stay pending.
        operate_on_dead_letters(&database).await;
        apply_events(&database, dialect).await;
        if dialect == Dialect::Postgres {
            interrupt_calls(&database).await;
        }
        database.save_as_fixture().await;
    }
    save("commands.txt", surface::commands(Released).await);
    save("json-keys.txt", surface::json_keys(Released).await);
    save("routes.txt", surface::routes(Released).await);
    save("metrics.txt", surface::metrics(Released, &documented_metrics()).await);
}

/// The released service, set to fail on fragile events.
fn during_outage(database: &Database, arguments: &[&str]) -> Command {
    let mut command = Released.service(database, arguments);
    command.env("COMPAT_OUTAGE", "1");
    command
}

async fn consume_events(database: &Database) {
    let topic = TestTopic::create(1).await;
    let binary = Record::new([0xff, 0]).key([0xfe]).header("event_id", "binary").header("to", "orders");
    let records = [
        Event::new("orders", "done").record().key("a"),
        Event::fragile("orders", "failed").record().key("b"),
        Event::new("orders", "blocked").record().key("b"),
        Event::fragile("orders", "requested").record().key("c"),
        Event::fragile("orders", "dropped").record().key("d"),
        binary.null_header("null").header([0xfd], [0xfc]),
        Event::fragile("reports", "stored-1").record().key("e"),
        Event::new("reports", "stored-2").record().key("e"),
        Event::versioned("ledger", 1).record(),
        Event::versioned("ledger", 3).record(),
    ];
    topic.produce_all(records).await;
    let worker = Server::start(during_outage(database, &["worker", topic.name()])).await;
    wait_until_consumed(&topic, 1).await;
    database.wait_for_count("handstamp.dead_letters WHERE reason = 'stored' AND attempts = 1", 1).await;
    worker.stop().await;
    topic.delete().await;
}

async fn operate_on_dead_letters(database: &Database) {
    for (command, event) in [("dlq replay --no-wait", "requested"), ("dlq drop --yes", "dropped")] {
        run(Released.cli_on(database, &format!("{command} {}", database.dead_letter(event).await))).await;
    }
    // Keep the local user and host name out of the committed dump.
    database.execute("UPDATE handstamp.audit SET operator = 'operator@host'").await;
}

async fn apply_events(database: &Database, dialect: Dialect) {
    let events = [Event::invoiced(), Event::versioned("profiles", 5), Event::dated(12)];
    let events = events.map(|event| (event.consumer, event.message()));
    for (consumer, message) in key_samples(dialect).into_iter().chain(events) {
        assert_eq!(Released.apply(database, consumer, &message).await, "applied", "{consumer}: {message}");
    }
    assert_eq!(Released.apply(database, "orders", &undecodable()).await, "parked");
}

async fn interrupt_calls(database: &Database) {
    for (consumer, id) in [("charges", "unanswered"), ("charges", "confirmed"), ("refunds", "unanswered")] {
        let message = Event::fragile(consumer, id).message().to_string();
        assert_eq!(run(during_outage(database, &["apply", consumer, &message])).await, "interrupted");
    }
    assert_eq!(run(Released.service(database, &["confirm", "charges:confirmed"])).await, "true");
}

/// A test in the release keeps this page equal to the set of declared metrics.
fn documented_metrics() -> Surface {
    let page = fs::read_to_string(release_dir().join("runtime/docs/metrics.md")).expect("read the page");
    page.lines().filter_map(|line| line.strip_prefix("| `")?.split('`').next()).map(str::to_owned).collect()
}

fn save(name: &str, surface: Surface) {
    let text: String = surface.into_iter().map(|line| line + "\n").collect();
    fs::write(released(name), text).expect("write the list");
}
