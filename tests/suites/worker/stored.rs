//! Messages that are stored first and processed later, and those whose keys are not retained.

use std::time::Duration;

use handstamp::Disposition::{Applied, LateDuplicate, Stored};
use handstamp::{BoxError, Effects, EventId, Inbox, Job, Json, Notice, idempotent, reject, retry_after};
use handstamp_inbox::db::ConsumerId;
use handstamp_inbox::dead_letters::{Selection, replays};
use handstamp_inbox::retention::{Window, now};
use handstamp_tests::{Record, Running, eventually, reached};
use sqlx::Postgres;
use tokio::sync::Notify;

use crate::credit::{pass, write_effect};
use crate::fixture::{SOON, WorkerFixture, count, event, events};
use crate::gate::{GATE, Gate, gated};
use handstamp_inbox::retention::horizon;

/// Waits at the gate, if it is closed.
#[idempotent(
    consumer = "reports", key = header("event_id"), mode = stored, workers = 2, attempts = 2, retry_for = off, breaker = off, timeout = "10 minutes"
)]
pub async fn report(EventId(event): EventId, inbox: &mut Inbox<Postgres>) -> Result<(), BoxError> {
    if event.starts_with("slow") {
        pass(inbox, GATE).await?;
    }
    if event.starts_with("late") || event.starts_with("broken") {
        let open: bool =
            sqlx::query_scalar("SELECT to_regclass('accounts') IS NOT NULL").fetch_one(&mut **inbox).await?;
        if !open {
            let error = "there is no account";
            return Err(if event.starts_with("late") { reject(error).into() } else { error.into() });
        }
    }
    let attempt = inbox.attempt();
    if event.starts_with("flaky") && attempt == 1 {
        return Err("not yet".into());
    }
    Ok(write_effect(inbox, &event, attempt).await?)
}

fn start(fixture: &WorkerFixture) -> Running {
    Running::start(fixture.worker().consume::<report>(fixture.topic.name()))
}

/// Waits for so many effects; they are returned in their order.
async fn effects(fixture: &WorkerFixture, count: usize) -> Vec<String> {
    eventually(SOON, async || {
        let there = fixture.effects().await.len();
        reached(there.min(count), count)
    })
    .await;
    fixture.effects().await
}

async fn stored(fixture: &WorkerFixture) -> i64 {
    let stored = sqlx::query_scalar("SELECT count(*) FROM handstamp.dead_letters WHERE reason = 'stored'");
    stored.fetch_one(&mut fixture.connect().await).await.expect("the server answers")
}

fn of(account: &str, id: &str) -> Record {
    event(id).key(account)
}

#[tokio::test]
async fn a_slow_handler_blocks_neither_its_partition_nor_other_messages() {
    let fixture = WorkerFixture::new(1).await;
    let mut gate = Gate::close(&fixture).await;
    fixture.topic.produce_all([gated("slow-1").key("a"), of("b", "evt-2"), of("a", "evt-3")]).await;
    let mut worker = start(&fixture);
    assert_eq!(count(&worker.until_done(3).await, Stored), 3);
    // The offset does not wait for the handler, and what has another message key does not either.
    worker.until_committed(0, 3).await;
    gate.wait_for_handlers(1).await;
    assert_eq!(effects(&fixture, 1).await, ["evt-2"]);
    gate.open().await;
    assert_eq!(effects(&fixture, 3).await, ["evt-2", "slow-1", "evt-3"]);
    worker.stop().await.expect("a clean stop");
    assert_eq!((stored(&fixture).await, fixture.dead_letters().await.len()), (0, 0));
}

#[tokio::test]
async fn concurrent_workers_keep_the_order_of_a_key() {
    let fixture = WorkerFixture::new(3).await;
    let records = (0..120).map(|number| of(&format!("account-{}", number % 7), &format!("evt-{number:03}")));
    // Each is published again, and some are tried again.
    let flaky = (0..7).map(|account| of(&format!("account-{account}"), &format!("flaky-{account}")));
    fixture.topic.produce_all(records.clone().chain(flaky).chain(records)).await;
    let (one, two) = (start(&fixture), start(&fixture));
    let effects = effects(&fixture, 127).await;
    eventually(SOON, async || {
        let left = stored(&fixture).await;
        reached(left, 0)
    })
    .await;
    one.stop().await.expect("a clean stop");
    two.stop().await.expect("a clean stop");
    assert_eq!(fixture.effects().await.len(), 127, "each is applied once");
    for account in 0..7 {
        let own: Vec<_> = effects
            .iter()
            .filter_map(|event| event.strip_prefix("evt-")?.parse::<usize>().ok())
            .filter(|number| number % 7 == account)
            .collect();
        assert!(own.is_sorted(), "{own:?}");
    }
}

