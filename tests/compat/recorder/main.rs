//! Writes this version's fixtures. Run it with `record-release`.

mod faults;
#[path = "../harness/mod.rs"]
mod harness;
mod history;
mod holds;
mod tenants;

use std::time::Duration;

use handstamp_tests::{Record, TestTopic};
use tokio::process::Command;

use harness::broker::Broker;
use harness::build::Build::Released;
use harness::build::{Server, run};
use harness::database::{Database, Dialect};
use harness::events::{Event, garbled, key_samples, keyless, plan, undecodable};
use harness::release::Release;
use harness::requests::{Request, request_samples};
use harness::{plain_sql, wait_until_consumed};

#[tokio::test]
async fn postgres() {
    Box::pin(record(Dialect::Postgres)).await;
}

#[tokio::test]
async fn sqlite() {
    Box::pin(record(Dialect::Sqlite)).await;
}

async fn record(dialect: Dialect) {
    let version = run(Released.cli("--version")).await;
    assert_eq!(version, format!("handstamp {}", Release::LATEST.version()), "add this version to `Release`");
    let database = &Database::new(dialect).await;
    tenants::repair_sales(database).await;
    tenants::leave_stocktakes(database).await;
    faults::park_records(database).await;
    history::switch(database).await;
    history::change_consumers(database).await;
    consume_events(database).await;
    consume_queues(database).await;
    hold_messages(database).await;
    read_in_groups(database).await;
    answer_requests(database).await;
    postpone_job(database).await;
    schedule_jobs(database).await;
    if dialect == Dialect::Postgres {
        write_from_sql(database).await;
    }
    end_payouts(database).await;
    faults::crash_on_message(database).await;
    faults::park_late_event(database).await;
    faults::reach_every_job_state(database).await;
    if dialect == Dialect::Postgres {
        faults::leave_calls_in_doubt(database).await;
        holds::hold_keys_in_doubt(database).await;
    }
    holds::leave_waiting_jobs(database).await;
    holds::hold_keys(database).await;
    run(Released.cli_on(database, "consumers pause audits")).await;
    run(Released.service(database, &["announce"])).await;
    // No worker runs from here on, so replay requests, outbox rows and jobs stay pending.
    operate_on_dead_letters(database).await;
    apply_events(database, dialect).await;
    if dialect == Dialect::Postgres {
        interrupt_calls(database).await;
        take_permit(database).await;
        tenants::take_permit(database).await;
    }
    hide_local_names(database).await;
    database.save_as_fixture(Release::LATEST).await;
}

/// Keeps the local user and host name out of the committed dump.
async fn hide_local_names(database: &Database) {
    let host = run(Command::new("hostname")).await;
    database
        .execute(&format!(
            r#"UPDATE handstamp.audit SET operator = 'operator@host';
               UPDATE handstamp.heartbeats SET status = replace(status, '"host":"{host}"', '"host":"host"');
               UPDATE handstamp.sweeps SET sweeper = replace(sweeper, '{host} ', 'host ')"#
        ))
        .await;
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
    wait_until_consumed(database, &topic, 1).await;
    database.wait_for_count("handstamp.dead_letters WHERE reason = 'stored' AND attempts = 1", 1).await;
    worker.stop().await;
    topic.delete().await;
}

async fn consume_queues(database: &Database) {
    let broker = Broker::new();
    for (event, key) in [
        (Event::new("payments", "paid-1"), "a"),
        (Event::new("payments", "paid-2"), "a"),
        (Event::fragile("payments", "declined"), "b"),
        (Event::new("payments", "behind"), "b"),
        (Event::fragile("transfers", "bounced"), "b"),
        (Event::fragile("exports", "1"), "a"),
        (Event::new("exports", "2"), "a"),
    ] {
        broker.publish(event.consumer, &event.queued(key));
    }
    broker.publish("payments", &garbled());
    let command = || during_outage(database, &["queue-worker", broker.path()]);
    let worker = Server::start(command()).await;
    broker.wait_until_acknowledged().await;
    for (rows, count) in [
        ("dead_letters WHERE reason = 'stored' AND attempts = 1", 2),
        ("sink_outbox WHERE error IS NOT NULL", 1),
        ("queues WHERE source = 'folder:payments' AND caught_up_at IS NOT NULL", 1),
    ] {
        database.wait_for_count(&format!("handstamp.{rows}"), count).await;
    }
    worker.stop().await;

    broker.publish("transfers", &Event::crashing());
    run(command()).await;
    assert_eq!(database.column("crashes", "handstamp.crashes").await, ["1"]);
}

