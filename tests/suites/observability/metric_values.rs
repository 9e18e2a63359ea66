//! Metric values. The last test needs every test that produces metrics, and runs those that have not run yet.

use std::collections::BTreeSet;
use std::ops::Range;
use std::sync::PoisonError;
use std::time::{Duration, SystemTime};

use handstamp::{Disposition, Kafka, Notice, Problem, Worker};
use handstamp_ops::Intervals;
use handstamp_ops::names::ALL;
use handstamp_tests::{PrivateKafka, PrivatePostgres, Record, Running, TestTopic, kafka_brokers, unique};
use sqlx::postgres::PgPoolOptions;
use uuid::Uuid;

use crate::fixture::{MetricsFixture, SECRET, SOON, Scrape, event, forgiving, recorder, seen, until_ready};
use crate::once::run_once;

const HANDLER: (&str, &str) = ("consumer", "observed");

#[tokio::test]
async fn outcomes_are_counted_by_consumer_topic_and_cause() {
    run_once(dispositions).await;
}

#[tokio::test]
async fn lag_and_buffered_messages_are_measured() {
    run_once(lag).await;
}

#[tokio::test]
async fn an_open_transaction_holds_the_pending_offset() {
    run_once(pending).await;
}

#[tokio::test]
async fn late_duplicates_are_counted() {
    run_once(late).await;
}

#[tokio::test]
async fn lost_commits_are_counted() {
    run_once(lost_commits).await;
}

#[tokio::test]
async fn a_database_outage_is_counted_and_affects_only_readiness() {
    run_once(outage).await;
}

#[tokio::test]
async fn a_recreated_client_is_counted() {
    run_once(rebuilt).await;
}

#[tokio::test]
async fn a_revocation_is_counted_and_a_standby_is_ready() {
    run_once(moved).await;
}

#[tokio::test]
async fn sweeps_replays_and_deleted_keys_are_counted() {
    run_once(maintenance).await;
}

#[tokio::test]
async fn sent_and_refused_dlq_copies_are_counted() {
    run_once(copies).await;
}

#[tokio::test]
async fn the_last_daily_table_is_reported() {
    run_once(days).await;
}

#[tokio::test]
async fn published_and_pending_events_are_counted() {
    run_once(published).await;
}

#[tokio::test]
async fn stored_messages_are_counted_until_processed() {
    run_once(stored).await;
}

#[tokio::test]
async fn c31_webhooks_are_counted_by_outcome() {
    run_once(webhooks).await;
}

#[tokio::test]
async fn c18_deleted_offsets_are_counted() {
    run_once(gap).await;
}

#[tokio::test]
async fn unusable_values_and_an_open_circuit_breaker_are_reported() {
    run_once(guards).await;
}

#[tokio::test]
async fn partitions_of_a_foreign_member_are_counted_until_it_stops() {
    run_once(unread).await;
}

#[tokio::test]
async fn exactly_the_listed_metrics_are_emitted() {
    run_once(dispositions).await;
    run_once(lag).await;
    run_once(pending).await;
    run_once(late).await;
    run_once(lost_commits).await;
    run_once(outage).await;
    run_once(rebuilt).await;
    run_once(moved).await;
    run_once(maintenance).await;
    run_once(copies).await;
    run_once(days).await;
    run_once(published).await;
    run_once(stored).await;
    run_once(webhooks).await;
    run_once(gap).await;
    run_once(guards).await;
    unreachable().await;
    run_once(unread).await;
    run_once(crate::health::refusal).await;
    run_once(crate::queues::sources).await;
    run_once(crate::outcomes::unfinished).await;
    run_once(crate::requests_and_timers::requests).await;
    run_once(crate::requests_and_timers::timers).await;
    let listed: BTreeSet<String> = ALL.iter().map(|metric| metric.name.to_owned()).collect();
    let ours = |name: &String| name.starts_with("handstamp");
    let emitted: BTreeSet<_> =
        Scrape::now().0.iter().map(crate::fixture::Series::metric).filter(ours).collect();
    assert_eq!(emitted, listed, "emitted on the left, listed on the right");
    // A series that only ever stands at zero says that nobody counts.
    let seen = seen().lock().unwrap_or_else(PoisonError::into_inner).clone();
    assert_eq!(seen.into_iter().filter(ours).collect::<BTreeSet<_>>(), listed, "above zero on the left");
    for metric in ALL {
        let help = format!("# HELP {} ", metric.name);
        assert!(recorder().render().contains(&help), "{} is not described", metric.name);
    }
}