#[tokio::test]
async fn a_failed_stored_message_is_parked_and_blocks_its_key() {
    let fixture = WorkerFixture::new(1).await;
    fixture.topic.produce_all([of("a", "broken-1"), of("a", "evt-2"), of("b", "evt-3")]).await;
    let mut worker = start(&fixture);
    let given_up = |notice: &Notice| matches!(notice, Notice::Replayed { error: Some(_), .. });
    worker.next(SOON, given_up).await;
    assert_eq!(effects(&fixture, 1).await, ["evt-3"]);
    let letters = fixture.dead_letters().await;
    assert_eq!(letters.len(), 1, "{letters:?}");
    assert_eq!((&*letters[0].reason, &*letters[0].error), ("failed", "there is no account"));

    sqlx::query("CREATE TABLE accounts ()").execute(fixture.database.pool()).await.expect("it can be made");
    let first = Selection { letters: vec![letters[0].id], ..Selection::default() };
    replays::request(fixture.database.pool(), &first).await.expect("it is asked for");
    assert_eq!(effects(&fixture, 3).await, ["evt-3", "broken-1", "evt-2"]);
    worker.stop().await.expect("a clean stop");
}

#[tokio::test]
async fn an_applied_resend_closes_a_stored_messages_dead_letter() {
    let fixture = WorkerFixture::new(1).await;
    fixture.topic.produce(of("a", "late-1")).await;
    let mut worker = start(&fixture);
    worker.next(SOON, |notice| matches!(notice, Notice::Replayed { error: Some(_), .. })).await;
    sqlx::query("CREATE TABLE accounts ()").execute(fixture.database.pool()).await.expect("it can be made");
    // A rejection would stop the copy.
    let failed = sqlx::query("UPDATE handstamp.dead_letters SET reason = 'failed'");
    failed.execute(fixture.database.pool()).await.expect("the row can be changed");
    fixture.topic.produce(event("late-1")).await;
    assert_eq!(effects(&fixture, 1).await, ["late-1"]);
    eventually(SOON, async || {
        let outcomes: Vec<_> =
            fixture.dead_letters().await.into_iter().map(|letter| letter.outcome).collect();
        anyhow::ensure!(outcomes == [Some("applied_elsewhere".to_owned())], "{outcomes:?}");
        Ok(())
    })
    .await;
    worker.stop().await.expect("a clean stop");
    assert_eq!(fixture.effects().await, ["late-1"]);
}

/// Another copy of an event may wait among them.
#[tokio::test]
async fn the_oldest_stored_message_delays_the_cutoff() {
    let fixture = WorkerFixture::new(1).await;
    let pool = fixture.database.pool();
    sqlx::raw_sql(
        "INSERT INTO handstamp.consumers (id, name, key_definition, handler) VALUES (1, 'reports', 'key', 'handler');
         INSERT INTO handstamp.dead_letters (consumer, reason, error, attempts, headers, parked_at, replay_at)
         VALUES (1, 'stored', '', 0, '', now() - interval '9 days', now())",
    )
    .execute(pool)
    .await
    .expect("rows can be written");
    let window = Window::new(Duration::from_hours(24)).expect("a day will do");
    let days = async || {
        let horizon = horizon(pool, ConsumerId(1), window, Vec::new()).await.expect("the server answers");
        (now(pool).await.expect("it has a clock").unix() - horizon.processed_at().unix() + 60) / 86_400
    };
    assert_eq!(days().await, 10);
    sqlx::query("DELETE FROM handstamp.dead_letters").execute(pool).await.expect("it is worked");
    assert_eq!(days().await, 1);
}

static HAS_FAILED: Notify = Notify::const_new();

/// Always fails, after a moment.
#[idempotent(consumer = "failing-reports", key = header("event_id"), mode = stored, attempts = 50, retry_for = off, breaker = off)]
async fn failing(EventId(_): EventId, _: &mut Inbox<Postgres>) -> Result<(), BoxError> {
    tokio::time::sleep(Duration::from_millis(500)).await;
    HAS_FAILED.notify_one();
    Err(retry_after(Duration::from_mins(1), "not now").into())
}

