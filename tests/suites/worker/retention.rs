//! The worker prunes keys without causing duplicate effects.

use std::time::{Duration, SystemTime};

use anyhow::ensure;
use handstamp::Disposition::{Applied, Duplicate, LateDuplicate, Parked};
use handstamp::{BoxError, EventId, Json, Notice, WorkerBuilder, WorkerError, idempotent};
use handstamp_inbox::consumers::progress;
use handstamp_inbox::dead_letters::{Selection, replays};
use handstamp_inbox::retention;
use handstamp_tests::{Logs, Record, Running, TestTopic, eventually};
use sqlx::{Connection as _, PgConnection, Postgres};
use uuid::{NoContext, Timestamp, Uuid};

use crate::credit::{pass, write_effect};
use crate::fixture::{SOON, WorkerFixture, count, event, event_id, events};

/// What a message asks of `forgetful`.
#[derive(Debug, serde::Deserialize)]
pub struct Asked {
    /// To wait in a transaction of its own until nobody holds this lock.
    #[serde(default)]
    gate: Option<i64>,
}

#[idempotent(consumer = "forgetful", key = header("event_id"), retention = "8 days", on_late = apply, batch = 1)]
async fn forgetful(
    EventId(id): EventId,
    Json(asked): Json<Asked>,
    conn: &mut PgConnection,
) -> Result<(), BoxError> {
    if let Some(gate) = asked.gate {
        pass(conn, gate).await?;
    }
    Ok(write_effect(conn, &id, 1).await?)
}

#[idempotent(consumer = "dated", key = uuid(header("event_id")), retention = "8 days", inbox = by_day)]
async fn dated(EventId(id): EventId, conn: &mut PgConnection) -> Result<(), BoxError> {
    Ok(write_effect(conn, &id, 1).await?)
}

#[idempotent(consumer = "stored", key = header("event_id"), retention = "8 days", event_time = key, mode = stored)]
async fn stored(EventId(id): EventId, conn: &mut PgConnection) -> Result<(), BoxError> {
    Ok(write_effect(conn, &id, 1).await?)
}

fn v7(age: Duration) -> String {
    let made =
        (SystemTime::now() - age).duration_since(SystemTime::UNIX_EPOCH).expect("it is later").as_secs();
    Uuid::new_v7(Timestamp::from_unix(NoContext, made, 0)).to_string()
}

impl WorkerFixture {
    fn forgetful(&self) -> WorkerBuilder<Postgres, ()> {
        let worker = self.worker().sweep_every(Duration::ZERO);
        worker.consume::<forgetful>(self.topic.name())
    }

    /// As if `days` had passed since all of that, between two passes: to one that is under way keys would have vanished.
    async fn age(&self, days: i32) {
        let seconds = days * 86_400;
        let aged = [
            "UPDATE handstamp.inbox SET at = at - $1",
            "UPDATE handstamp.inbox_by_day SET at = at - $1",
            "UPDATE handstamp.caught_up SET caught_up_at = caught_up_at - $1, mark_at = mark_at - $1",
            "UPDATE handstamp.sweeps SET oldest = oldest - $1, forgotten_before = forgotten_before - $1",
        ];
        eventually(SOON, async || {
            let mut connection = self.connect().await;
            let mut transaction = connection.begin().await?;
            let sweepers = "SELECT sweeper FROM handstamp.sweeps FOR UPDATE";
            let sweepers: Vec<Option<String>> =
                sqlx::query_scalar(sweepers).fetch_all(&mut *transaction).await?;
            ensure!(sweepers.iter().all(Option::is_none), "somebody sweeps: {sweepers:?}");
            for change in aged {
                sqlx::query(change).bind(seconds).execute(&mut *transaction).await?;
            }
            Ok(transaction.commit().await?)
        })
        .await;
    }

    /// The offset at which every consumer resumes in the only partition.
    async fn reset_to(&self, next: i64) {
        let rows = progress::list(self.database.pool()).await.expect("the server answers");
        for row in rows {
            progress::reset(self.database.pool(), &row.consumer, &row.progress.partition, next)
                .await
                .expect("there is a row");
        }
    }
}

/// The next pass that has deleted so many keys.
async fn swept(worker: &mut Running, keys: u64) -> Notice {
    worker.next(SOON, |notice| matches!(notice, Notice::Swept { deleted, .. } if *deleted == keys)).await
}

