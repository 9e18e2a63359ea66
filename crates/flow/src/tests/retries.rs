use super::*;

#[test]
fn failing_record_keeps_its_place_and_is_parked_after_its_attempts() {
    let mut driver = TestDriver::assigned();
    driver.record(0);
    driver.record(1);
    let first = driver.start();
    driver.finish(first.id, Outcome::Failed);
    assert!(driver.started().is_empty(), "nothing overtakes it");
    driver.sleep();
    let second = driver.start();
    assert_eq!((second.offsets(), second.attempt, second.task), (vec![0], 2, TransactionTask::Apply));
    driver.finish(second.id, Outcome::Failed);
    let parked = driver.start();
    assert_eq!((parked.offsets(), parked.attempt, parked.task), (vec![0], 2, TransactionTask::Park));
    driver.finish(parked.id, Outcome::Done);
    let next = driver.start();
    assert_eq!((next.offsets(), next.attempt, next.task), (vec![1], 1, TransactionTask::Apply));
}

#[test]
fn rejected_record_is_parked_at_once() {
    let mut driver = TestDriver::assigned();
    driver.record(0);
    let batch = driver.start();
    driver.finish(batch.id, Outcome::Rejected);
    assert_eq!(driver.start().task, TransactionTask::Park);
}

#[test]
fn neither_the_environment_nor_an_unknown_commit_is_an_attempt() {
    let mut driver = TestDriver::assigned();
    driver.record(0);
    for outcome in [Outcome::Environment, Outcome::Unknown, Outcome::Cancelled].repeat(10) {
        let batch = driver.start();
        assert_eq!((batch.attempt, batch.task), (1, TransactionTask::Apply));
        driver.finish(batch.id, outcome);
        while driver.scheduler.snapshot().running == 0 {
            driver.sleep();
        }
    }
}

#[test]
fn failed_parking_is_retried_indefinitely() {
    let mut driver = TestDriver::assigned();
    driver.record(0);
    let batch = driver.start();
    driver.finish(batch.id, Outcome::Rejected);
    for outcome in [Outcome::Failed, Outcome::Rejected, Outcome::Environment, Outcome::Unknown].repeat(3) {
        let batch = driver.start();
        assert_eq!((batch.attempt, batch.task), (1, TransactionTask::Park));
        driver.finish(batch.id, outcome);
        while driver.scheduler.snapshot().running == 0 {
            driver.sleep();
        }
    }
}

#[test]
fn unknown_commit_is_retried_soon() {
    let mut driver = TestDriver::assigned();
    driver.record(0);
    let batch = driver.start();
    driver.finish(batch.id, Outcome::Unknown);
    assert!(driver.sleep() <= Millis(50));
    assert_eq!(driver.start().offsets(), [0]);
}

#[test]
fn transaction_ended_by_its_handler_is_never_rerun() {
    let mut driver = TestDriver::assigned();
    driver.record(0);
    let batch = driver.start();
    driver.finish(batch.id, Outcome::TransactionEnded);
    let reason = StopReason::TransactionEnded { tp: TP, offset: Offset(0) };
    assert!(driver.has(&Action::Stop { reason }));
    assert!(driver.has(&Action::Released { tps: vec![TP] }));
    assert!(driver.has(&Action::Finished));
    assert!(driver.started().is_empty() && driver.commits().is_empty());
}

/// Sets up a scheduler whose only handler has this failure policy.
fn failing_permanently(on_failure: OnFailure) -> TestDriver {
    let mut driver = TestDriver::new(Config::default());
    driver.on_failure = on_failure;
    driver.assign(TP, EPOCH, Some(0), 0);
    driver.complete_commit(true);
    driver.record(0);
    driver.record(1);
    driver
}

#[test]
fn a_blocking_record_is_retried_indefinitely_and_never_overtaken() {
    let mut driver = failing_permanently(OnFailure::Block);
    let mut last = Millis(0);
    for attempt in 1..30 {
        let batch = driver.start();
        assert_eq!((batch.offsets(), batch.attempt, batch.task), (vec![0], attempt, TransactionTask::Apply));
        let outcome = if attempt % 2 == 0 { Outcome::Failed } else { Outcome::Rejected };
        driver.finish(batch.id, outcome);
        assert!(driver.started().is_empty(), "back-off comes first");
        let before = driver.now;
        while driver.scheduler.snapshot().running == 0 {
            driver.sleep();
        }
        last = Millis(driver.now.0 - before.0);
    }
    assert!((Millis(15_000)..=Millis(30_000)).contains(&last), "{last:?}");
    let batch = driver.start();
    driver.finish(batch.id, Outcome::Done);
    assert_eq!(driver.start().offsets(), [1]);
}

