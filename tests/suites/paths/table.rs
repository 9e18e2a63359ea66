//! Every fault on every path, with every `order` that applies.

use std::time::{Duration, Instant};

use anyhow::ensure;
use axum::http::StatusCode;
use handstamp_inbox::consumers::pauses;
use handstamp_tests::eventually;
use tokio::time::sleep;

use crate::cell::{Cell, KEYS, Order, Path, Row};
use crate::fixture::{SOON, WATCH};
use crate::handlers::CONSUMER;
use crate::script::Behaviour;
use crate::worker::{SHORT_SESSION, intervals};

macro_rules! table {
    ($($name:ident: $path:ident, $order:ident, $handler:ident;)*) => {$(
        mod $name {
            use crate::cell::{Order, Path, Row};

            const ROW: Row = Row { path: Path::$path, order: Order::$order, handler: crate::handlers::$handler };

            crate::own_process::tests! {
                reject: super::reject(ROW);
                failure: super::failure(ROW);
                slow_failure: super::slow_failure(ROW);
                crash: super::crash(ROW);
                outage: super::outage(ROW);
                schema_change: super::schema_change(ROW);
                pause: super::pause(ROW);
            }
        }
    )*};
}

table! {
    kafka:              Kafka,    Partition, DEFAULT;
    kafka_by_key:       Kafka,    Key,       BY_KEY;
    kafka_unordered:    Kafka,    None,      UNORDERED;
    queue:              Queue,    Partition, DEFAULT;
    queue_by_key:       Queue,    Key,       BY_KEY;
    queue_unordered:    Queue,    None,      UNORDERED;
    stored_by_key:      Stored,   Key,       STORED;
    stored_unordered:   Stored,   None,      STORED_UNORDERED;
    enqueued:           Enqueued, None,      DEFAULT;
    timer:              Timer,    None,      DEFAULT;
    retried:            Retried,  Partition, DEFAULT;
    retried_by_key:     Retried,  Key,       BY_KEY;
    retried_unordered:  Retried,  None,      UNORDERED;
    replayed:           Replayed, Partition, DEFAULT;
    replayed_by_key:    Replayed, Key,       BY_KEY;
    replayed_unordered: Replayed, None,      UNORDERED;
    rescued:            Rescued,  Partition, DEFAULT;
    rescued_by_key:     Rescued,  Key,       BY_KEY;
    rescued_unordered:  Rescued,  None,      UNORDERED;
    leased:             Leased,   Partition, LEASED;
    leased_by_key:      Leased,   Key,       LEASED_BY_KEY;
    leased_unordered:   Leased,   None,      LEASED_UNORDERED;
    webhook:            Webhook,  None,      DEFAULT;
    request:            Request,  None,      REQUEST;
    apply:              Apply,    None,      DEFAULT;
}

const HANDLER_FAILURES: &str = r#"handstamp_failures_total{kind="handler"}"#;
const PARKED_AS_FAILED: &str = r#"handstamp_parked_messages_total{reason="failed"}"#;
const NEEDS_OPERATOR: &str = "reason IN ('failed', 'rejected') AND replay_at IS NULL";
const WILL_BE_RETRIED: &str = "reason = 'failed' AND replay_at IS NOT NULL";