#[tokio::test]
async fn a_stop_does_not_wait_for_further_attempts_of_a_stored_message() {
    let fixture = WorkerFixture::new(1).await;
    fixture.topic.produce(event("evt-1")).await;
    let mut worker = Running::with_long_drain(fixture.worker().consume::<failing>(fixture.topic.name()));
    worker.until_committed(0, 1).await;
    tokio::time::timeout(SOON, HAS_FAILED.notified()).await.expect("a first attempt");
    // It is ending its first attempt, or waits for the second.
    tokio::time::sleep(Duration::from_secs(1)).await;
    worker.stop().await.expect("a clean stop");
    assert_eq!((stored(&fixture).await, fixture.dead_letters().await.len()), (1, 0));
}

/// Asks for more time than a worker waits for one message.
#[idempotent(consumer = "patient-reports", key = header("event_id"), mode = stored, attempts = 3, retry_for = off, breaker = off)]
async fn patient(EventId(event): EventId, inbox: &mut Inbox<Postgres>) -> Result<(), BoxError> {
    let attempt = inbox.attempt();
    if event.starts_with("busy") {
        return Err(retry_after(Duration::from_hours(1), format!("busy the {attempt}. time")).into());
    }
    Ok(write_effect(inbox, &event, attempt).await?)
}

#[tokio::test]
async fn a_stored_message_honours_a_requested_retry_delay() {
    let fixture = WorkerFixture::new(1).await;
    // More than are worked at a time.
    fixture.topic.produce_all((0..20).map(|number| format!("busy-{number}")).map(|id| of(&id, &id))).await;
    fixture.topic.produce(event("evt-1")).await;
    let mut worker = Running::start(fixture.worker().consume::<patient>(fixture.topic.name()));
    assert_eq!(effects(&fixture, 1).await, ["evt-1"]);
    for attempt in 1..3 {
        let waiting = "SELECT count(*) FROM handstamp.dead_letters
                       WHERE reason = 'stored' AND error = 'busy the ' || $1 || '. time' AND attempts = $1
                         AND replay_at > now() + interval '50 minutes'";
        eventually(SOON, async || {
            let count = sqlx::query_scalar(waiting).bind(attempt);
            let count: i64 = count.fetch_one(&mut fixture.connect().await).await?;
            reached(count, 20).map_err(|error| error.context(format!("attempt {attempt}")))
        })
        .await;
        let later = "UPDATE handstamp.dead_letters SET replay_at = now()";
        sqlx::query(later).execute(fixture.database.pool()).await.expect("an hour goes by");
    }
    for _ in 0..20 {
        worker.next(SOON, |notice| matches!(notice, Notice::Replayed { error: Some(_), .. })).await;
    }
    let letters = fixture.dead_letters().await;
    assert!(letters.iter().all(|letter| letter.error == "busy the 3. time"), "{letters:?}");
    assert_eq!(letters.len(), 20);
    worker.stop().await.expect("a clean stop");
}

#[idempotent(consumer = "broken-reports", key = header("event_id"), mode = stored, park_limit = 20)]
#[expect(clippy::unused_async, reason = "handlers are async, and this one has nothing to wait for")]
async fn broken(EventId(_): EventId, _: &mut Inbox<Postgres>) -> Result<(), BoxError> {
    Err(reject("a wrong deploy").into())
}

#[tokio::test]
async fn the_park_limit_slows_the_consumer_and_spares_stored_messages() {
    let fixture = WorkerFixture::new(1).await;
    fixture.topic.produce_all(events(100)).await;
    let worker = Running::start(fixture.worker().consume::<broken>(fixture.topic.name()));
    fixture.until_slowed("broken-reports").await;
    worker.stop().await.expect("a clean stop");
    let letters = fixture.dead_letters().await.len();
    assert!((20..30).contains(&letters), "{letters}");
}

#[idempotent(consumer = "orders", key = header("event_id"))]
pub async fn order(EventId(event): EventId, inbox: &mut Inbox<Postgres>) -> Result<(), BoxError> {
    for part in 0..2 {
        inbox.submit(Job::untyped("charges", &format!("{event}, part {part}"))).await?;
    }
    if event.starts_with("reject") { Err(reject("no").into()) } else { Ok(()) }
}

#[idempotent(
    consumer = "charges", key = header("event_id"), effect = lease("2 seconds"), on_unknown = retry, attempts = 2, retry_for = off, breaker = off
)]
pub async fn charge(Json(part): Json<String>, fx: &mut Effects) -> Result<(), BoxError> {
    tokio::task::yield_now().await;
    if part.starts_with("flaky") && fx.call().attempt == 1 {
        return Err("not yet".into());
    }
    fx.execute("INSERT INTO effects (event, attempt) VALUES ($1, $2)", (part, i64::from(fx.call().attempt)));
    Ok(())
}