#[test]
fn a_record_that_stops_its_worker_is_neither_parked_nor_passed() {
    for outcome in [Outcome::Failed, Outcome::Rejected] {
        let mut driver = failing_permanently(OnFailure::Stop);
        let mut batch = driver.start();
        if outcome == Outcome::Failed {
            driver.finish(batch.id, outcome);
            driver.sleep();
            batch = driver.start();
        }
        driver.finish(batch.id, outcome);
        let reason = StopReason::GivenUp { tp: TP, offset: Offset(0) };
        assert!(driver.has(&Action::Stop { reason }));
        assert!(driver.has(&Action::Finished));
        assert!(driver.started().is_empty() && driver.commits().is_empty());
    }
}

#[test]
fn a_requested_retry_delay_is_used() {
    let mut driver = TestDriver::assigned();
    driver.record(0);
    let batch = driver.start();
    let retry_after = Some(Millis(3_600_000));
    driver.finish_as(batch.id, Outcome::Failed, BatchReport { retry_after, ..BatchReport::default() });
    let mut waited = 0;
    while driver.scheduler.snapshot().running == 0 {
        waited += driver.sleep().0;
    }
    assert_eq!(waited, 3_600_000);
    let batch = driver.start();
    assert_eq!((batch.attempt, batch.task), (2, TransactionTask::Apply), "it counts as an attempt");
}

#[test]
fn the_park_limit_slows_the_handler_until_a_record_applies() {
    let mut driver = TestDriver::new(Config::default());
    (driver.park_limit, driver.batch_size) = (Some(3), 10);
    driver.assign(TP, EPOCH, Some(0), 0);
    driver.complete_commit(true);
    for offset in 0..3 {
        driver.record(offset);
        let batch = driver.start();
        assert_eq!(batch.offsets(), [offset]);
        driver.finish_as(batch.id, Outcome::Done, BatchReport { parked: 1, ..BatchReport::default() });
    }
    assert!(driver.has(&Action::Slowed { topic: TP.topic, is_slowed: true }));
    driver.record(3);
    assert!(driver.started().is_empty());
    driver.sleep();
    assert_eq!(driver.complete_commit(true), 3, "what is parked is not read again");
    (4..9).for_each(|offset| driver.record(offset));
    for (minute, report) in [(1, (1, 0)), (2, (0, 1))] {
        let batch = next_start(&mut driver);
        assert_eq!((driver.now, batch.records.len()), (Millis(minute * 60_000), 1));
        assert!(!driver.scheduler.snapshot().circuit_open.is_empty());
        let (parked, applied) = report;
        driver.finish_as(batch.id, Outcome::Done, BatchReport { applied, parked, ..BatchReport::default() });
    }
    assert!(driver.has(&Action::Slowed { topic: TP.topic, is_slowed: false }));
    assert!(!driver.started().is_empty() && driver.scheduler.snapshot().circuit_open.is_empty());
}

#[test]
fn blocked_records_do_not_affect_the_park_limit() {
    let mut driver = TestDriver::new(Config::default());
    (driver.park_limit, driver.batch_size) = (Some(3), 1);
    driver.assign(TP, EPOCH, Some(0), 0);
    for offset in 0..21 {
        driver.record(offset);
        let batch = driver.start();
        let (parked, blocked) = if offset % 10 == 0 { (1, 0) } else { (0, 1) };
        driver.finish_as(batch.id, Outcome::Done, BatchReport { parked, blocked, ..BatchReport::default() });
    }
    assert!(driver.has(&Action::Slowed { topic: TP.topic, is_slowed: true }));
}

/// Advances the clock until a batch starts, and returns it.
fn next_start(driver: &mut TestDriver) -> LogBatch<i64> {
    loop {
        if let Some(batch) = driver.started().pop() {
            return batch;
        }
        driver.sleep();
    }
}

fn stuck(driver: &TestDriver) -> Option<Offset> {
    driver.scheduler.snapshot().partitions[0].lane.sub_lanes[0].stuck
}

/// Reports database failures inside the handler until the record is flagged as stuck, and returns their number.
fn fails_alone(driver: &mut TestDriver) -> usize {
    let fails = BatchReport { in_handler: true, ..BatchReport::default() };
    let noticed = (1..100).find(|_| {
        let batch = next_start(driver);
        driver.finish_as(batch.id, Outcome::Environment, fails);
        stuck(driver).is_some()
    });
    noticed.expect("it is noticed")
}

#[test]
fn a_stuck_record_is_reported_and_retried() {
    let mut driver = TestDriver::assigned();
    driver.record(0);
    assert_eq!((fails_alone(&mut driver), stuck(&driver)), (20, Some(Offset(0))));
    let batch = next_start(&mut driver);
    assert_eq!((batch.task, batch.attempt), (TransactionTask::Apply, 1));
    driver.finish(batch.id, Outcome::Done);
    assert_eq!(stuck(&driver), None);
}

