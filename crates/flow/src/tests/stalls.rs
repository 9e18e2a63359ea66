//! Which idle partitions count as stalled.

use super::truncation::LogRange;
use super::*;

/// Lets one period pass for each log end, probing with it when asked to. `None` is a broker that does not answer.
pub(super) fn probe(driver: &TestDriver, ends: &[Option<i64>]) -> Vec<IdleCause> {
    let mut detector = StallDetector::new(Millis(1));
    detector.observe(Millis(0), &driver.scheduler.snapshot());
    let causes = (1..).map(Millis).zip(ends).filter_map(|(now, end)| {
        detector.observe(now, &driver.scheduler.snapshot());
        let idle = detector.due(now).pop()?;
        detector.probed(now, idle, end.map(|high| LogRange { low: 0, high, leader_epoch: 0 }), None)
    });
    causes.collect()
}

#[test]
fn a_stall_takes_two_probes_that_find_lag() {
    let driver = TestDriver::assigned();
    assert_eq!(probe(&driver, &[Some(0), Some(0), Some(5)]), []);
    assert_eq!(probe(&driver, &[Some(5), Some(5)]), [IdleCause::Stalled]);
    assert_eq!(probe(&driver, &[Some(5), None, Some(5)]), [IdleCause::Stalled]);
}

#[test]
fn two_failed_probes_in_a_row_are_a_problem() {
    let driver = TestDriver::assigned();
    assert_eq!(probe(&driver, &[None, Some(0), None, Some(0)]), []);
    assert_eq!(probe(&driver, &[None, None, Some(0)]), [IdleCause::Unreachable]);
}

#[test]
fn a_running_handler_or_a_pending_retry_is_not_a_stall() {
    let mut driver = TestDriver::assigned();
    driver.record(0);
    assert_eq!(probe(&driver, &[Some(5); 4]), []);
    let batch = driver.start();
    driver.finish(batch.id, Outcome::Environment);
    assert_eq!(probe(&driver, &[Some(5); 4]), []);
}
