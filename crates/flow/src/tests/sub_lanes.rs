use super::*;

/// Sets up one partition whose records have these Kafka keys, with one record per batch.
fn driver(order: Order, keys: &[Option<u64>]) -> TestDriver {
    let mut driver =
        TestDriver { order, ..TestDriver::new(Config { max_running: 100, ..Config::default() }) };
    driver.assign(TP, EPOCH, Some(0), 0);
    driver.complete_commit(true);
    for (offset, key) in (0..).zip(keys) {
        driver.keyed_record_of(TP, EPOCH, offset, *key);
    }
    driver
}

fn by_key(keys: &[u64]) -> TestDriver {
    driver(Order::Key, &keys.iter().copied().map(Some).collect::<Vec<_>>())
}

fn offsets(batches: &[LogBatch<i64>]) -> Vec<i64> {
    batches.iter().flat_map(|batch| batch.offsets()).collect()
}

#[test]
fn records_of_different_keys_run_concurrently() {
    assert_eq!(offsets(&by_key(&[1, 2, 3]).started()), [0, 1, 2]);
}

#[test]
fn records_of_one_key_run_sequentially() {
    let mut driver = by_key(&[1, 1, 1]);
    for offset in 0..3 {
        let started = driver.started();
        assert_eq!(offsets(&started), [offset]);
        driver.finish(started[0].id, Outcome::Done);
    }
}

#[test]
fn a_failing_record_blocks_only_its_key() {
    let mut driver = by_key(&[1, 2, 1, 2]);
    let batches = driver.started();
    driver.finish(batches[0].id, Outcome::Failed);
    driver.finish(batches[1].id, Outcome::Done);
    let other = driver.start();
    assert_eq!(other.offsets(), [3]);
    driver.sleep();
    let again = driver.start();
    assert_eq!((again.offsets(), again.attempt), (vec![0], 2));
    driver.finish(again.id, Outcome::Done);
    assert_eq!(driver.start().offsets(), [2]);
}

#[test]
fn a_record_that_is_parked_lets_those_of_its_key_pass() {
    let mut driver = by_key(&[1, 1]);
    let rejected = driver.start();
    driver.finish(rejected.id, Outcome::Rejected);
    let parked = driver.start();
    assert_eq!((parked.offsets(), parked.task), (vec![0], TransactionTask::Park));
    driver.finish(parked.id, Outcome::Done);
    assert_eq!(driver.start().offsets(), [1]);
}

#[test]
fn records_without_a_key_run_one_at_a_time() {
    let mut driver = driver(Order::Key, &[Some(1), None, None, Some(1)]);
    assert_eq!(offsets(&driver.started()), [0, 1]);
}

#[test]
fn an_unordered_record_goes_to_an_idle_sub_lane() {
    let mut driver = driver(Order::None, &[Some(1); 40]);
    let batches = driver.started();
    let sub_lanes = i64::try_from(batches.len()).expect("few");
    assert!(sub_lanes > 1);
    driver.finish(batches[3].id, Outcome::Done);
    assert_eq!(driver.start().offsets(), [sub_lanes]);
    driver.finish(batches[5].id, Outcome::Failed);
    assert!(driver.started().is_empty(), "a retry blocks its own sub-lane");
    driver.finish(batches[2].id, Outcome::Done);
    assert_eq!(driver.start().offsets(), [sub_lanes + 1]);
}

#[test]
fn an_unordered_backlog_is_batched() {
    let mut driver = TestDriver { batch_size: 100, ..driver(Order::None, &[]) };
    driver.assign(TP, Epoch(2), Some(0), 0);
    for offset in 0..60 {
        driver.keyed_record_of(TP, Epoch(2), offset, None);
    }
    let batches = driver.started();
    let first = i64::try_from(batches.len()).expect("few");
    driver.finish(batches[0].id, Outcome::Done);
    assert_eq!(driver.start().offsets(), (first..first + 17).collect::<Vec<_>>());
}

