//! Messages that crash the process.

use std::time::Duration;

use handstamp::Disposition::Stored;
use handstamp_inbox::dead_letters::{Selection, replays};
use handstamp_ops::Intervals;
use handstamp_tests::{Record, Running, Signal, eventually};

use crate::fixture::{SOON, WorkerFixture, event};
use crate::gate::{Gate, gated};
use crate::stored::report;

#[tokio::test]
async fn a_crashing_message_is_parked_and_the_rest_apply_once() {
    const EVENTS: usize = 30;
    let fixture = WorkerFixture::new(3).await;
    let id = |number: usize| format!("evt-{number:02}");
    let on = |number: usize, record: Record| record.partition(i32::try_from(number % 3).expect("small"));
    let records = (0..EVENTS).map(|number| match number {
        10 => on(number, Record::new(r#"{"crash":true}"#).header("event_id", "lethal")),
        _ => on(number, event(&id(number))),
    });
    fixture.topic.produce_all(records).await;
    let mut ends = 0;
    loop {
        let mut worker = fixture.process(&[]);
        let all = eventually(Duration::from_mins(1), async || {
            let (applied, parked) = (fixture.effects().await.len(), fixture.dead_letters().await.len());
            handstamp_tests::reached(applied + parked, EVENTS)
        });
        tokio::select! {
            status = worker.wait(SOON) => assert!(!status.success(), "nobody has stopped it"),
            () = all => {
                worker.signal(Signal::Terminate);
                assert!(worker.wait(SOON).await.success());
                break;
            }
        }
        ends += 1;
        assert!(ends <= 8, "it ends again and again");
    }
    let letters = fixture.dead_letters().await;
    assert_eq!((letters.len(), &*letters[0].reason, letters[0].attempts), (1, "crashed", 3));
    assert!(letters[0].error.contains("the worker crashed 3 times"), "{}", letters[0].error);
    let mut effects = fixture.effects().await;
    effects.sort();
    let others = (0..EVENTS).filter(|number| *number != 10).map(id);
    assert_eq!(effects, others.collect::<Vec<_>>());
}

#[tokio::test]
async fn a_stored_message_is_parked_after_three_crashes() {
    let fixture = WorkerFixture::new(1).await;
    let mut gate = Gate::close(&fixture).await;
    fixture.topic.produce(gated("slow-1")).await;
    let builder = || fixture.worker().consume::<report>(fixture.topic.name());
    let short_drain = Intervals { drain: Duration::from_secs(1), ..Intervals::default() };
    let mut worker = Running::with_intervals(builder(), short_drain);
    assert_eq!(worker.until_done(1).await[0].1, Stored);
    gate.wait_for_handlers(1).await;
    worker.stop().await.expect("a clean stop");
    // As three processes leave it that ended with it.
    let taken = "UPDATE handstamp.dead_letters SET taken = 3, replay_at = now()";
    assert_eq!(sqlx::query(taken).execute(&mut fixture.connect().await).await.unwrap().rows_affected(), 1);
    let worker = Running::start(builder());
    eventually(SOON, async || {
        let reason = fixture.dead_letters().await.pop().map(|letter| letter.reason);
        anyhow::ensure!(reason.as_deref() == Some("crashed"), "it is {reason:?}");
        Ok(())
    })
    .await;
    // The handler has been fixed.
    gate.open().await;
    replays::request(fixture.database.pool(), &Selection::default()).await.expect("the server answers");
    eventually(SOON, async || {
        anyhow::ensure!(fixture.effects().await == ["slow-1"], "it is not applied");
        Ok(())
    })
    .await;
    worker.stop().await.expect("a clean stop");
}
