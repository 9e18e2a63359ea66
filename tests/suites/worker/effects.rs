//! A handler that only records what it writes.

use handstamp::{BoxError, Effects, EventId, idempotent};
use handstamp_tests::Running;

use crate::backlog::{self, POISON, applied_except_poison};
use crate::fixture::WorkerFixture;

#[idempotent(consumer = "recorded-credits", key = header("event_id"), attempts = 2, retry_for = off, breaker = off)]
fn credit(EventId(event): EventId, fx: &mut Effects) -> Result<(), BoxError> {
    // The poison's is refused by the server, long after the handler has returned.
    let attempt = (event != POISON).then_some(1_i64);
    fx.execute("INSERT INTO effects (event, attempt) VALUES ($1, $2)", (event, attempt));
    Ok(())
}

#[tokio::test]
async fn a_backlog_applies_in_order_and_only_refused_statements_park() {
    let fixture = WorkerFixture::new(1).await;
    backlog::produce(&fixture).await;
    let worker = Running::start(fixture.worker().consume::<credit>(fixture.topic.name()));
    assert_eq!(applied_except_poison(&fixture, worker).await, backlog::expected());
}