#[tokio::test]
async fn a_rewind_over_pruned_keys_applies_nothing_twice() {
    let fixture = WorkerFixture::new(1).await;
    fixture.topic.produce_all(events(20)).await;
    let mut worker = Running::start(fixture.forgetful());
    assert_eq!(count(&worker.until_done(20).await, Applied), 20);
    worker.until_committed(0, 20).await;
    worker.next(SOON, |notice| matches!(notice, Notice::Swept { horizon: Some(_), .. })).await;
    fixture.age(9).await;
    let pass = swept(&mut worker, 20).await;
    assert!(
        matches!(pass, Notice::Swept { forgotten_before: Some(_), oldest: None, vanished: None, .. }),
        "{pass:?}"
    );
    assert_eq!(fixture.retained().await, 0);
    worker.stop().await.expect("a clean stop");

    fixture.rewind().await;
    fixture.reset_to(0).await;
    let mut again = Running::start(fixture.forgetful());
    assert_eq!(count(&again.until_done(20).await, LateDuplicate), 20);
    again.stop().await.expect("a clean stop");
    assert_eq!(fixture.effects().await.len(), 20);
}

/// Two events with one key: one is applied, the other parked, and replayed when the window is long over.
#[tokio::test]
async fn a_dead_letter_retains_its_key() {
    let fixture = WorkerFixture::new(1).await;
    let id = v7(Duration::ZERO);
    let mut worker = Running::start(fixture.forgetful());
    fixture.topic.produce_all([event(&id), Record::new("[1]").header("event_id", id.as_bytes())]).await;
    let done = worker.until_done(2).await;
    assert_eq!((count(&done, Applied), count(&done, Parked)), (1, 1));
    worker.next(SOON, |notice| matches!(notice, Notice::Swept { horizon: Some(_), .. })).await;
    fixture.age(9).await;
    // Another key goes, so the pass was over all of them.
    fixture.topic.produce(event("evt-old")).await;
    worker.until_done(1).await;
    fixture.age(9).await;
    swept(&mut worker, 1).await;
    assert_eq!(fixture.retained().await, 1);
    let letter = fixture.dead_letters().await[0].id;
    let named = Selection { letters: vec![letter], ..Selection::default() };
    replays::request(fixture.database.pool(), &named).await.expect("it is asked for");
    worker.next(SOON, |notice| matches!(notice, Notice::Replayed { error: Some(_), .. })).await;
    worker.stop().await.expect("a clean stop");
    assert_eq!(fixture.effects().await, [id, "evt-old".to_owned()]);
}

/// Kafka's log grows past a transaction that stays open, although consumers may not read there.
#[tokio::test]
async fn a_key_is_retained_while_an_open_transaction_delays_its_event() {
    let fixture = WorkerFixture::new(1).await;
    let mut worker = Running::start(fixture.forgetful());
    fixture.topic.produce(event("evt-0")).await;
    worker.until_done(1).await;
    worker.next(SOON, |notice| matches!(notice, Notice::Swept { horizon: Some(_), .. })).await;
    let open = fixture.topic.open_transaction(0).await;
    fixture.topic.produce(event("evt-0")).await;
    fixture.age(9).await;
    // Whatever a pass that had begun before found is over with the second.
    for _ in 0..2 {
        worker.next(SOON, |notice| matches!(notice, Notice::Swept { .. })).await;
    }
    assert_eq!(fixture.retained().await, 1);
    open.abort().await;
    assert_eq!(count(&worker.until_done(1).await, Duplicate), 1);
    worker.stop().await.expect("a clean stop");
    assert_eq!(fixture.effects().await, ["evt-0"]);
}

/// A producer sends an event again, under its id, when everybody has forgotten it.
#[tokio::test]
async fn a_resend_after_pruning_is_parked_as_late() {
    #[idempotent(consumer = "forgetful", key = header("event_id"), retention = "8 days", event_time = key)]
    async fn timed(EventId(id): EventId, conn: &mut PgConnection) -> Result<(), BoxError> {
        Ok(write_effect(conn, &id, 1).await?)
    }
    let fixture = WorkerFixture::new(1).await;
    let (id, new) = (v7(Duration::from_hours(10 * 24)), v7(Duration::ZERO));
    fixture.topic.produce(event(&id)).await;
    let mut worker =
        Running::start(fixture.worker().sweep_every(Duration::ZERO).consume::<timed>(fixture.topic.name()));
    assert_eq!(count(&worker.until_done(1).await, Applied), 1);
    worker.next(SOON, |notice| matches!(notice, Notice::Swept { horizon: Some(_), .. })).await;
    fixture.age(9).await;
    swept(&mut worker, 1).await;
    fixture.topic.produce_all([event(&id), event(&new)]).await;
    let done = worker.until_done(2).await;
    assert_eq!((count(&done, Parked), count(&done, Applied)), (1, 1));
    worker.stop().await.expect("a clean stop");
    let letters = fixture.dead_letters().await;
    assert_eq!((letters.len(), letters[0].reason.as_str()), (1, "late"));
    assert_eq!(fixture.effects().await, [id, new]);
}