/// The handler rejects one event, until an operator fixes it and replays. A request is not parked: its client resends it.
async fn reject(row: Row) {
    let mut cell = Cell::new(row).await;
    let bad = cell.first[0].clone();
    cell.fixture.script.set(&bad, Behaviour::Reject);
    cell.send_first().await;
    let is_request = row.path == Path::Request;
    assert_eq!(cell.failed_requests().await, usize::from(is_request));
    cell.fixture.until_waiting(NEEDS_OPERATOR, (!is_request).into()).await;
    cell.send(&KEYS).await;
    assert_contained(&cell, false).await;

    cell.fixture.script.set_all(Behaviour::Succeed);
    if is_request {
        cell.resend().await;
    } else {
        cell.fixture.replay().await;
    }
    cell.send(&KEYS).await;
    cell.assert_recovered(Some(&bad)).await;
    if is_request {
        cell.until_metric(r#"handstamp_requests_total{result="rejected"}"#, 1..=1).await;
        cell.until_metric("handstamp_parked_messages_total", 0..=0).await;
    } else if row.path.starts_parked() {
        cell.until_metric(r#"handstamp_replays_total{result="failed"}"#, 1..=1).await;
    } else {
        cell.until_metric(r#"handstamp_parked_messages_total{reason="rejected"}"#, 1..=1).await;
    }
}

/// One event fails for longer than its attempts last.
async fn failure(row: Row) {
    let mut cell = Cell::new(row).await;
    cell.fixture.script.set(&cell.first[0], Behaviour::Fail);
    cell.send_first().await;
    cell.send(&KEYS).await;
    recover_from_one_failure(cell, row).await;
}

/// The same, but later events arrive during the failing call.
async fn slow_failure(row: Row) {
    let mut cell = Cell::new(row).await;
    cell.fixture.script.set(&cell.first[0], Behaviour::Hang);
    cell.send_first().await;
    cell.fixture.until_running(&cell.first[..1]).await;
    if row.path == Path::Request {
        let copy = cell.worker.respond(&cell.first[0]).await.expect("a response");
        assert_eq!(copy.status(), StatusCode::CONFLICT);
        cell.until_metric(r#"handstamp_requests_total{result="in_progress"}"#, 1..=1).await;
    }
    cell.send(&KEYS).await;
    sleep(WATCH).await;
    cell.fixture.script.set(&cell.first[0], Behaviour::FailSlowly);
    recover_from_one_failure(cell, row).await;
}

async fn recover_from_one_failure(mut cell: Cell, row: Row) {
    let (bad, is_replay) = (cell.first[0].clone(), row.path == Path::Replayed);
    let parked = if is_replay { NEEDS_OPERATOR } else { WILL_BE_RETRIED };
    // The replayed messages were rejected, so they hold nothing once their replay has ended.
    let holds = row.order != Order::None && !is_replay;
    assert_contained(&cell, holds).await;
    let is_kept = !matches!(row.path, Path::Request | Path::Apply);
    cell.fixture.until_waiting(parked, is_kept.into()).await;
    cell.worker.until_ready(true).await;
    assert_eq!(cell.failed_requests().await, usize::from(row.path.is_direct()));

    cell.fixture.script.set_all(Behaviour::Succeed);
    cell.resend().await;
    cell.send(&KEYS).await;
    if is_replay {
        cell.fixture.replay().await;
    } else {
        cell.fixture.make_retries_due().await;
    }
    cell.assert_recovered((!holds).then_some(&bad)).await;
    let new_letters = u64::from(is_kept && !row.path.starts_parked());
    cell.until_metric(PARKED_AS_FAILED, new_letters..=new_letters).await;
    cell.until_metric(HANDLER_FAILURES, 1..).await;
}

/// Checks that the first event's fault blocks only what is ordered behind it, and is no outage.
async fn assert_contained(cell: &Cell, holds_key: bool) {
    let mut unaffected = cell.fixture.events[1..].to_vec();
    unaffected.retain(|event| !holds_key || event.key != cell.first[0].key);
    cell.fixture.until_applied(&unaffected).await;
    sleep(intervals().retrying + intervals().inspect).await;
    cell.worker.until_ready(true).await;
    assert_eq!(cell.fixture.applied().await.len(), unaffected.len(), "a blocked event was applied");
}

/// The worker dies in a call, and another takes over.
async fn crash(row: Row) {
    let mut cell = Cell::with_session(row, SHORT_SESSION).await;
    cell.fixture.script.set(&cell.first[1], Behaviour::Hang);
    cell.send_first().await;
    cell.fixture.until_running(&cell.first[1..2]).await;
    cell.send(&KEYS).await;

    cell.crash_and_restart().await;
    cell.resend().await;
    cell.send(&KEYS).await;
    cell.assert_recovered(None).await;
    cell.until_metric(r#"handstamp_parked_messages_total{reason="crashed"}"#, 0..=0).await;
    cell.until_metric(PARKED_AS_FAILED, 0..=0).await;
}

/// A service that every call needs is down.
async fn outage(row: Row) {
    let mut cell = Cell::new(row).await;
    cell.fixture.script.set_all(Behaviour::Fail);
    send_until_unready(&mut cell, row).await;
    cell.fixture.script.set_all(Behaviour::Succeed);
    recover_from_total_failure(cell, row).await;
}

/// A migration makes every call violate a constraint, which opens no circuit breaker.
async fn schema_change(row: Row) {
    let mut cell = Cell::new(row).await;
    cell.fixture.break_schema().await;
    if row.path == Path::Leased {
        return replay_unrecorded_calls(cell, row).await;
    }
    send_until_unready(&mut cell, row).await;
    let parks = !row.path.is_direct() && !row.path.starts_parked();
    eventually(SOON, async || {
        ensure!(!parks || cell.fixture.waiting(WILL_BE_RETRIED).await > 0, "nothing is parked");
        Ok(())
    })
    .await;
    cell.fixture.repair_schema().await;
    recover_from_total_failure(cell, row).await;
}

/// Each external call has succeeded, so only an operator repeats it.
async fn replay_unrecorded_calls(mut cell: Cell, row: Row) {
    cell.send_first().await;
    let called = if row.order == Order::None { cell.first.len() } else { KEYS.len() };
    cell.fixture.until_waiting("reason = 'unknown' AND replay_at IS NULL", called).await;
    cell.fixture.repair_schema().await;
    sleep(WATCH).await;
    assert_eq!(cell.fixture.script.calls().len(), called);
    cell.fixture.replay().await;
    cell.assert_recovered(None).await;
}

async fn send_until_unready(cell: &mut Cell, row: Row) {
    cell.send_first().await;
    if row.path == Path::Replayed {
        cell.fixture.until_waiting(NEEDS_OPERATOR, cell.first.len()).await;
    }
    let mut keys = KEYS.chunks(1).cycle();
    let mut sent_at = Instant::now();
    cell.send(&KEYS).await;
    eventually(SOON, async || {
        if sent_at.elapsed() >= Duration::from_millis(250) {
            cell.send(keys.next().expect("a cycle")).await;
            sent_at = Instant::now();
        }
        cell.worker.check_ready(false)
    })
    .await;
    cell.until_metric(HANDLER_FAILURES, 1..).await;
    assert_eq!(cell.fixture.applied().await.len(), 0);
}

async fn recover_from_total_failure(mut cell: Cell, row: Row) {
    cell.resend().await;
    if row.path == Path::Replayed {
        cell.fixture.replay().await;
    }
    cell.send(&KEYS).await;
    cell.assert_recovered(None).await;
}

/// An operator pauses the consumer, which stops everything but `apply`.
async fn pause(row: Row) {
    let mut cell = Cell::new(row).await;
    if row.path == Path::Request {
        handstamp::testing::register::<crate::handlers::answer>(cell.fixture.pool())
            .await
            .expect("a registration");
    }
    pauses::set(cell.fixture.pool(), CONSUMER, Some(pauses::BY_OPERATOR)).await.expect("a pause");
    // No worker has a request's handler, and each request reads the pause.
    let has_worker = row.path != Path::Request;
    if has_worker {
        cell.until_metric("handstamp_consumer_paused", 1..=1).await;
    }
    let calls = cell.fixture.script.calls();
    cell.send_first().await;
    cell.send(&KEYS).await;
    if row.path == Path::Apply {
        cell.fixture.until_applied(&cell.fixture.events).await;
    } else {
        let refused = if row.path == Path::Request { cell.fixture.events.len() } else { 0 };
        assert_eq!(cell.failed_requests().await, refused);
        cell.fixture.until_timers_fired().await;
        sleep(WATCH).await;
        assert_eq!(cell.fixture.script.calls(), calls, "the handler ran during the pause");
    }
    if has_worker {
        cell.worker.until_ready(false).await;
    }

    pauses::set(cell.fixture.pool(), CONSUMER, None).await.expect("a resumption");
    cell.resend().await;
    cell.send(&KEYS).await;
    cell.assert_recovered(None).await;
    cell.until_metric(HANDLER_FAILURES, 0..=0).await;
}
