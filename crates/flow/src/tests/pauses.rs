//! One handler of a shared group is paused.

use super::*;

fn pause(is_paused: bool) -> Event<i64> {
    Event::Paused { topic: 0, handler: 1, is_paused }
}

/// Returns a partition whose second lane has detached, and the running batch of the first.
fn detached() -> (TestDriver, BatchId) {
    let mut driver = TestDriver {
        lanes: 2,
        ..TestDriver::new(Config { records_high: 2, records_low: 1, ..Config::default() })
    };
    driver.feed(pause(true));
    driver.assign(TP, EPOCH, Some(0), 0);
    driver.record(0);
    driver.record(1);
    let batch = driver.start().id;
    (driver, batch)
}

#[test]
fn resuming_lets_the_other_handlers_batch_finish() {
    let (mut driver, batch) = detached();
    let interrupts = |action: &Action<i64>| matches!(action, Action::Cancel { .. } | Action::Reassign { .. });
    driver.feed(pause(false));
    assert!(!driver.actions.iter().any(interrupts), "{:?}", driver.actions);
    driver.finish(batch, Outcome::Done);
    assert!(driver.started().is_empty());
    assert!(driver.actions.iter().any(|action| matches!(action, Action::Reassign { .. })));
}

#[test]
fn the_other_handler_is_still_watched_for_stalls() {
    let (mut driver, batch) = detached();
    driver.finish(batch, Outcome::Done);
    let batch = driver.start().id;
    driver.finish(batch, Outcome::Done);
    assert_eq!(stalls::probe(&driver, &[Some(2); 2]), []);
    assert_eq!(stalls::probe(&driver, &[Some(5); 2]), [IdleCause::Stalled]);
}