pub async fn dispositions() {
    let fixture = MetricsFixture::new().await;
    let mut records: Vec<_> = (0..20).map(|number| event(&format!("e{number}"), "apply")).collect();
    records.extend([
        event("e0", "apply"),
        event("\"quoted\"", "apply"),
        event("e1", "something else"),
        event("failing", "fail"),
        event("rejected", "reject"),
        Record::new("not JSON").header("event_id", "unreadable"),
        Record::new("{}"),
        Record::tombstone().header("event_id", "empty"),
    ]);
    records.extend((20..40).map(|number| event(&format!("e{number}"), "apply")));
    let count = records.len();
    fixture.topic.produce_all(records).await;
    let mut running = Running::start(fixture.worker());
    running.until_done(count).await;
    let labelled = |name, value| [HANDLER, (name, value)];
    let end = count.try_into().expect("a few");
    running.until_committed(0, end).await;
    fixture
        .until(&[
            ("handstamp_messages_total", &labelled("disposition", "applied"), 41.0),
            ("handstamp_messages_total", &labelled("disposition", "duplicate"), 1.0),
            ("handstamp_messages_total", &labelled("disposition", "parked"), 5.0),
            ("handstamp_messages_total", &labelled("disposition", "skipped"), 1.0),
            ("handstamp_messages_total", &labelled("disposition", "late_duplicate"), 0.0),
            ("handstamp_messages_total", &labelled("disposition", "collision"), 0.0),
            ("handstamp_quoted_keys_total", &[HANDLER], 1.0),
            ("handstamp_parked_messages_total", &labelled("reason", "failed"), 1.0),
            ("handstamp_parked_messages_total", &labelled("reason", "rejected"), 1.0),
            ("handstamp_parked_messages_total", &labelled("reason", "decode"), 1.0),
            ("handstamp_parked_messages_total", &labelled("reason", "key"), 1.0),
            ("handstamp_parked_messages_total", &labelled("reason", "collision"), 1.0),
            ("handstamp_failures_total", &labelled("kind", "handler"), 2.0),
            ("handstamp_failures_total", &labelled("kind", "environment"), 0.0),
            ("handstamp_rebalances_total", &[("event", "assigned")], 1.0),
            ("handstamp_partition_starts_total", &[], 1.0),
            ("handstamp_offset_commits_total", &[("result", "failed")], 0.0),
        ])
        .await;
    for series in [
        "handstamp_transactions_total",
        "handstamp_split_transactions_total",
        "handstamp_transaction_messages_sum",
        "handstamp_transaction_duration_seconds_sum",
        "handstamp_claim_duration_seconds_sum",
        "handstamp_handler_duration_seconds_sum",
        "handstamp_commit_duration_seconds_sum",
    ] {
        fixture.until_some(series, &[HANDLER]).await;
    }
    fixture.until_some("handstamp_offset_commits_total", &[("result", "ok")]).await;
    running.stop().await.expect("a clean stop");
}

pub async fn lag() {
    let fixture = MetricsFixture::new().await;
    fixture.gate.send_replace(false);
    // More than the worker holds: the rest is known from the end of the log alone.
    fixture.topic.produce_all((0..12_000).map(|number| event(&number.to_string(), "wait"))).await;
    let mut running = Running::start(fixture.worker());
    let partition = [("partition", "0")];
    fixture
        .until(&[
            ("handstamp_lag_offsets", &partition, 12_000.0),
            ("handstamp_running_transactions", &[], 1.0),
            ("handstamp_partitions", &[("state", "paused")], 1.0),
            ("handstamp_partitions", &[("state", "reading")], 0.0),
            ("handstamp_partitions", &[("state", "refused")], 0.0),
        ])
        .await;
    fixture.until_some("handstamp_held_messages", &[]).await;
    fixture.until_some("handstamp_held_bytes", &[]).await;
    fixture.gate.send_replace(true);
    running.until_done(12_000).await;
    fixture
        .until(&[
            ("handstamp_lag_offsets", &partition, 0.0),
            ("handstamp_partitions", &[("state", "reading")], 1.0),
            ("handstamp_partitions", &[("state", "paused")], 0.0),
            ("handstamp_held_messages", &[], 0.0),
            ("handstamp_held_bytes", &[], 0.0),
            ("handstamp_running_transactions", &[], 0.0),
        ])
        .await;
    running.stop().await.expect("a clean stop");
}