#[test]
fn a_stuck_record_is_parked_if_configured() {
    let mut driver = TestDriver { parks_stuck: true, ..TestDriver::new(Config::default()) };
    driver.assign(TP, EPOCH, Some(0), 0);
    driver.record(0);
    assert_eq!(fails_alone(&mut driver), 20);
    assert_eq!(driver.start().task, TransactionTask::Park);
}

#[test]
fn an_outage_before_the_handler_makes_no_record_stuck() {
    let mut driver = TestDriver { parks_stuck: true, ..TestDriver::new(Config::default()) };
    driver.assign(TP, EPOCH, Some(0), 0);
    driver.record(0);
    for _ in 0..100 {
        let batch = next_start(&mut driver);
        assert_eq!(batch.task, TransactionTask::Apply);
        driver.finish(batch.id, Outcome::Environment);
    }
}

/// A partition's number of failing keys, and whether it also has the backlog of a good key.
type KeyMix = (i64, bool);

/// Returns the fewest calls that any key gets in the second half of a run under snapshot isolation.
fn fewest_calls(max_running: usize, partitions: &[KeyMix], failure_ms: u64, retry_ms: u64) -> u32 {
    let mut driver = TestDriver::new(Config { max_running, ..Config::default() });
    (driver.order, driver.on_failure) = (Order::Key, OnFailure::Block);
    let mut calls = std::collections::BTreeMap::new();
    for (partition, &(failing, has_backlog)) in (0..).zip(partitions) {
        driver.assign(tp(partition), EPOCH, Some(0), 0);
        for offset in 0..failing + 1_000 * i64::from(has_backlog) {
            let key = offset.min(failing);
            driver.keyed_record_of(tp(partition), EPOCH, offset, Some(key.unsigned_abs()));
            calls.insert((partition, key), 0);
        }
    }
    let report =
        BatchReport { uses_snapshot: true, retry_after: Some(Millis(retry_ms)), ..BatchReport::default() };
    let mut running = Vec::new();
    for now in 0..10_000 {
        for batch in driver.started() {
            let partition = batch.tp.partition;
            let (failing, _) = partitions[usize::try_from(partition).unwrap()];
            let key = batch.offsets()[0].min(failing);
            *calls.get_mut(&(partition, key)).unwrap() += u32::from(now >= 5_000);
            let (outcome, took) =
                if key == failing { (Outcome::Done, 10) } else { (Outcome::Failed, failure_ms) };
            running.push((now + took, batch.id, outcome));
        }
        driver.actions.clear();
        driver.after(1);
        for (_, batch, outcome) in running.extract_if(.., |(end, ..)| *end <= now).collect::<Vec<_>>() {
            driver.finish_as(batch, outcome, report);
        }
    }
    calls.into_values().min().unwrap()
}

#[test]
fn neither_retries_nor_untried_records_starve_in_a_snapshot_lane() {
    let (good, failing) = ((0, true), (1, false));
    let topics: [&[KeyMix]; 5] = [
        &[(3, true)],
        &[(3, true), failing],
        &[(3, true), failing, failing, failing, failing, failing],
        &[good, good, good, (2, true)],
        &[(2, true), good, (2, true), (3, true)],
    ];
    let mut starved = Vec::new();
    for partitions in topics {
        for slots in [1, 2, 3, 4, 8] {
            for (failure_ms, retry_ms) in [(37, 1), (37, 20), (10, 20)] {
                let calls = fewest_calls(slots, partitions, failure_ms, retry_ms);
                starved.extend((calls < 5).then_some((calls, slots, partitions, failure_ms, retry_ms)));
            }
        }
    }
    assert_eq!(starved, []);
}

#[test]
fn a_retry_that_waits_for_its_snapshot_lane_lets_others_pass() {
    let mut driver = TestDriver { order: Order::Key, ..TestDriver::new(Config::default()) };
    let report = |delay| BatchReport {
        uses_snapshot: true,
        retry_after: Some(Millis(delay)),
        ..BatchReport::default()
    };
    for (partition, delay) in [(0, 10), (1, 20)] {
        driver.assign(tp(partition), EPOCH, Some(0), 0);
        driver.keyed_record_of(tp(partition), EPOCH, 0, Some(0));
        let batch = driver.start();
        driver.finish_as(batch.id, Outcome::Failed, report(delay));
    }
    driver.keyed_record_of(tp(0), EPOCH, 1, Some(1));
    let slow = driver.start();
    driver.after(10);
    assert!(driver.started().is_empty());
    driver.after(10);
    assert_eq!(driver.start().tp, tp(1));
    driver.finish(slow.id, Outcome::Done);
    let retry = driver.start();
    assert_eq!((retry.tp, retry.attempt), (tp(0), 2));
}