/// Leaves scheduled retries and rescued messages, from Kafka and from queues, with and without `order = key`.
async fn hold_messages(database: &Database) {
    let (topic, broker) = (TestTopic::create(1).await, Broker::new());
    // The first event blocks the others.
    let events = |consumer| {
        let id = |number| format!("{consumer}-{number}");
        [Event::fragile(consumer, &id(1)), Event::fragile(consumer, &id(2)), Event::new(consumer, &id(3))]
    };
    for consumer in ["balances", "shipments"] {
        topic.produce_all(events(consumer).map(|event| event.record().key("a"))).await;
    }
    topic.produce(Event::fragile("balances", "keyless").record()).await;
    topic.produce(Event::fragile("quotes", "expired").record()).await;
    for queue in ["deposits", "parcels"] {
        for event in events(queue) {
            broker.publish(queue, &event.queued("a"));
        }
        for event in [Event::postponed(queue, "rescued-1"), Event::new(queue, "rescued-2")] {
            broker.publish(queue, &event.redelivered("b"));
        }
    }
    let arguments = ["held-worker", topic.name(), broker.path()];
    let worker = Server::start(during_outage(database, &arguments)).await;
    wait_until_consumed(database, &topic, 1).await;
    broker.wait_until_acknowledged().await;
    let held = format!("dead_letters WHERE (source LIKE 'stream:%' OR topic = '{}')", topic.name());
    for (rows, count) in [
        (format!("{held} AND retrying_since IS NOT NULL AND replay_at IS NULL"), 1),
        (format!("{held} AND reason = 'failed' AND replay_at IS NOT NULL AND replay_error IS NOT NULL"), 5),
        (format!("{held} AND reason IN ('blocked', 'stored')"), 12),
        (format!("{held} AND reason = 'stored' AND attempts = 1"), 2),
        ("queues WHERE bookmark IS NOT NULL".to_owned(), 2),
    ] {
        database.wait_for_count(&format!("handstamp.{rows}"), count).await;
    }
    worker.stop().await;
    topic.delete().await;
}

/// Leaves the bookmarks of two groups and of one that they replaced. Publishing claims the outbox's route.
async fn read_in_groups(database: &Database) {
    let (topic, broker) = (TestTopic::create(1).await, Broker::new());
    broker.publish("readings", &Event::publishing(topic.name()).queued("a"));
    for group in ["retired", "east", "west"] {
        let worker = Released.job_worker(database, &broker, group).await;
        broker.wait_until_acknowledged().await;
        let caught_up = format!("bookmark LIKE '% in {group}\t%' AND bookmark NOT LIKE '%\t\t%'");
        database.wait_for_count(&format!("handstamp.queues WHERE {caught_up}"), 1).await;
        database.wait_for_count("handstamp.outbox", 0).await;
        worker.stop().await;
        if group == "retired" {
            // A group is replaced only after five minutes without a report.
            database.shift_groups(-600).await;
        }
    }
    assert_eq!(database.count("handstamp.relay_leases WHERE is_claimed").await, 1);
    topic.delete().await;
}

/// Also checks that the release itself gives the answers that the tests expect of later versions.
async fn answer_requests(database: &Database) {
    let (build, broker) = (Released, Broker::new());
    let worker = build.job_worker(database, &broker, "west").await;
    let erased = Request::with_key("erased");
    erased.assert_applied(&worker, build).await;
    // On PostgreSQL, a result's time can be rounded up to the next second.
    tokio::time::sleep(Duration::from_secs(1)).await;
    run(build.cli_on(database, "erase-results bookings --older-than 0s --yes")).await;
    assert_eq!(erased.send(&worker).await.status, 410);
    erased.assert_key_is_taken(&worker).await;
    for request in request_samples("stored") {
        request.assert_applied(&worker, build).await;
        request.assert_key_is_taken(&worker).await;
        request.assert_replayed(&worker, build).await;
    }
    worker.stop().await;
}

async fn postpone_job(database: &Database) {
    let broker = Broker::new();
    run(Released.service(database, &["remind", "early"])).await;
    let worker = Server::start(during_outage(database, &["job-worker", broker.path(), "west"])).await;
    database.wait_for_count("handstamp.timers WHERE attempts = 1", 1).await;
    worker.stop().await;
}