async fn pending() {
    const PENDING: &str = "handstamp_pending_offset";
    let fixture = MetricsFixture::new().await;
    fixture.topic.produce(event("before", "apply")).await;
    let mut running = Running::start(fixture.worker());
    running.until_done(1).await;
    let partition = [("partition", "0")];
    fixture.until(&[(PENDING, &partition, -1.0)]).await;
    let transaction = fixture.topic.open_transaction(0).await;
    fixture.topic.produce(event("behind", "apply")).await;
    fixture.until(&[(PENDING, &partition, 1.0), ("handstamp_lag_offsets", &partition, 2.0)]).await;
    transaction.abort().await;
    running.until_done(1).await;
    fixture.until(&[(PENDING, &partition, -1.0)]).await;
    running.stop().await.expect("a clean stop");
    fixture
        .until_that(|scrape| {
            let released = scrape.of(&fixture, PENDING, &partition)?;
            anyhow::ensure!(released.is_nan(), "a stopped worker reports {released}");
            Ok(())
        })
        .await;
}

async fn unreachable() {
    let (fixture, kafka) = (MetricsFixture::new().await, PrivateKafka::launch().await);
    let topic = TestTopic::on(kafka.brokers(), 1).await;
    let worker = Worker::builder(fixture.pool.clone())
        .kafka(Kafka::new(kafka.brokers()))
        .group_for::<forgiving>(&*fixture.group);
    let intervals =
        Intervals { inspect: Duration::from_secs(1), idle: Duration::from_secs(1), ..Intervals::default() };
    let mut running = Running::with_intervals(worker.consume::<forgiving>(topic.name()), intervals);
    running.next(SOON, |notice| matches!(notice, Notice::PartitionStarted { .. })).await;
    kafka.pause().await;
    fixture.until_some("handstamp_unreachable_partitions", &[]).await;
    kafka.resume().await;
    running.stop().await.expect("a clean stop");
}

async fn unread() {
    let production = MetricsFixture::new().await;
    production.topic.create_partitions(2).await;
    let kafka = Kafka::new(kafka_brokers())
        .property("session.timeout.ms", "6000")
        .property("heartbeat.interval.ms", "200")
        .property("topic.metadata.refresh.interval.ms", "1000");
    let worker =
        Worker::builder(production.pool.clone()).kafka(kafka).group_for::<forgiving>(&production.group);
    let intervals = Intervals { inspect: Duration::from_millis(500), ..Intervals::default() };
    let mut own = Running::with_intervals(worker.consume::<forgiving>(production.topic.name()), intervals);
    own.until_committed(0, 0).await;
    let other = handstamp_tests::ForeignMember::join(&production.topic, &production.group);
    production.until(&[("handstamp_unread_partitions", &[], 1.0)]).await;
    drop(other);
    production.until(&[("handstamp_unread_partitions", &[], 0.0)]).await;
    own.stop().await.expect("a clean stop");
}

async fn guards() {
    const GUARDED: (&str, &str) = ("consumer", "guarded");
    let fixture = MetricsFixture::new().await;
    fixture.gate.send_replace(false);
    fixture.topic.produce_all((0..10).map(|number| event(&number.to_string(), "apply"))).await;
    let running = Running::start(fixture.guarded());
    fixture.until(&[("handstamp_circuit_open", &[GUARDED], 1.0)]).await;
    fixture.gate.send_replace(true);
    fixture
        .until(&[
            ("handstamp_circuit_open", &[GUARDED], 0.0),
            ("handstamp_unusable_values_total", &[GUARDED, ("option", "event_time")], 10.0),
        ])
        .await;
    running.stop().await.expect("a clean stop");
}

pub async fn late() {
    let fixture = MetricsFixture::new().await;
    fixture.topic.produce_all(["a", "b"].map(|id| event(id, "apply"))).await;
    let mut running = Running::start(fixture.worker());
    running.until_done(2).await;
    running.until_committed(0, 2).await;
    running.stop().await.expect("a clean stop");
    fixture.execute("DELETE FROM handstamp.inbox").await;
    fixture.topic.commit_offset(&fixture.group, 0, 0).await;
    let mut running = Running::start(fixture.worker());
    running.until_done(2).await;
    let late = [HANDLER, ("disposition", "late_duplicate")];
    fixture.until(&[("handstamp_messages_total", &late, 2.0)]).await;
    running.stop().await.expect("a clean stop");
}

