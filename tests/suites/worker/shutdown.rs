//! Graceful shutdown.

use std::time::Duration;

use handstamp::Disposition::Applied;
use handstamp_tests::{ChildProcess, Logs, Proxy, Running, Signal};

use crate::credit::credit;
use crate::fixture::{SOON, WorkerFixture, count, event, event_id, events};
use crate::gate::{Gate, gated};

#[tokio::test]
async fn a_clean_shutdown_under_load_redelivers_nothing() {
    // More than a full batch follows the gated event in its partition.
    const EVENTS: usize = 2_100;
    const GATED: usize = 100;
    let logs = Logs::capture();
    let fixture = WorkerFixture::new(3).await;
    let mut gate = Gate::close(&fixture).await;
    let mut records: Vec<_> = events(EVENTS).collect();
    records[GATED] = gated(&event_id(GATED)).key(event_id(GATED));
    fixture.topic.produce_all(records).await;
    let mut first = Running::with_long_drain(fixture.worker().consume::<credit>(fixture.topic.name()));
    gate.wait_for_handlers(1).await;
    first.ask_to_stop();
    logs.wait_for("shutting down: finishing running handlers").await;
    gate.open().await;
    first.ended().await.expect("a clean stop");
    let before = fixture.effects().await.len();
    assert!(before < EVENTS, "it was not under load any more");
    let mut second = Running::start(fixture.worker().consume::<credit>(fixture.topic.name()));
    let done = second.until_done(EVENTS - before).await;
    second.stop().await.expect("a clean stop");
    assert_eq!(count(&done, Applied), done.len());
    let mut effects = fixture.effects().await;
    effects.sort();
    let mut expected: Vec<_> = (0..EVENTS).map(event_id).collect();
    expected.sort();
    assert_eq!(effects, expected);
}

#[tokio::test]
async fn a_drain_waits_for_the_running_handler_and_commits_it() {
    let logs = Logs::capture();
    let fixture = WorkerFixture::new(1).await;
    let mut gate = Gate::close(&fixture).await;
    fixture.topic.produce(gated("evt-1")).await;
    let mut worker = Running::start(fixture.worker().consume::<credit>(fixture.topic.name()));
    gate.wait_for_handlers(1).await;
    worker.ask_to_stop();
    logs.wait_for("shutting down: finishing running handlers").await;
    gate.open().await;
    worker.ended().await.expect("a clean stop");
    assert_eq!(fixture.effects().await, ["evt-1"]);
    assert_eq!(fixture.committed(0).await, Some(1));
}

#[tokio::test]
async fn a_handler_that_outlasts_the_drain_is_rolled_back_and_delivered_again() {
    let fixture = WorkerFixture::new(1).await;
    let mut gate = Gate::close(&fixture).await;
    fixture.topic.produce(gated("evt-1")).await;
    // A quarter of it is what a drain may take.
    let kafka = fixture.short_session().property("max.poll.interval.ms", "2000");
    let first = Running::start(fixture.worker().kafka(kafka).consume::<credit>(fixture.topic.name()));
    gate.wait_for_handlers(1).await;
    first.stop().await.expect("a clean stop");
    gate.open().await;
    let mut second = Running::start(fixture.worker().consume::<credit>(fixture.topic.name()));
    assert_eq!(second.until_done(1).await[0].1, Applied);
    second.stop().await.expect("a clean stop");
    assert_eq!(fixture.effects().await, ["evt-1"]);
    assert_eq!(fixture.attempts().await, [1]);
}

#[tokio::test]
async fn sigterm_drains_and_exits_with_success() {
    let fixture = WorkerFixture::new(1).await;
    let mut gate = Gate::close(&fixture).await;
    fixture.topic.produce(gated("evt-1")).await;
    let mut process = fixture.process(&[]);
    gate.wait_for_handlers(1).await;
    process.signal(Signal::Terminate);
    process.wait_for_line("shutting down: finishing running handlers", SOON).await;
    gate.open().await;
    assert!(process.wait(SOON).await.success(), "{}", process.output());
    assert_eq!(fixture.effects().await, ["evt-1"]);
    assert_eq!(fixture.committed(0).await, Some(1));
}

#[tokio::test]
async fn sigterm_logs_no_warning() {
    const SHUTDOWN: &str = "shutting down: finishing running handlers";
    let fixture = WorkerFixture::new(1).await;
    fixture.topic.produce_all(events(2)).await;
    let mut process = fixture.process(&[]);
    process.wait_for_line("done 1 Applied", SOON).await;
    // Startup may warn about the test servers' settings.
    let startup = process.output().lines().count();
    process.signal(Signal::Terminate);
    process.wait_for_line(SHUTDOWN, SOON).await;
    assert!(process.wait(SOON).await.success(), "{}", process.output());
    let output = process.output();
    assert!(
        !output.lines().skip(startup).any(|line| line.contains("WARN") || line.contains("ERROR")),
        "{output}"
    );
}

/// Stops a process that has a grace period of one second and gets no answers.
pub async fn assert_exits_at_the_deadline(mut process: ChildProcess) {
    process.signal(Signal::Terminate);
    // Twice the deadline, and less than any of the timeouts that it cuts short.
    assert!(process.wait(Duration::from_secs(12)).await.success(), "{}", process.output());
    assert!(process.output().contains("the shutdown has reached its deadline"), "{}", process.output());
}

#[tokio::test]
async fn a_silent_database_does_not_delay_the_exit() {
    let fixture = WorkerFixture::new(1).await;
    let proxy = Proxy::to(&fixture.database.options()).await;
    let mut gate = Gate::close(&fixture).await;
    fixture.topic.produce_all([gated("evt-1"), event("evt-2")]).await;
    let process = fixture.process_on(&proxy.url(fixture.database.options()), &["--grace", "1"]);
    gate.wait_for_handlers(1).await;
    proxy.silence();
    assert_exits_at_the_deadline(process).await;
    drop(proxy);
    gate.open().await;
    let mut second = Running::start(fixture.worker().consume::<credit>(fixture.topic.name()));
    second.until_committed(0, 2).await;
    second.stop().await.expect("a clean stop");
    assert_eq!(fixture.effects().await, ["evt-1", "evt-2"]);
}