/// Leaves an attribute's schedule, a repeating timer, and the jobs of two keys. The first job of `a` has failed once.
async fn schedule_jobs(database: &Database) {
    let build = Released;
    let worker = Server::start(during_outage(database, &["schedule-worker"])).await;
    database.wait_for_count("handstamp.timers WHERE schedule IS NOT NULL", 1).await;
    run(build.service(database, &["submit", "a-1 a-2"])).await;
    let jobs = "consumer = (SELECT id FROM handstamp.consumers WHERE name = 'statements')";
    database.wait_for_count(&format!("handstamp.dead_letters WHERE {jobs} AND attempts = 1"), 1).await;
    worker.stop().await;
    run(build.service(database, &["submit", "b-1 a-3 b-2 b-3"])).await;
    run(build.service(database, &["repeat"])).await;
    assert_eq!(
        database.count(&format!("handstamp.dead_letters WHERE {jobs} AND order_key IS NOT NULL")).await,
        6
    );
}

async fn write_from_sql(database: &Database) {
    let broker = Broker::new();
    let worker = Released.note_worker(database, &broker).await;
    database.wait_for_count("handstamp.consumers WHERE name = 'notes'", 1).await;
    worker.stop().await;
    for statements in [plain_sql::JOBS, plain_sql::TIMER, plain_sql::EVENTS] {
        database.execute(statements).await;
    }
}

/// Leaves a job that applied, one that failed, three cancelled ones, one that waits, and two failure jobs.
async fn end_payouts(database: &Database) {
    let build = Released;
    let payout = async |command, id| run(build.service(database, &["payout", command, id])).await;
    let worker = Server::start(during_outage(database, &["payout-worker"])).await;
    database.wait_for_count("handstamp.failure_handlers", 1).await;
    for id in ["paid", "rejected"] {
        assert_eq!(payout("submit", id).await, "accepted");
    }
    database.wait_for_count("applied WHERE idempotency_key = 'payouts:paid'", 1).await;
    database.wait_for_count("handstamp.dead_letters WHERE failure_job IS NOT NULL", 1).await;
    worker.stop().await;
    for id in ["withdrawn", "abandoned", "waiting"] {
        assert_eq!(payout("submit", id).await, "accepted");
    }
    payout("delay", "delayed").await;
    for id in ["withdrawn", "delayed"] {
        assert_eq!(payout("cancel", id).await, "Cancelled");
    }
    run(build.cli_on(database, "jobs cancel --consumer payouts --id abandoned --yes")).await;
    assert_eq!(database.count("handstamp.dead_letters WHERE failure_job IS NOT NULL").await, 2);
}

async fn take_permit(database: &Database) {
    let message = Event::new("mails", "first").message();
    assert_eq!(Released.apply(database, "mails", &message).await, "applied");
    assert_eq!(database.count("handstamp.rate_limits").await, 1);
}

async fn operate_on_dead_letters(database: &Database) {
    for (command, event) in [("dlq replay --no-wait", "requested"), ("dlq drop --yes", "dropped")] {
        run(Released.cli_on(database, &format!("{command} {}", database.dead_letter(event).await))).await;
    }
    let erase = format!("dlq erase {} --yes", database.dead_letter("dropped").await);
    for command in [&erase, "dlq expire orders --after 30d --yes"] {
        run(Released.cli_on(database, command)).await;
    }
}

async fn apply_events(database: &Database, dialect: Dialect) {
    let events = [Event::invoiced(), Event::versioned("profiles", 5), Event::dated(12)];
    let events = events.map(|event| (event.consumer, event.message()));
    for (consumer, message) in key_samples(Release::LATEST, dialect).into_iter().chain(events) {
        assert_eq!(Released.apply(database, consumer, &message).await, "applied", "{consumer}: {message}");
    }
    assert_eq!(Released.apply(database, "orders", &undecodable()).await, "parked");
    assert_eq!(Released.apply(database, "orders", &keyless()).await, "parked");
    assert_eq!(Released.apply(database, "plans", &plan("first")).await, "applied");
    run(Released.service(database, &["remind", "later"])).await;
}

async fn interrupt_calls(database: &Database) {
    for (consumer, id) in [("charges", "unanswered"), ("charges", "confirmed"), ("refunds", "unanswered")] {
        let message = Event::fragile(consumer, id).message().to_string();
        assert_eq!(run(during_outage(database, &["apply", consumer, &message])).await, "interrupted");
    }
    // Only a second unanswered call records the time of the first. End the lease instead of waiting for it.
    let lease = "idempotency_key LIKE '%:charges:unanswered'";
    database.execute(&format!("UPDATE handstamp.leases SET locked_until = now() WHERE {lease}")).await;
    let message = Event::fragile("charges", "unanswered").message().to_string();
    assert_eq!(run(during_outage(database, &["apply", "charges", &message])).await, "interrupted");
    let key =
        database.column("idempotency_key", "handstamp.leases WHERE idempotency_key LIKE '%:confirmed'").await;
    assert_eq!(run(Released.service(database, &["confirm", &key.concat()])).await, "true");
}