#[test]
fn a_failed_batch_is_rerun_in_its_own_sub_lane() {
    let mut driver = TestDriver { batch_size: 100, ..driver(Order::None, &[]) };
    driver.assign(TP, Epoch(2), Some(0), 0);
    for offset in 0..60 {
        driver.keyed_record_of(TP, Epoch(2), offset, None);
    }
    let batches = driver.started();
    driver.finish(batches[0].id, Outcome::Done);
    let failed = driver.start();
    driver.finish(failed.id, Outcome::Failed);
    let sub_lane = failed.sub_lane;
    let mut left = failed.offsets();
    while !left.is_empty() {
        let half = driver.start();
        assert_eq!(
            (half.offsets(), half.sub_lane),
            (left.drain(..(left.len() / 2).max(1)).collect(), sub_lane)
        );
        driver.finish(half.id, Outcome::Done);
    }
}

#[test]
fn the_watermark_stays_below_records_of_other_sub_lanes() {
    let mut driver = by_key(&[1, 2, 1, 3]);
    let batches = driver.started();
    let watermarks: Vec<_> = batches.iter().map(|batch| (batch.offsets()[0], batch.watermark.0)).collect();
    assert_eq!(watermarks, [(0, 1), (1, 0), (3, 0)]);
    driver.finish(batches[1].id, Outcome::Done);
    driver.finish(batches[2].id, Outcome::Done);
    driver.after(100);
    assert!(driver.commits().is_empty(), "the first record is not done");
    driver.finish(batches[0].id, Outcome::Done);
    assert_eq!(driver.start().watermark, NextOffset(4), "everything but its own is done");
}

#[test]
fn sub_lanes_share_the_acknowledged_offset() {
    let mut driver = by_key(&[1, 2]);
    let batches = driver.started();
    assert!(batches.iter().all(|batch| batch.acknowledged == NextOffset(0)));
    driver.finish(batches[0].id, Outcome::Done);
    driver.keyed_record_of(TP, EPOCH, 2, Some(3));
    let third = driver.start();
    assert_eq!((third.watermark, third.acknowledged), (NextOffset(1), NextOffset(1)));
    driver.finish(batches[1].id, Outcome::Done);
    driver.keyed_record_of(TP, EPOCH, 3, Some(4));
    assert_eq!(driver.start().acknowledged, NextOffset(1), "no batch has seen a higher row");
}

fn ranges(offsets: &Offsets) -> Vec<(i64, i64)> {
    offsets.ranges().map(|(first, end)| (first.0, end.0)).collect()
}

#[test]
fn out_of_order_offsets_are_stored_and_verified_until_passed() {
    let mut driver = by_key(&[1, 2]);
    let batches = driver.started();
    driver.keyed_record_of(TP, EPOCH, 4, Some(3));
    let ahead = driver.start();
    assert_eq!(
        (ranges(&ahead.ahead.added), ranges(&ahead.ahead.relied)),
        (vec![(2, 5)], vec![]),
        "with its gap"
    );
    driver.finish(ahead.id, Outcome::Done);
    driver.finish(batches[1].id, Outcome::Failed);
    driver.sleep();
    let again = driver.start();
    assert_eq!((again.offsets(), ranges(&again.ahead.relied)), (vec![1], vec![(2, 5)]));
    driver.finish(again.id, Outcome::Done);
    driver.finish(batches[0].id, Outcome::Done);
    let save = driver.complete_save(SavedResult::Ok);
    assert_eq!((save.watermark, ranges(&save.relied)), (NextOffset(5), vec![(1, 5)]));
    driver.keyed_record_of(TP, EPOCH, 5, Some(1));
    assert_eq!(ranges(&driver.start().ahead.relied), []);
}

#[test]
fn skipped_out_of_order_offsets_are_not_verified() {
    let mut driver = by_key(&[1, 2]);
    let batches = driver.started();
    driver.finish(batches[1].id, Outcome::Skipped);
    driver.keyed_record_of(TP, EPOCH, 2, Some(3));
    assert_eq!(ranges(&driver.start().ahead.relied), []);
}

