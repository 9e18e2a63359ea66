//! The current build continues the jobs and events that a release's SQL functions wrote, and accepts the same calls.

use handstamp_tests::TestTopic;
use serde_json::json;

use crate::harness::broker::Broker;
use crate::harness::build::Build::Current;
use crate::harness::database::{Database, Dialect};
use crate::harness::plain_sql::{EVENTS, JOBS, PAYLOADS, TIMER};
use crate::harness::release::Release;

per_release! { since V0_1_5:
    jobs_run_in_order_before_new_ones,
    resubmitted_jobs_keep_their_rows,
    delayed_job_runs_once,
    events_are_sent_before_new_ones,
}

const OPEN_JOBS: &str = "handstamp.dead_letters d JOIN handstamp.consumers c ON c.id = d.consumer
    WHERE closed_at IS NULL AND name = 'notes'";

/// Points the waiting events at a new topic.
async fn redirect_events(database: &Database) -> TestTopic {
    let output = TestTopic::create(1).await;
    database.execute(&format!("UPDATE handstamp.outbox SET topic = '{}'", output.name())).await;
    output
}

async fn jobs_run_in_order_before_new_ones(release: Release) {
    let database = Database::from_fixture(release, Dialect::Postgres).await;
    let (_output, broker) = (redirect_events(&database).await, Broker::new());
    // No released job is due until the new ones have had their chance to overtake.
    database.postpone(1).await;
    database.execute("SELECT handstamp.submit('notes', '{}', 'sql-5', 'a')").await;
    for arguments in [["notes", "rust", "a"], ["notes", "other", "b"]] {
        assert_eq!(Current.submit_to(&database, &arguments).await, "accepted");
    }
    let worker = Current.note_worker(&database, &broker).await;
    database.wait_for_count("applied WHERE idempotency_key LIKE 'notes:other%'", 1).await;
    database.postpone(-1).await;
    database.wait_for_count(OPEN_JOBS, 0).await;
    worker.stop().await;
    let expected = [
        "notes:other {} -",
        "notes:sql-1 {} north",
        r#"notes:sql-2 {"n":2} -"#,
        r#"notes:sql-3 {"n": 3} -"#,
        "notes:sql-4 bytes -",
        "notes:sql-5 {} -",
        "notes:rust {} -",
    ];
    assert_eq!(database.applied(Current, "notes").await, expected);
}

async fn resubmitted_jobs_keep_their_rows(release: Release) {
    let database = Database::from_fixture(release, Dialect::Postgres).await;
    let jobs = format!("{OPEN_JOBS} ORDER BY d.id");
    let released = database.column("d.id", &jobs).await;
    assert_eq!(released.len(), 4);
    database.execute(JOBS).await;
    assert_eq!(database.column("d.id", &jobs).await, released);
    // This lacks the stored job's header. No worker has declared the handler's options, so the inbox decides which applies.
    assert_eq!(Current.submit_to(&database, &["notes", "sql-1", "a"]).await, "accepted");
    assert_eq!(database.column("d.id", &jobs).await.split_last().expect("a job").1, released);
}

async fn delayed_job_runs_once(release: Release) {
    let database = Database::from_fixture(release, Dialect::Postgres).await;
    let (_output, broker) = (redirect_events(&database).await, Broker::new());
    let worker = Current.note_worker(&database, &broker).await;
    let fire = async || {
        database
            .execute("UPDATE handstamp.timers SET due_ms = due_ms - 86400000 WHERE event_id = 'sql-later'")
            .await;
        database.wait_for_count("handstamp.timers WHERE event_id = 'sql-later'", 0).await;
        database.wait_for_count(OPEN_JOBS, 0).await;
        database.applied(Current, "notes:sql-later").await
    };
    assert_eq!(fire().await, ["notes:sql-later {} south"]);
    database.execute(TIMER).await;
    assert_eq!(fire().await, ["notes:sql-later {} south"]);
    worker.stop().await;
}

async fn events_are_sent_before_new_ones(release: Release) {
    let database = Database::from_fixture(release, Dialect::Postgres).await;
    database.execute(&EVENTS.replace("sql-", "new-")).await;
    let (output, broker) = (redirect_events(&database).await, Broker::new());
    let worker = Current.note_worker(&database, &broker).await;
    database.wait_for_count("handstamp.outbox", 0).await;
    database.wait_for_count("handstamp.sink_outbox WHERE destination = 'archive'", 0).await;
    worker.stop().await;

    let mut records = output.read_all().await;
    records.retain(|record| record.key == Some("a".into()));
    assert_eq!(records.len(), 2 * PAYLOADS.len());
    for (records, prefix) in records.chunks(PAYLOADS.len()).zip(["sql", "new"]) {
        assert!(records[0].headers.contains(&("kind".into(), Some("note".into()))));
        for ((record, payload), number) in records.iter().zip(PAYLOADS).zip(1..) {
            let id = ("event_id".into(), Some(format!("{prefix}-{number}").into()));
            assert!(record.headers.contains(&id), "{prefix}-{number} in {:?}", record.headers);
            assert_eq!(record.payload, payload.map(Into::into));
        }
    }
    let archived = |id| json!({ "event_id": id, "topic": "notes", "key": "a", "payload": "text", "headers": { "kind": "note" } });
    assert_eq!(broker.sent(), ["sql-6", "new-6"].map(archived));
}
