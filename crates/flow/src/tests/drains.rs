use super::*;

fn released(driver: &TestDriver) -> bool {
    driver.has(&Action::Released { tps: vec![TP] })
}

#[test]
fn drain_finishes_running_batches_and_commits_no_further() {
    let mut driver = TestDriver::assigned();
    for offset in 0..3 {
        driver.record(offset);
    }
    let batch = driver.start();
    driver.feed(Event::Revoke { tps: vec![TP] });
    driver.record(3);
    driver.feed(Event::Position { tp: TP, epoch: EPOCH, position: NextOffset(9) });
    assert!(!released(&driver));
    driver.finish(batch.id, Outcome::Done);
    assert!(driver.started().is_empty() && !released(&driver));
    assert_eq!(driver.complete_commit(true), 1, "at once: the others are waiting");
    assert!(released(&driver));
}

#[test]
fn drain_saves_skipped_records_before_it_commits_them() {
    let mut driver = TestDriver::assigned();
    driver.record(0);
    let batch = driver.start();
    driver.feed(Event::Revoke { tps: vec![TP] });
    driver.finish(batch.id, Outcome::Skipped);
    assert!(driver.commits().is_empty());
    driver.complete_save(SavedResult::Ok);
    assert_eq!(driver.complete_commit(true), 1);
    assert!(released(&driver));
}

#[test]
fn drain_after_a_handler_stop_saves_processed_offsets() {
    let mut driver = TestDriver::assigned();
    driver.record(0);
    driver.record(1);
    let skipped = driver.start();
    driver.finish(skipped.id, Outcome::Skipped);
    let report = driver.start();
    driver.feed(Event::Drain);
    driver.finish(report.id, Outcome::TransactionEnded);
    assert_eq!(driver.complete_save(SavedResult::Ok).watermark, NextOffset(1));
    driver.complete_commit(true);
    assert!(driver.has(&Action::Finished));
}

#[test]
fn drain_deadline_cancels_handlers_and_commits_what_is_durable() {
    let mut driver = TestDriver::assigned();
    driver.record(0);
    driver.record(1);
    let done = driver.start();
    driver.finish(done.id, Outcome::Done);
    let stuck = driver.start();
    driver.feed(Event::Revoke { tps: vec![TP] });
    driver.feed(Event::DrainDeadline { tps: vec![TP] });
    assert!(driver.has(&Action::Cancel { batch: stuck.id }));
    assert_eq!(driver.complete_commit(false), 1);
    assert!(released(&driver), "a commit that fails after the deadline delays nothing");
}

#[test]
fn drain_abandons_commits_that_keep_failing() {
    let mut driver = TestDriver::assigned();
    driver.record(0);
    let batch = driver.start();
    driver.finish(batch.id, Outcome::Done);
    driver.feed(Event::Revoke { tps: vec![TP] });
    for _ in 0..2 {
        driver.complete_commit(false);
        assert!(!released(&driver));
        driver.sleep();
    }
    driver.complete_commit(false);
    assert!(released(&driver));
}

#[test]
fn slow_responses_do_not_block_a_release() {
    let mut driver = TestDriver::assigned();
    driver.record(0);
    let batch = driver.start();
    driver.finish(batch.id, Outcome::Done);
    driver.feed(Event::Revoke { tps: vec![TP] });
    // Longer than `recommit_interval` and `confirm_interval`.
    driver.after(60_000);
    driver.complete_commit(true);
    assert!(released(&driver));
}

#[test]
fn lost_partition_commits_nothing() {
    let mut driver = TestDriver::assigned();
    driver.record(0);
    let batch = driver.start();
    driver.finish(batch.id, Outcome::Done);
    driver.feed(Event::Lost { tps: vec![TP] });
    driver.after(10_000);
    assert!(driver.commits().is_empty());
    assert_eq!(driver.scheduler.next_wakeup(), None);
}

#[test]
fn unowned_partition_is_released_at_once() {
    let mut driver = TestDriver::new(Config::default());
    driver.feed(Event::Revoke { tps: vec![TP] });
    assert!(released(&driver));
}

#[test]
fn partition_lost_while_it_drains_is_released() {
    let mut driver = TestDriver::assigned();
    driver.record(0);
    driver.feed(Event::Revoke { tps: vec![TP] });
    driver.feed(Event::Lost { tps: vec![TP] });
    assert!(released(&driver));
}

#[test]
fn shutdown_finishes_when_the_last_batch_has_ended() {
    let mut driver = TestDriver::assigned();
    driver.record(0);
    let batch = driver.start();
    driver.feed(Event::Drain);
    assert!(driver.has(&Action::Pause { tp: TP, epoch: EPOCH }));
    driver.feed(Event::DrainDeadline { tps: vec![TP] });
    assert!(released(&driver) && !driver.has(&Action::Finished));
    driver.assign(tp(1), EPOCH, Some(0), 0);
    driver.finish(batch.id, Outcome::Cancelled);
    assert!(driver.has(&Action::Finished));
}