#[test]
fn progress_is_saved_once_all_sub_lanes_are_idle() {
    let mut driver = by_key(&[1, 2]);
    let batches = driver.started();
    driver.finish(batches[0].id, Outcome::Done);
    assert!(!driver.has_save_request(), "the other is going to write it");
    driver.finish(batches[1].id, Outcome::Done);
    let save = driver.complete_save(SavedResult::Ok);
    assert_eq!((save.watermark, save.acknowledged), (NextOffset(2), NextOffset(1)));
    driver.after(100);
    assert_eq!(driver.complete_commit(true), 2);
}

#[test]
fn an_empty_sub_lane_does_not_block_a_save() {
    let mut driver =
        TestDriver { order: Order::None, ..TestDriver::new(Config { max_running: 1, ..Config::default() }) };
    driver.assign(tp(0), EPOCH, Some(0), 0);
    driver.assign(tp(1), EPOCH, Some(0), 0);
    for offset in 0..3 {
        driver.record_of(tp(0), EPOCH, offset);
    }
    for _ in 0..2 {
        let batch = driver.start();
        driver.finish(batch.id, Outcome::Done);
    }
    driver.record_of(tp(1), EPOCH, 0);
    let last = driver.start();
    driver.finish(last.id, Outcome::Skipped);
    let other = driver.start();
    assert_eq!((last.offsets(), other.tp), (vec![2], tp(1)));
    assert!(!driver.has_save_request(), "a sub-lane is still ready");
    driver.finish(other.id, Outcome::Done);
    let save = driver.complete_save(SavedResult::Ok);
    assert_eq!((save.tp, save.watermark), (tp(0), NextOffset(3)));
}

#[test]
fn partitions_alternate_however_many_sub_lanes_they_have() {
    let mut driver =
        TestDriver { order: Order::None, ..TestDriver::new(Config { max_running: 1, ..Config::default() }) };
    for partition in 0..2 {
        driver.assign(tp(partition), EPOCH, Some(0), 0);
    }
    for offset in 0..10 {
        driver.record_of(tp(0), EPOCH, offset);
    }
    for offset in 0..2 {
        driver.record_of(tp(1), EPOCH, offset);
    }
    let mut order = Vec::new();
    for _ in 0..5 {
        let batch = driver.start();
        order.push(batch.tp.partition);
        driver.finish(batch.id, Outcome::Done);
    }
    assert_eq!(order, [0, 0, 1, 0, 1]);
}

#[test]
fn one_slow_key_stops_the_partition_only_when_its_limit_of_records_is_reached() {
    let config = Config { records_high: 4, records_low: 2, ..Config::default() };
    let mut driver = TestDriver { order: Order::Key, ..TestDriver::new(config) };
    driver.assign(TP, EPOCH, Some(0), 0);
    driver.keyed_record_of(TP, EPOCH, 0, Some(1));
    let _slow = driver.start();
    for offset in 1..100 {
        driver.keyed_record_of(TP, EPOCH, offset, Some(2));
        let batch = driver.start();
        driver.finish(batch.id, Outcome::Done);
    }
    assert!(!driver.has(&Action::Pause { tp: TP, epoch: EPOCH }));
    for offset in 100..103 {
        driver.keyed_record_of(TP, EPOCH, offset, Some(1));
    }
    assert!(driver.has(&Action::Pause { tp: TP, epoch: EPOCH }));
}

#[test]
fn lost_commits_cancel_every_sub_lane() {
    let mut driver = by_key(&[1, 2, 3]);
    let batches = driver.started();
    driver.finish(batches[1].id, Outcome::WentBack);
    assert!(
        driver.has(&Action::Cancel { batch: batches[0].id })
            && driver.has(&Action::Cancel { batch: batches[2].id })
    );
    assert!(driver.has(&Action::Reassign { tp: TP, epoch: EPOCH, reason: ReassignReason::WentBack }));
}