async fn lost_commits() {
    let fixture = MetricsFixture::new().await;
    fixture.topic.produce_all(["a", "b"].map(|id| event(id, "apply"))).await;
    let mut running = Running::start(fixture.worker());
    running.until_done(2).await;
    running.until_committed(0, 2).await;
    fixture.execute("UPDATE handstamp.progress SET next = 0, passed = 0").await;
    fixture.topic.produce(event("c", "apply")).await;
    fixture
        .until(&[
            ("handstamp_partition_reassignments_total", &[("reason", "went_back")], 1.0),
            ("handstamp_partition_reassignments_total", &[("reason", "superseded")], 0.0),
        ])
        .await;
    running
        .next(SOON, |notice| {
            matches!(notice, Notice::Done { disposition: Disposition::Applied, position, .. } if position.offset == 2)
        })
        .await;
    running.stop().await.expect("a clean stop");
}

pub async fn outage() {
    let postgres = PrivatePostgres::launch().await;
    let impatient = PgPoolOptions::new().acquire_timeout(Duration::from_secs(2));
    let fixture = MetricsFixture::on(postgres.url(), impatient).await;
    fixture.topic.produce(event("a", "apply")).await;
    let worker = fixture.worker();
    let health = worker.health();
    let mut running = Running::start(worker);
    running.until_done(1).await;
    until_ready(&health).await;
    postgres.stop().await;
    // While nothing comes, the worker looks from time to time whether its progress is still there.
    fixture.until_some("handstamp_progress_save_failures_total", &[]).await;
    fixture.topic.produce(event("b", "apply")).await;
    fixture.until_some("handstamp_failures_total", &[HANDLER, ("kind", "environment")]).await;
    fixture
        .until_that(|_| {
            let report = health.report();
            let reported = report.problems.iter().any(|problem| matches!(problem, Problem::Database { .. }));
            anyhow::ensure!(reported && !report.ready && report.live, "{report:?}");
            Ok(())
        })
        .await;
    // The group gives us another partition, whose start nobody can look up.
    fixture.topic.create_partitions(2).await;
    fixture.until_some("handstamp_start_lookup_failures_total", &[]).await;
    postgres.start().await;
    running.until_done(1).await;
    until_ready(&health).await;
    running.stop().await.expect("a clean stop");
    assert!(!health.is_live(), "{health:?}");
}

async fn rebuilt() {
    let fixture = MetricsFixture::new().await;
    let worker = || {
        fixture
            .worker_with(|kafka| kafka.group_instance_id("the same").property("session.timeout.ms", "1500"))
    };
    let mut first = Running::start(worker());
    first.next(SOON, |notice| matches!(notice, Notice::PartitionStarted { .. })).await;
    let second = Running::start(worker());
    fixture.until_some("handstamp_client_rebuilds_total", &[]).await;
    fixture.until_some("handstamp_rebalances_total", &[("event", "lost")]).await;
    first.stop().await.expect("a clean stop");
    second.stop().await.expect("a clean stop");
}

async fn moved() {
    let fixture = MetricsFixture::new().await;
    let (one, other) = (fixture.worker(), fixture.worker());
    let healths = [one.health(), other.health()];
    let mut one = Running::start(one);
    one.next(SOON, |notice| matches!(notice, Notice::PartitionStarted { .. })).await;
    fixture.until(&[("handstamp_rebalances_total", &[("event", "revoked")], 0.0)]).await;
    let other = Running::start(other);
    fixture.until_some("handstamp_rebalances_total", &[("event", "revoked")]).await;
    fixture
        .until_that(|_| {
            let reports = healths.each_ref().map(handstamp::Health::report);
            let partitions: usize = reports.iter().map(|report| report.partitions.len()).sum();
            let ready = reports.iter().all(|report| report.ready);
            anyhow::ensure!(ready && partitions == 1, "{reports:?}");
            Ok(())
        })
        .await;
    one.stop().await.expect("a clean stop");
    other.stop().await.expect("a clean stop");
}