#[test]
fn a_snapshot_lanes_retries_hold_only_one_slot() {
    let config = Config { max_running: 4, ..Config::default() };
    let mut driver = TestDriver { order: Order::Key, ..TestDriver::new(config) };
    (0..4).for_each(|partition| driver.assign(tp(partition), EPOCH, Some(0), 0));
    // The first two retries take both retry slots, and the others queue in this order.
    for (delay, (partition, key)) in (1..).zip([(0, 0), (1, 0), (2, 0), (2, 1), (3, 0)]) {
        driver.keyed_record_of(tp(partition), EPOCH, key, Some(key.unsigned_abs()));
        let report =
            BatchReport { uses_snapshot: true, retry_after: Some(Millis(delay)), ..BatchReport::default() };
        let batch = driver.start();
        driver.finish_as(batch.id, Outcome::Failed, report);
    }
    (0..5).for_each(|_| driver.after(1));
    for batch in driver.started() {
        driver.finish(batch.id, Outcome::Environment);
    }
    let started: Vec<_> = driver.started().iter().map(|batch| batch.tp).collect();
    assert_eq!(started, [tp(2), tp(3)]);
}

#[test]
fn a_retry_behind_a_slow_snapshot_batch_reserves_one_slot() {
    let config = Config { max_running: 4, ..Config::default() };
    let mut driver = TestDriver { order: Order::Key, ..TestDriver::new(config) };
    // The first two retries take both retry slots, and the others queue.
    for (delay, partition) in (1..).zip(0..4) {
        driver.assign(tp(partition), EPOCH, Some(0), 0);
        driver.keyed_record_of(tp(partition), EPOCH, 0, Some(0));
        let report =
            BatchReport { uses_snapshot: true, retry_after: Some(Millis(delay)), ..BatchReport::default() };
        let batch = driver.start();
        driver.finish_as(batch.id, Outcome::Failed, report);
    }
    (0..4).for_each(|_| driver.after(1));
    let retries = driver.started();
    driver.keyed_record_of(tp(2), EPOCH, 1, Some(1));
    let slow = driver.start();
    driver.finish(retries[0].id, Outcome::Environment);
    assert!(driver.started().is_empty());
    driver.finish(retries[1].id, Outcome::Environment);
    assert_eq!(driver.start().tp, tp(3));
    driver.finish(slow.id, Outcome::Done);
    assert_eq!(driver.start().tp, tp(2));
}

#[test]
fn a_batch_of_an_earlier_epoch_gives_its_key_no_extra_shares() {
    let mut driver = TestDriver { order: Order::Key, ..TestDriver::new(Config::default()) };
    driver.assign(TP, EPOCH, Some(0), 0);
    (0..2).for_each(|offset| driver.keyed_record_of(TP, EPOCH, offset, Some(0)));
    let first = driver.start();
    driver.finish_as(first.id, Outcome::Done, BatchReport { uses_snapshot: true, ..BatchReport::default() });
    let mut batch = driver.start();
    driver.feed(Event::Lost { tps: vec![TP] });
    driver.assign(TP, Epoch(2), Some(2), 2);
    (2..10).for_each(|offset| driver.keyed_record_of(TP, Epoch(2), offset, Some(offset.unsigned_abs() % 2)));
    for offset in 2..10 {
        driver.finish(batch.id, Outcome::Done);
        batch = driver.start();
        assert_eq!(batch.offsets(), [offset]);
    }
}

#[test]
fn a_healthy_snapshot_lane_runs_while_failing_ones_are_throttled() {
    for delay in 0..4 {
        let mut driver = TestDriver::new(Config { max_running: 2, ..Config::default() });
        (driver.order, driver.on_failure, driver.circuit_breaker) = (Order::Key, OnFailure::Block, true);
        (0..3).for_each(|partition| driver.assign(tp(partition), EPOCH, Some(0), 0));
        for (offset, partition) in (0..500).flat_map(|offset| [(offset, 0), (offset, 1)]) {
            driver.keyed_record_of(tp(partition), EPOCH, offset, Some(offset.unsigned_abs()));
        }
        let report =
            BatchReport { uses_snapshot: true, retry_after: Some(Millis(600_000)), ..BatchReport::default() };
        let mut running = driver.started();
        let mut fail_oldest = |driver: &mut TestDriver| {
            driver.finish_as(running.remove(0).id, Outcome::Failed, report);
            driver.after(50);
            running.extend(driver.started());
            running.iter().any(|batch| batch.tp == tp(2))
        };
        for _ in 0..30 + delay {
            fail_oldest(&mut driver);
        }
        driver.keyed_record_of(tp(2), EPOCH, 0, Some(0));
        assert!((0..4).any(|_| fail_oldest(&mut driver)), "delay {delay}");
    }
}