#[test]
fn in_a_new_epoch_only_keys_with_an_old_batch_wait() {
    let mut driver = by_key(&[1]);
    let batch = driver.start();
    driver.feed(Event::Lost { tps: vec![TP] });
    driver.assign(TP, Epoch(2), Some(0), 0);
    for (offset, key) in [(0, 1), (1, 2)] {
        driver.keyed_record_of(TP, Epoch(2), offset, Some(key));
    }
    assert_eq!(driver.start().offsets(), [1]);
    driver.finish(batch.id, Outcome::Done);
    assert_eq!(driver.start().offsets(), [0]);
}

#[test]
fn a_drain_waits_for_every_sub_lane_and_commits_no_unfinished_record() {
    let mut driver = by_key(&[1, 2, 3]);
    let batches = driver.started();
    driver.feed(Event::Revoke { tps: vec![TP] });
    driver.finish(batches[0].id, Outcome::Done);
    driver.finish(batches[2].id, Outcome::Done);
    let released = Action::Released { tps: vec![TP] };
    assert!(!driver.has(&released), "one still runs");
    driver.finish(batches[1].id, Outcome::Failed);
    assert_eq!(driver.complete_commit(true), 1);
    assert!(driver.has(&released) && driver.started().is_empty());
}

#[test]
fn a_key_that_changed_its_sub_lane_waits_for_its_batch_of_an_old_epoch() {
    let mut driver = by_key(&[1, 17]);
    let first = driver.start();
    driver.finish_as(
        first.id,
        Outcome::Failed,
        BatchReport { retry_after: Some(Millis(60_000)), ..BatchReport::default() },
    );
    let moved = driver.start();
    assert_eq!(moved.offsets(), [1]);
    driver.feed(Event::Lost { tps: vec![TP] });
    driver.assign(TP, Epoch(2), Some(1), 1);
    driver.keyed_record_of(TP, Epoch(2), 1, Some(17));
    assert!(driver.started().is_empty());
    driver.finish(moved.id, Outcome::Cancelled);
    assert_eq!(driver.start().offsets(), [1]);
}

fn on_one_connection(order: Order, keys: impl IntoIterator<Item = u64>) -> TestDriver {
    let mut driver = TestDriver { order, ..TestDriver::new(Config { max_running: 1, ..Config::default() }) };
    driver.assign(TP, EPOCH, Some(0), 0);
    for (offset, key) in (0..).zip(keys) {
        driver.keyed_record_of(TP, EPOCH, offset, Some(key));
    }
    driver
}

fn run_next(driver: &mut TestDriver) -> LogBatch<i64> {
    let batch = driver.start();
    driver.finish(batch.id, Outcome::Done);
    batch
}

#[test]
fn keys_run_in_offset_order_until_one_would_starve() {
    let mut driver = on_one_connection(Order::Key, [1, 1, 1, 2, 1, 3, 2]);
    assert_eq!(offsets(&[(); 7].map(|()| run_next(&mut driver))), [0, 1, 2, 3, 4, 5, 6]);
    let mut driver = on_one_connection(Order::Key, [1; 500].into_iter().chain([2]));
    assert!(offsets(&[(); 70].map(|()| run_next(&mut driver))).contains(&500));
}

#[test]
fn a_batch_names_the_next_record_only_if_that_gets_its_connection() {
    let mut driver = on_one_connection(Order::Partition, [1; 6]);
    assert_eq!([(); 2].map(|()| run_next(&mut driver).next), [None, Some(2)]);
    let other = TopicPartition { partition: TP.partition + 1, ..TP };
    driver.assign(other, Epoch(9), Some(0), 0);
    for offset in 0..3 {
        driver.record_of(other, Epoch(9), offset);
    }
    assert_eq!([(); 3].map(|()| run_next(&mut driver).next), [Some(3), None, None]);
    let mut driver = on_one_connection(Order::Key, [1, 1, 2, 1, 1]);
    assert_eq!([(); 5].map(|()| run_next(&mut driver).next), [None, Some(2), Some(3), Some(4), None]);
    let mut driver = on_one_connection(Order::None, [1; 4]);
    assert_eq!([(); 3].map(|()| run_next(&mut driver).next), [None; 3]);
}