pub async fn maintenance() {
    const KEPT: (&str, &str) = ("consumer", "kept");
    let replays = |result| ("handstamp_replays_total", [KEPT, ("result", result)]);
    let fixture = MetricsFixture::new().await;
    fixture.gate.send_replace(false);
    fixture.topic.produce(event("a", "apply")).await;
    let mut running = Running::start(fixture.maintenance());
    running.until_done(1).await;
    let ((name, failed), (_, closed)) = (replays("failed"), replays("closed"));
    fixture.replay().await;
    fixture.until(&[(name, &failed, 1.0), (name, &closed, 0.0)]).await;
    fixture.gate.send_replace(true);
    fixture.replay().await;
    fixture.until(&[(name, &failed, 1.0), (name, &closed, 1.0)]).await;

    let duplicates = |cause| ("handstamp_duplicates_total", [KEPT, ("cause", cause)]);
    let ((name, redelivery), (_, republish), (_, replay)) =
        (duplicates("redelivery"), duplicates("republish"), duplicates("replay"));
    fixture.topic.produce(event("a", "apply")).await;
    running.until_done(1).await;
    fixture.until(&[(name, &republish, 1.0), (name, &redelivery, 0.0), (name, &replay, 0.0)]).await;
    fixture.execute("UPDATE handstamp.inbox SET at = at - 60").await;
    running.stop().await.expect("a clean stop");
    fixture.topic.commit_offset(&fixture.group, 0, 1).await;
    let mut running = Running::start(fixture.maintenance());
    running.until_done(1).await;
    fixture.until(&[(name, &republish, 1.0), (name, &redelivery, 1.0), (name, &replay, 0.0)]).await;
    fixture.until_some("handstamp_duplicate_age_seconds_sum", &[KEPT]).await;
    fixture.gate.send_replace(false);
    fixture.topic.produce(event("late", "apply")).await;
    running.until_done(1).await;
    fixture.gate.send_replace(true);
    // A rejection would stop the copy.
    fixture.execute("UPDATE handstamp.dead_letters SET reason = 'failed' WHERE closed_at IS NULL").await;
    fixture.topic.produce(event("late", "apply")).await;
    running.until_done(1).await;
    fixture.replay().await;
    fixture.until(&[(name, &republish, 1.0), (name, &redelivery, 1.0), (name, &replay, 1.0)]).await;

    let days = |days: i32| f64::from(days * 86_400);
    fixture.until(&[("handstamp_window_seconds", &[KEPT], days(8))]).await;
    let stamped = || async { fixture.until_some("handstamp_oldest_key_timestamp_seconds", &[KEPT]).await };
    stamped().await;
    running.next(SOON, |notice| matches!(notice, Notice::Swept { horizon: Some(_), .. })).await;
    fixture.until(&[("handstamp_squeezed_sweeps_total", &[KEPT], 0.0)]).await;
    for aged in [
        "UPDATE handstamp.inbox SET at = at - 9 * 86400",
        "UPDATE handstamp.sweeps SET oldest = oldest - 9 * 86400",
    ] {
        fixture.execute(aged).await;
    }
    fixture
        .until(&[
            ("handstamp_forgotten_keys_total", &[KEPT], 2.0),
            ("handstamp_oldest_key_timestamp_seconds", &[KEPT], 0.0),
        ])
        .await;

    fixture.topic.produce(event("b", "apply")).await;
    running.until_done(1).await;
    stamped().await;
    fixture.execute("DELETE FROM handstamp.inbox").await;
    fixture.until_some("handstamp_squeezed_sweeps_total", &[KEPT]).await;
    let sweeps = |result| [KEPT, ("result", result)];
    fixture.until_some("handstamp_sweeps_total", &sweeps("complete")).await;
    let call =
        "INSERT INTO handstamp.leases (effect, consumer, open_calls, called_at, event_key, idempotency_key)
                SELECT 'a', id, 1, now(), 'a', 'kept:a' FROM handstamp.consumers WHERE name = 'kept'";
    fixture.execute(call).await;
    fixture.until(&[("handstamp_abandoned_calls", &[KEPT], 1.0)]).await;
    let ended = "INSERT INTO handstamp.dead_letters (consumer, reason, error, attempts, event_key, source, headers, retrying_since)
                 SELECT id, 'failed', '', 5, 'a', 'direct', '', now() - interval '2 days' FROM handstamp.consumers WHERE name = 'kept'";
    fixture.execute(ended).await;
    fixture.until(&[("handstamp_unretried_dead_letters", &[KEPT], 1.0)]).await;
    fixture.execute("ALTER TABLE handstamp.sweeps RENAME TO elsewhere").await;
    fixture.until_some("handstamp_sweeps_total", &sweeps("failed")).await;
    fixture.execute("ALTER TABLE handstamp.elsewhere RENAME TO sweeps").await;
    running.stop().await.expect("a clean stop");
}