/// The same where messages are persisted first.
#[tokio::test]
async fn a_stored_resend_after_pruning_is_parked_as_late() {
    let fixture = WorkerFixture::new(1).await;
    let id = v7(Duration::from_hours(10 * 24));
    fixture.topic.produce(event(&id)).await;
    let worker = fixture.worker().sweep_every(Duration::ZERO).consume::<stored>(fixture.topic.name());
    let mut worker = Running::start(worker);
    worker.next(SOON, |notice| matches!(notice, Notice::Replayed { error: None, .. })).await;
    worker.next(SOON, |notice| matches!(notice, Notice::Swept { horizon: Some(_), .. })).await;
    fixture.age(9).await;
    swept(&mut worker, 1).await;
    fixture.topic.produce(event(&id)).await;
    assert_eq!(count(&worker.until_done(1).await, Parked), 1);
    worker.stop().await.expect("a clean stop");
    assert_eq!(fixture.dead_letters().await[0].reason, "late");
    assert_eq!(fixture.effects().await, [id]);
}

/// The same where keys are kept by day, and days are persisted before they go.
#[tokio::test]
async fn events_of_a_dropped_day_are_not_applied_again() {
    let (fixture, archive) = (WorkerFixture::new(1).await, tempfile::tempdir().expect("there is room"));
    let old: Vec<_> = [12, 11, 11].map(|days| v7(Duration::from_hours(days * 24))).into();
    let young = v7(Duration::ZERO);
    fixture.topic.produce_all(old.iter().chain([&young]).map(|id| event(id))).await;
    let worker = || {
        let worker = fixture.worker().sweep_every(Duration::ZERO).archive_days_in(archive.path());
        worker.consume::<dated>(fixture.topic.name())
    };
    let mut running = Running::start(worker());
    assert_eq!(count(&running.until_done(4).await, Applied), 4);
    running.until_committed(0, 4).await;
    running.next(SOON, |notice| matches!(notice, Notice::Swept { horizon: Some(_), .. })).await;
    fixture.age(9).await;
    // All days are old enough, and two of them have keys of the past alone.
    swept(&mut running, 3).await;
    running.stop().await.expect("a clean stop");
    let files = std::fs::read_dir(archive.path()).expect("it is there").count();
    assert_eq!(files, 2, "a file for each day");

    fixture.topic.produce_all(old.iter().chain([&young]).map(|id| event(id))).await;
    fixture.rewind().await;
    fixture.reset_to(0).await;
    let mut again = Running::start(worker());
    let done = again.until_done(8).await;
    // Read again, and published again.
    assert_eq!((count(&done, LateDuplicate), count(&done, Parked), count(&done, Duplicate)), (3, 3, 2));
    again.stop().await.expect("a clean stop");
    assert_eq!(fixture.effects().await.len(), 4);
}

