//! Messages that fail permanently, and how operators resolve them.

use std::time::Duration;

use handstamp::Disposition::{Applied, Parked};
use handstamp::{BoxError, EventId, Inbox, Notice, WorkerError, idempotent, reject, retry_after};
use handstamp_inbox::dead_letters::{Selection, replays};
use handstamp_tests::{Running, eventually, reached, replay_all};
use sqlx::{PgConnection, Postgres};

use crate::credit::write_effect;
use crate::fixture::{SOON, WorkerFixture, count, event, event_id, events};

/// Fails until the table `accounts` is there.
async fn apply_to_account(event: &str, conn: &mut PgConnection) -> Result<(), BoxError> {
    let open: bool =
        sqlx::query_scalar("SELECT to_regclass('accounts') IS NOT NULL").fetch_one(&mut *conn).await?;
    if event.starts_with("late") && !open {
        return Err("there is no account".into());
    }
    Ok(write_effect(conn, event, 1).await?)
}

async fn open_accounts(fixture: &WorkerFixture) {
    sqlx::query("CREATE TABLE accounts ()").execute(fixture.database.pool()).await.expect("it can be made");
}

#[idempotent(consumer = "blocking", key = header("event_id"), on_failure = block)]
async fn blocking(EventId(event): EventId, conn: &mut PgConnection) -> Result<(), BoxError> {
    apply_to_account(&event, conn).await
}

#[tokio::test]
async fn on_failure_block_waits_and_keeps_the_order() {
    let fixture = WorkerFixture::new(1).await;
    fixture.topic.produce_all([event("evt-1"), event("late-2"), event("evt-3")]).await;
    let mut worker = Running::start(fixture.worker().consume::<blocking>(fixture.topic.name()));
    let seventh = |notice: &Notice| matches!(notice, Notice::Failed { attempt: 7, .. });
    worker.next(SOON, seventh).await;
    assert_eq!(fixture.effects().await, ["evt-1"]);
    open_accounts(&fixture).await;
    worker.until_committed(0, 3).await;
    worker.stop().await.expect("a clean stop");
    assert_eq!(fixture.effects().await, ["evt-1", "late-2", "evt-3"]);
    assert!(fixture.dead_letters().await.is_empty());
}

#[idempotent(consumer = "stopping", key = header("event_id"), attempts = 2, on_failure = stop)]
async fn stopping(EventId(event): EventId, conn: &mut PgConnection) -> Result<(), BoxError> {
    if event == "never" {
        return Err(reject("it can never be").into());
    }
    apply_to_account(&event, conn).await
}

#[tokio::test]
async fn on_failure_stop_names_the_message_and_resumes_at_it() {
    let fixture = WorkerFixture::new(1).await;
    fixture.topic.produce_all([event("evt-1"), event("late-2"), event("never")]).await;
    let start = || Running::start(fixture.worker().consume::<stopping>(fixture.topic.name()));
    let error = start().ended().await.expect_err("it stops");
    std::assert_matches!(&error, WorkerError::GivenUp { position, .. } if position.offset == 1, "{error}");
    for fact in ["`stopping`", "there is no account", "Nothing was committed for this message"] {
        assert!(error.to_string().contains(fact), "{error}");
    }
    assert_eq!(fixture.effects().await, ["evt-1"]);
    open_accounts(&fixture).await;
    let error = start().ended().await.expect_err("it stops at what is rejected, too");
    assert!(error.to_string().contains("it can never be"), "{error}");
    assert_eq!(fixture.effects().await, ["evt-1", "late-2"]);
    assert_eq!((fixture.committed(0).await, fixture.dead_letters().await.len()), (Some(2), 0));
}

#[idempotent(consumer = "broken", key = header("event_id"), attempts = 1, retry_for = off, breaker = off, batch = 5, park_limit = 20)]
#[expect(clippy::unused_async, reason = "handlers are async, and this one has nothing to wait for")]
async fn broken(EventId(_): EventId, _: &mut PgConnection) -> Result<(), BoxError> {
    Err("a wrong deploy".into())
}

#[tokio::test]
async fn the_park_limit_slows_the_consumer_and_spares_the_topic() {
    let fixture = WorkerFixture::new(2).await;
    fixture.topic.produce_all(events(200)).await;
    let worker = Running::start(fixture.worker().consume::<broken>(fixture.topic.name()));
    fixture.until_slowed("broken").await;
    worker.stop().await.expect("a clean stop");
    // What ran beside the one that was too much is parked as well.
    let letters = fixture.dead_letters().await.len();
    assert!((20..40).contains(&letters), "{letters}");
}

#[idempotent(consumer = "patient", key = header("event_id"), attempts = 2, retry_for = off, breaker = off)]
async fn patient(EventId(event): EventId, inbox: &mut Inbox<Postgres>) -> Result<(), BoxError> {
    let attempt = inbox.attempt();
    if attempt == 1 {
        return Err(retry_after(Duration::from_secs(3), "not before three").into());
    }
    Ok(write_effect(inbox, &event, attempt).await?)
}