async fn days() {
    const DATED: (&str, &str) = ("consumer", "dated");
    let fixture = MetricsFixture::new().await;
    fixture.topic.produce(event(&Uuid::now_v7().to_string(), "apply")).await;
    let mut running = Running::start(fixture.by_day());
    running.until_done(1).await;
    fixture
        .until_that(|scrape| {
            let until = scrape.of(&fixture, "handstamp_last_day_timestamp_seconds", &[DATED])?;
            let now = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH)?.as_secs_f64();
            let days = (until - now) / 86_400.0;
            // Three whole ones and what is left of today.
            anyhow::ensure!((3.0..=4.0).contains(&days), "{days} days ahead");
            Ok(())
        })
        .await;
    running.stop().await.expect("a clean stop");
}

pub async fn published() {
    let (fixture, invoices) = (MetricsFixture::new().await, TestTopic::create(1).await);
    let missing = unique("missing");
    fixture.topic.produce_all([event("a", invoices.name()), event("b", &missing)]).await;
    let mut running = Running::start(fixture.publishing());
    running.until_done(2).await;
    for result in ["sent", "refused"] {
        fixture.until_some("handstamp_published_events_total", &[("result", result)]).await;
    }
    fixture.until_some("handstamp_outbox_waiting_events", &[]).await;
    fixture.until_some("handstamp_outbox_oldest_timestamp_seconds", &[]).await;
    running.stop().await.expect("a clean stop");
    assert_eq!(invoices.read_all().await.len(), 1);
}

pub async fn stored() {
    const STORED: (&str, &str) = ("consumer", "stored");
    let fixture = MetricsFixture::new().await;
    fixture.gate.send_replace(false);
    fixture.topic.produce_all([event("a", "apply"), event("b", "apply")]).await;
    let mut running = Running::start(fixture.storing());
    running.until_done(2).await;
    fixture.until(&[("handstamp_stored_messages", &[STORED], 2.0)]).await;
    fixture.until_some("handstamp_stored_oldest_timestamp_seconds", &[STORED]).await;
    fixture.gate.send_replace(true);
    fixture.until(&[("handstamp_stored_messages", &[STORED], 0.0)]).await;
    running.stop().await.expect("a clean stop");
}

pub async fn webhooks() {
    let fixture = MetricsFixture::new().await;
    let live = r#"{"id":"a","livemode":true}"#;
    for (body, secret) in [
        (live, SECRET),
        (live, SECRET),
        (r#"{"id":"b","livemode":false}"#, SECRET),
        (r#"{"id":"reject","livemode":true}"#, SECRET),
        (r#"{"id":"fail","livemode":true}"#, SECRET),
        (live, "another"),
    ] {
        fixture.hook(body, secret).await;
    }
    let labelled = |result| [("consumer", "hooked"), ("result", result)];
    for (result, requests) in [
        ("applied", 1.0),
        ("duplicate", 1.0),
        ("filtered", 1.0),
        ("parked", 1.0),
        ("failed", 1.0),
        ("refused", 1.0),
    ] {
        fixture.until(&[("handstamp_webhooks_total", &labelled(result), requests)]).await;
    }
    for (result, requests) in [("valid", 5.0), ("invalid", 1.0), ("expired", 0.0)] {
        fixture.until(&[("handstamp_webhook_verifications_total", &labelled(result), requests)]).await;
    }
}

async fn gap() {
    let fixture = MetricsFixture::new().await;
    let events = |numbers: Range<u8>| numbers.map(|number| event(&number.to_string(), "apply"));
    fixture.topic.produce_all(events(0..5)).await;
    let mut running = Running::start(fixture.forgiving());
    running.until_done(5).await;
    running.stop().await.expect("a clean stop");
    fixture.topic.produce_all(events(5..9)).await;
    fixture.topic.delete_records_before(0, 8).await;
    let mut running = Running::start(fixture.forgiving());
    running.until_done(1).await;
    fixture.until(&[("handstamp_gone_offsets_total", &[], 3.0)]).await;
    running.stop().await.expect("a clean stop");
}

pub async fn copies() {
    let (missing, fixture) = (MetricsFixture::new().await, MetricsFixture::new().await);
    let copies = TestTopic::named(&kafka_brokers(), &format!("{}.dlq", fixture.topic.name()));
    copies.make(1).await;
    for (fixture, result) in [(missing, "refused"), (fixture, "copied")] {
        fixture.topic.produce(event("a", "reject")).await;
        let running = Running::start(fixture.worker().copy_dead_letters());
        fixture.until_some("handstamp_dead_letter_copies_total", &[("result", result)]).await;
        running.stop().await.expect("a clean stop");
    }
    assert_eq!(copies.read_all().await.len(), 1);
}