#[tokio::test]
async fn an_enqueued_message_runs_once_and_only_after_commit() {
    let fixture = WorkerFixture::new(1).await;
    let orders = [event("evt-1"), event("reject-2"), event("flaky-3"), event("evt-1")];
    fixture.topic.produce_all(orders).await;
    let worker = fixture.worker().consume::<order>(fixture.topic.name()).consume_enqueued::<charge>();
    let mut worker = Running::start(worker);
    worker.until_done(4).await;
    let mut done = effects(&fixture, 4).await;
    tokio::time::sleep(Duration::from_secs(1)).await;
    worker.stop().await.expect("a clean stop");
    assert_eq!((fixture.effects().await.len(), stored(&fixture).await), (4, 0));
    done.sort();
    assert_eq!(done, ["evt-1, part 0", "evt-1, part 1", "flaky-3, part 0", "flaky-3, part 1"]);
}

#[idempotent(
    consumer = "payouts", key = header("event_id"), mode = stored, effect = lease("60 seconds"), on_unknown = retry
)]
async fn pay_out(EventId(event): EventId, fx: &mut Effects) -> Result<(), BoxError> {
    tokio::task::yield_now().await;
    fx.execute("INSERT INTO effects (event, attempt) VALUES ($1, $2)", (event, i64::from(fx.call().attempt)));
    Ok(())
}

/// The process that called for it has died, and its lease is not over for long.
#[tokio::test]
async fn a_message_waiting_for_a_lease_blocks_no_other() {
    let fixture = WorkerFixture::new(1).await;
    let mut worker = Running::start(fixture.worker().consume::<pay_out>(fixture.topic.name()));
    worker.next(SOON, |notice| matches!(notice, Notice::PartitionStarted { .. })).await;
    sqlx::query(
        "INSERT INTO handstamp.leases
             (effect, consumer, event_key, idempotency_key, token, open_calls, called_at, locked_until)
         SELECT sha256('payouts:evt-1'), id, '\\x02'::bytea || 'evt-1'::bytea, 'payouts:evt-1', 1, 1, now(), now() + interval '1 hour'
         FROM handstamp.consumers WHERE name = 'payouts'",
    )
    .execute(fixture.database.pool())
    .await
    .expect("it is registered");
    fixture.topic.produce_all(["evt-1", "evt-2", "evt-3"].map(|id| of(id, id))).await;
    let mut done = effects(&fixture, 2).await;
    worker.stop().await.expect("a clean stop");
    done.sort();
    assert_eq!((done, stored(&fixture).await), (vec!["evt-2".to_owned(), "evt-3".to_owned()], 1));
}

#[tokio::test]
async fn an_unregistered_enqueue_target_is_named() {
    let fixture = WorkerFixture::new(1).await;
    fixture.topic.produce(event("evt-1")).await;
    let mut worker = Running::start(fixture.worker().consume::<order>(fixture.topic.name()));
    let failed = worker.next(SOON, |notice| matches!(notice, Notice::Failed { .. })).await;
    worker.stop().await.expect("a clean stop");
    assert!(
        format!("{failed:?}").contains("there is no consumer `charges`; registered consumers: orders"),
        "{failed:?}"
    );
}

#[idempotent(consumer = "profiles", key = header("event_id"), mode = upsert("the row is replaced whole"))]
async fn profile(EventId(event): EventId, inbox: &mut Inbox<Postgres>) -> Result<(), BoxError> {
    let attempt = inbox.attempt();
    Ok(write_effect(inbox, &event, attempt).await?)
}

#[tokio::test]
async fn without_an_inbox_resends_apply_but_redeliveries_do_not() {
    let fixture = WorkerFixture::new(1).await;
    fixture.topic.produce_all([event("evt-1"), event("evt-2"), event("evt-1")]).await;
    let start = || Running::start(fixture.worker().consume::<profile>(fixture.topic.name()));
    let mut worker = start();
    assert_eq!(count(&worker.until_done(3).await, Applied), 3);
    worker.until_committed(0, 3).await;
    worker.stop().await.expect("a clean stop");
    assert_eq!((fixture.effects().await.len(), fixture.retained().await), (3, 0));
    // Delivered again, its records are known by their places.
    fixture.rewind().await;
    fixture.topic.produce(event("evt-3")).await;
    let mut worker = start();
    let done = worker.until_done(4).await;
    worker.stop().await.expect("a clean stop");
    assert_eq!((count(&done, LateDuplicate), count(&done, Applied)), (3, 1));
    assert_eq!(fixture.effects().await, ["evt-1", "evt-2", "evt-1", "evt-3"]);
}
