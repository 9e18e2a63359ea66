//! A crash counts against the retry that caused it, and not against a live event of its partition or queue.

use std::env;

use anyhow::ensure;
use handstamp_tests::{ChildProcess, eventually};

use crate::fixture::{Fixture, SOON};
use crate::handlers::ONCE;
use crate::own_process::{rerun, tests};
use crate::script::Behaviour::{Exit, Fail, Hang, Succeed};
use crate::script::{CRASHING, Event, Script};
use crate::worker::{Input, SHORT_SESSION, TestWorker, intervals};

/// Makes the Kafka test act as its own worker. Holds the database's URL, the topic and the fatal event, as JSON.
const WORKER: &str = "PATHS_CRASHING_WORKER";
const MAX_STARTS: usize = 10;

tests! {
    a_crashing_retry_spares_other_keys_on_kafka: on_kafka();
    a_crashing_retry_spares_other_keys_on_a_queue: on_a_queue();
}

/// Kafka's crash detection ignores restarts within a process, so these workers are real ones.
async fn on_kafka() {
    if let Ok(settings) = env::var(WORKER) {
        return run_worker(&settings).await;
    }
    let mut fixture = Fixture::kafka().await;
    let retry = retry_with_successor(&mut fixture).await;
    let Input::Topic(topic) = fixture.input() else { unreachable!("the fixture has a topic") };
    let settings = serde_json::to_string(&(fixture.database.url(), topic, retry)).expect("JSON");
    restart_until_parked(&fixture, async || {
        let mut command = rerun(concat!(module_path!(), "::a_crashing_retry_spares_other_keys_on_kafka"));
        command.env(WORKER, &settings);
        let mut process = ChildProcess::spawn(command.into());
        until_crashed_or_settled(&fixture, || process.output().contains(CRASHING)).await;
        process.kill().await;
    })
    .await;
}

async fn run_worker(settings: &str) {
    let (url, topic, fatal): (String, String, Event) = serde_json::from_str(settings).expect("the settings");
    let script = Script::default();
    script.set(&fatal, Exit);
    let _worker = TestWorker::start(
        url.parse().expect("a URL"),
        &script,
        ONCE,
        Input::Topic(topic),
        intervals(),
        SHORT_SESSION,
    )
    .await;
    tokio::time::sleep(SOON).await;
}

async fn on_a_queue() {
    let mut fixture = Fixture::queue().await;
    let retry = retry_with_successor(&mut fixture).await;
    fixture.script.set(&retry, Hang);
    restart_until_parked(&fixture, async || {
        let mut worker = fixture.start(ONCE).await;
        until_crashed_or_settled(&fixture, || fixture.script.running().contains(&retry.number)).await;
        worker.crash();
    })
    .await;
}

/// Leaves a retry that is not due, and then an event with another key.
async fn retry_with_successor(fixture: &mut Fixture) -> Event {
    let worker = fixture.start(ONCE).await;
    let retry = fixture.send_keyed(&["a"], Fail).await.remove(0);
    fixture.until_waiting("reason = 'failed'", 1).await;
    worker.stop().await;
    fixture.postpone_retries().await;
    fixture.send_keyed(&["b"], Succeed).await;
    retry
}

async fn restart_until_parked(fixture: &Fixture, run_worker: impl AsyncFn()) {
    for _ in 0..MAX_STARTS {
        run_worker().await;
        assert_eq!(fixture.waiting("reason <> 'stored'").await, 1, "the successor was parked");
        if is_settled(fixture).await {
            return;
        }
        fixture.expire_leases().await;
    }
    panic!("the retry still crashes the worker after {MAX_STARTS} starts");
}

async fn until_crashed_or_settled(fixture: &Fixture, has_crashed: impl Fn() -> bool) {
    eventually(SOON, async || {
        let applied = fixture.applied().await;
        if !applied.is_empty() {
            fixture.make_retries_due().await;
        }
        ensure!(
            has_crashed() || is_settled(fixture).await,
            "{applied:?} are applied: {}",
            fixture.describe().await
        );
        Ok(())
    })
    .await;
}

async fn is_settled(fixture: &Fixture) -> bool {
    fixture.applied().await == [1] && fixture.waiting("replay_at IS NULL").await == 1
}
