//! What works in both supported layouts.

use std::time::Duration;

use anyhow::ensure;
use handstamp::{Disposition, apply, stored_result};
use handstamp_tests::{TestTopic, eventually};

use crate::fixture::{CONSUMER, CitusFixture, LAYOUTS, citus_finding, credit, message, record, start_worker};

const ACCEPT_BAD: &str = "ALTER TABLE citus_suite_app.effects DROP CONSTRAINT is_good";

#[tokio::test]
async fn a_worker_applies_duplicates_once() {
    for layout in LAYOUTS {
        let (fixture, topic) = (CitusFixture::new(layout).await, TestTopic::create(3).await);
        topic.produce_all((0..300).map(|number| record(&format!("e-{}", number % 200)))).await;
        let mut worker = start_worker(&fixture.pool, &topic);
        worker.until_done(300).await;
        // A message that arrives alone is claimed by another statement.
        for event in ["alone", "alone", "e-0"] {
            topic.produce(record(event)).await;
            worker.until_done(1).await;
        }
        worker.stop().await.expect("a graceful shutdown");
        let events = fixture.number("SELECT count(DISTINCT event) FROM citus_suite_app.effects").await;
        assert_eq!((events, fixture.effects().await, fixture.keys().await), (201, 201, 201), "{layout}");
        assert_eq!(fixture.number("SELECT sum(next)::int8 FROM citus_suite.progress").await, 303, "{layout}");
        fixture.finish().await;
    }
}

#[tokio::test]
async fn a_resubmitted_message_has_its_stored_result() {
    for layout in LAYOUTS {
        let fixture = CitusFixture::new(layout).await;
        // PostgreSQL may change the plan of a prepared statement after five executions.
        for event in (0..8).map(|number| format!("e-{number}")) {
            for expected in [Disposition::Applied, Disposition::Duplicate] {
                assert_eq!(
                    apply::<credit>(&fixture.pool, &message(&event)).await.unwrap(),
                    expected,
                    "{layout}"
                );
            }
            let result = stored_result::<credit, String>(&fixture.pool, &message(&event)).await.unwrap();
            assert_eq!(result, Some(event), "{layout}");
        }
        assert_eq!(fixture.effects().await, 8, "{layout}");
        fixture.finish().await;
    }
}

#[tokio::test]
async fn expired_keys_are_pruned_unless_a_dead_letter_needs_them() {
    for layout in LAYOUTS {
        let fixture = CitusFixture::new(layout).await;
        apply::<credit>(&fixture.pool, &message("new")).await.unwrap();
        // Sparse pages make the sweep take several batches.
        fixture.execute("ALTER TABLE citus_suite.inbox SET (fillfactor = 10)").await;
        let old = r"INSERT INTO citus_suite.inbox (at, consumer, key)
                    SELECT number, 1, convert_to(chr(2) || number, 'UTF8') FROM generate_series(1, 12000) AS number;
                    INSERT INTO citus_suite.dead_letters (consumer, reason, error, attempts, headers, event_key)
                    VALUES (1, 'failed', 'error', 1, '', '\x0237')";
        fixture.execute(old).await;

        let counted = fixture.json(&["prune", CONSUMER, "--older-than", "8d", "--dry-run", "--json"]).await;
        assert_eq!((counted[0]["keys"].as_i64(), fixture.keys().await), (Some(11_999), 12_001), "{layout}");
        let pruned = fixture.json(&["prune", CONSUMER, "--older-than", "8d", "--json"]).await;
        assert_eq!((pruned[0]["keys"].as_i64(), fixture.keys().await), (Some(11_999), 2), "{layout}");
        fixture.cli(&["seen", CONSUMER, "new"]).await;
        assert_eq!(fixture.number("SELECT min(at)::int8 FROM citus_suite.inbox").await, 7, "{layout}");
        let cutoff = fixture.number("SELECT forgotten_before::int8 FROM citus_suite.sweeps").await;
        assert!(cutoff > 12_000, "{layout}: {cutoff}");
        fixture.finish().await;
    }
}

#[tokio::test]
async fn a_dead_letter_is_listed_and_replayed() {
    for layout in LAYOUTS {
        let (fixture, topic) = (CitusFixture::new(layout).await, TestTopic::create(1).await);
        topic.produce_all(["good", "bad"].map(record)).await;
        let mut worker = start_worker(&fixture.pool, &topic);
        worker.until_done(2).await;
        let listed = fixture.json(&["dlq", "list", "--json"]).await;
        assert_eq!((listed[0]["offset"].as_i64(), listed.get(1)), (Some(1), None), "{layout}");

        fixture.execute(ACCEPT_BAD).await;
        let replayed = fixture.cli(&["dlq", "replay", &listed[0]["id"].to_string()]).await;
        assert!(replayed.contains("replayed 1"), "{layout}: {replayed}");
        worker.stop().await.expect("a graceful shutdown");
        assert_eq!((fixture.effects().await, fixture.keys().await), (2, 2), "{layout}");
        fixture.finish().await;
    }
}

#[tokio::test]
async fn a_dead_letter_is_closed_when_its_event_is_resent() {
    for layout in LAYOUTS {
        let (fixture, topic) = (CitusFixture::new(layout).await, TestTopic::create(1).await);
        topic.produce(record("bad")).await;
        let mut worker = start_worker(&fixture.pool, &topic);
        assert_eq!(worker.until_done(1).await[0].1, Disposition::Parked, "{layout}");
        fixture.execute(ACCEPT_BAD).await;
        topic.produce(record("bad")).await;
        eventually(Duration::from_secs(30), async || {
            let open =
                fixture.number("SELECT count(*) FROM citus_suite.dead_letters WHERE closed_at IS NULL").await;
            ensure!(open == 0, "{layout}: the dead letter is open");
            Ok(())
        })
        .await;
        worker.stop().await.expect("a graceful shutdown");
        assert_eq!(fixture.effects().await, 1, "{layout}");
        fixture.finish().await;
    }
}

#[tokio::test]
async fn the_cli_reports_and_deletes_keys() {
    for layout in LAYOUTS {
        let fixture = CitusFixture::new(layout).await;
        for event in ["a", "b", "c"] {
            apply::<credit>(&fixture.pool, &message(event)).await.unwrap();
        }
        assert_eq!(fixture.json(&["stats", "--json"]).await[0]["keys"], 3, "{layout}");
        assert_eq!(citus_finding(&fixture.url).await["severity"], "ok", "{layout}");
        fixture.cli(&["forget", CONSUMER, "a", "--reason", "a test", "--yes"]).await;
        assert_eq!(fixture.keys().await, 2, "{layout}");
        fixture.finish().await;
    }
}