/// The worker was down for longer than the window. What waits for it is applied, and an event that was published
/// again meanwhile is still known: its key is kept until the backlog is read, whatever the clock says.
#[tokio::test]
async fn a_backlog_older_than_the_window_is_deduplicated() {
    let fixture = WorkerFixture::new(1).await;
    fixture.topic.produce(event(&event_id(0))).await;
    let mut worker = Running::start(fixture.forgetful());
    worker.until_done(1).await;
    worker.next(SOON, |notice| matches!(notice, Notice::Swept { horizon: Some(_), .. })).await;
    worker.stop().await.expect("a clean stop");

    let mut gate = fixture.connect().await;
    sqlx::query("SELECT pg_advisory_lock(7)").execute(&mut gate).await.expect("nobody has it");
    let waits = Record::new(r#"{"gate": 7}"#).header("event_id", "waits");
    fixture.topic.produce_all([waits, event(&event_id(0)), event(&event_id(1))]).await;
    fixture.age(30).await;
    let mut worker = Running::start(fixture.forgetful());
    // Twice: the first may have begun before the worker had its partition.
    for _ in 0..2 {
        swept(&mut worker, 0).await;
    }
    assert_eq!(fixture.retained().await, 1, "it could go by the clock, and is still needed");
    sqlx::query("SELECT pg_advisory_unlock(7)").execute(&mut gate).await.expect("we have it");
    let done: Vec<_> = worker.until_done(3).await.into_iter().map(|(_, disposition)| disposition).collect();
    assert_eq!(done, [Applied, Duplicate, Applied]);
    swept(&mut worker, 1).await;
    worker.stop().await.expect("a clean stop");
    assert_eq!(fixture.effects().await.len(), 3);
}

#[tokio::test]
async fn externally_deleted_keys_are_reported() {
    let (logs, fixture) = (Logs::capture(), WorkerFixture::new(1).await);
    fixture.topic.produce_all(events(3)).await;
    let mut worker = Running::start(fixture.forgetful());
    worker.until_done(3).await;
    worker.next(SOON, |notice| matches!(notice, Notice::Swept { oldest: Some(_), .. })).await;
    sqlx::query("TRUNCATE handstamp.inbox").execute(&mut fixture.connect().await).await.expect("it is ours");
    worker.next(SOON, |notice| matches!(notice, Notice::Swept { vanished: Some(_), .. })).await;
    logs.wait_for("something other than handstamp deleted keys").await;
    worker.stop().await.expect("a clean stop");
}

#[tokio::test]
async fn a_stopping_worker_releases_the_sweep_lease() {
    let fixture = WorkerFixture::new(2).await;
    let first = Running::start(fixture.forgetful());
    let mut second = Running::start(fixture.forgetful());
    second.next(SOON, |notice| matches!(notice, Notice::Swept { .. })).await;
    first.stop().await.expect("a clean stop");
    second.next(SOON, |notice| matches!(notice, Notice::Swept { .. })).await;
    second.stop().await.expect("a clean stop");
    let consumers = handstamp_inbox::consumers::list(fixture.database.pool()).await.expect("they are listed");
    let record = retention::record(fixture.database.pool(), consumers[0].id).await.expect("it is read");
    assert_eq!(record.expect("there is one").sweeper, None);
}

async fn refused(topic: &TestTopic, fixture: &WorkerFixture) -> String {
    let worker = fixture.worker().consume::<forgetful>(topic.name());
    match Running::start(worker).ended().await {
        Err(WorkerError::Configuration(text)) => text,
        other => panic!("{other:?}"),
    }
}

#[tokio::test]
async fn a_window_shorter_than_the_topics_retention_is_refused_at_start() {
    let fixture = WorkerFixture::new(1).await;
    let topic = TestTopic::with(1, &[("retention.ms", "691200001")]).await;
    let text = refused(&topic, &fixture).await;
    assert!(text.contains("retention = \"9 days\"") && text.contains(topic.name()), "{text}");
    let exact = TestTopic::with(1, &[("retention.ms", "691200000")]).await;
    let mut worker = Running::start(fixture.worker().consume::<forgetful>(exact.name()));
    worker.next(SOON, |notice| matches!(notice, Notice::PartitionStarted { .. })).await;
    worker.stop().await.expect("a clean stop");
}

#[tokio::test]
async fn a_topic_that_never_expires_fits_any_window() {
    for setting in [("retention.ms", "-1"), ("cleanup.policy", "compact")] {
        let (fixture, topic) = (WorkerFixture::new(1).await, TestTopic::with(1, &[setting]).await);
        topic.produce(Record::new("{}").key("a").header("event_id", "a")).await;
        let mut worker = Running::start(fixture.worker().consume::<forgetful>(topic.name()));
        assert_eq!(count(&worker.until_done(1).await, Applied), 1);
        worker.stop().await.expect("a clean stop");
    }
}

#[tokio::test]
async fn a_jobs_handler_that_prunes_reads_a_broker_only_if_it_says_what_becomes_of_late_events() {
    #[idempotent(consumer = "jobs", key = job_id, retention = "8 days")]
    async fn job(EventId(id): EventId, conn: &mut PgConnection) -> Result<(), BoxError> {
        Ok(write_effect(conn, &id, 1).await?)
    }
    let fixture = WorkerFixture::new(1).await;
    let error =
        Running::start(fixture.worker().consume::<job>(fixture.topic.name())).ended().await.unwrap_err();
    assert!(
        matches!(&error, WorkerError::Configuration(text) if text.contains("`on_late = apply`")),
        "{error}"
    );
}