#[tokio::test]
async fn a_requested_retry_delay_is_honoured() {
    let fixture = WorkerFixture::new(1).await;
    fixture.topic.produce(event("evt-1")).await;
    let mut worker = Running::start(fixture.worker().consume::<patient>(fixture.topic.name()));
    worker.next(SOON, |notice| matches!(notice, Notice::Failed { .. })).await;
    let begun = tokio::time::Instant::now();
    assert_eq!(worker.until_done(1).await[0].1, Applied);
    // Its first back-off would be 100 ms at the most.
    assert!(begun.elapsed() >= Duration::from_secs(2), "{:?}", begun.elapsed());
    worker.stop().await.expect("a clean stop");
}

#[idempotent(consumer = "by-account", key = header("event_id"), attempts = 1, retry_for = off, breaker = off, order = key)]
async fn by_account(EventId(event): EventId, conn: &mut PgConnection) -> Result<(), BoxError> {
    apply_to_account(&event, conn).await
}

#[tokio::test]
async fn a_replay_applies_blocked_messages_in_order() {
    let fixture = WorkerFixture::new(1).await;
    let of = |account: &str, id: &str| event(id).key(account);
    let records = [of("a", "late-1"), of("b", "evt-2"), of("a", "evt-3"), of("a", "evt-4"), of("b", "evt-5")];
    fixture.topic.produce_all(records).await;
    let mut worker = Running::start(fixture.worker().consume::<by_account>(fixture.topic.name()));
    let done = worker.until_done(5).await;
    assert_eq!((count(&done, Parked), count(&done, Applied)), (3, 2));
    assert_eq!(fixture.effects().await, ["evt-2", "evt-5"]);
    let letters = fixture.dead_letters().await;
    let reasons: Vec<_> = letters.iter().map(|letter| &*letter.reason).collect();
    assert_eq!(reasons, ["failed", "blocked", "blocked"]);

    let first = Selection { letters: vec![letters[0].id], ..Selection::default() };
    replays::request(fixture.database.pool(), &first).await.expect("it is asked for");
    let failed = |notice: &Notice| matches!(notice, Notice::Replayed { error: Some(_), .. });
    worker.next(SOON, failed).await;
    assert_eq!(fixture.effects().await.len(), 2, "it failed again, and so nothing came after it");

    open_accounts(&fixture).await;
    replays::request(fixture.database.pool(), &first).await.expect("it is asked for");
    eventually(SOON, async || {
        let open = fixture.dead_letters().await.iter().filter(|letter| letter.closed_at.is_none()).count();
        reached(open, 0)
    })
    .await;
    fixture.topic.produce(of("a", "evt-6")).await;
    assert_eq!(worker.until_done(1).await[0].1, Applied);
    worker.stop().await.expect("a clean stop");
    assert_eq!(fixture.effects().await, ["evt-2", "evt-5", "late-1", "evt-3", "evt-4", "evt-6"]);
}

#[tokio::test]
async fn two_workers_replay_each_dead_letter_once() {
    let fixture = WorkerFixture::new(2).await;
    let late = |number| event(&format!("late-{number}")).partition(i32::from(number % 2 == 0));
    fixture.topic.produce_all((0..40).map(late)).await;
    let start = || Running::start(fixture.worker().consume::<replayed>(fixture.topic.name()));
    let mut one = start();
    one.until_done(40).await;
    let two = start();
    open_accounts(&fixture).await;
    replay_all(fixture.database.pool(), "replayed", 40, SOON).await;
    one.stop().await.expect("a clean stop");
    two.stop().await.expect("a clean stop");
    let mut effects = fixture.effects().await;
    effects.sort();
    let mut expected: Vec<_> = (0..40).map(event_id).map(|id| id.replace("evt", "late")).collect();
    expected.sort();
    assert_eq!(effects, expected);
}

#[idempotent(consumer = "replayed", key = header("event_id"), attempts = 1, retry_for = off, breaker = off)]
async fn replayed(EventId(event): EventId, conn: &mut PgConnection) -> Result<(), BoxError> {
    apply_to_account(&event, conn).await
}

#[tokio::test]
async fn an_applied_resend_closes_its_dead_letter() {
    let fixture = WorkerFixture::new(1).await;
    fixture.topic.produce_all([event("late-1"), event("late-2")]).await;
    let mut worker = Running::start(fixture.worker().consume::<replayed>(fixture.topic.name()));
    assert_eq!(count(&worker.until_done(2).await, Parked), 2);
    open_accounts(&fixture).await;
    fixture.topic.produce(event("late-1")).await;
    assert_eq!(count(&worker.until_done(1).await, Applied), 1);
    worker.next(SOON, |notice| matches!(notice, Notice::Replayed { error: None, .. })).await;
    worker.stop().await.expect("a clean stop");
    let letters = fixture.dead_letters().await;
    let outcomes: Vec<_> = letters.iter().map(|letter| letter.outcome.as_deref()).collect();
    assert_eq!(outcomes, [Some("applied_elsewhere"), None]);
    assert_eq!(fixture.effects().await, ["late-1"]);
}
