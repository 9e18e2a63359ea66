//! Sub-lanes of one partition that share a batch.

use std::ops::Range;

use super::*;

/// Sets up one partition whose four keys have each finished a call of this duration.
fn keyed(connections: usize, call: u64) -> TestDriver {
    let mut driver = TestDriver {
        batch_size: 100,
        shares: true,
        order: Order::Key,
        handlers: Millis(call),
        ..TestDriver::new(Config { max_running: connections, ..Config::default() })
    };
    driver.assign(TP, EPOCH, Some(0), 0);
    for offset in 0..4 {
        fetch(&mut driver, EPOCH, offset..offset + 1);
        let batch = driver.start();
        driver.finish(batch.id, Outcome::Done);
    }
    driver
}

fn fetch(driver: &mut TestDriver, epoch: Epoch, offsets: Range<i64>) {
    let events = offsets.map(|offset| Event::Record {
        tp: TP,
        epoch,
        offset: Offset(offset),
        key: Some(OrderKey(offset.unsigned_abs() % 4)),
        bytes: 10,
        handle: offset,
    });
    driver.scheduler.step_all(driver.now, events, &mut driver.actions);
}

fn started(driver: &mut TestDriver) -> Vec<Vec<i64>> {
    driver.started().iter().map(|batch| batch.offsets()).collect()
}

#[test]
fn a_backlog_without_spare_connections_runs_in_offset_order() {
    let mut driver = keyed(1, 2);
    fetch(&mut driver, EPOCH, 4..300);
    let mut applied = Vec::new();
    while let Some(batch) = driver.started().pop() {
        assert_eq!(batch.ahead, OutOfOrderOffsets::default());
        applied.extend(batch.offsets());
        driver.finish(batch.id, Outcome::Done);
    }
    assert_eq!(applied, (4..300).collect::<Vec<_>>());
}

#[test]
fn keys_spread_over_free_connections_and_slow_calls_never_join() {
    for (connections, call, expected) in [
        (2, 2, vec![vec![4, 5], vec![6, 7]]),
        (8, 2, vec![vec![4], vec![5], vec![6], vec![7]]),
        (1, 10, vec![vec![4]]),
    ] {
        let mut driver = keyed(connections, call);
        fetch(&mut driver, EPOCH, 4..8);
        assert_eq!(started(&mut driver), expected);
    }
}

#[test]
fn after_a_slow_or_failed_batch_each_key_runs_by_itself_at_no_cost() {
    for outcome in [Outcome::Cancelled, Outcome::Failed, Outcome::Rejected, Outcome::Unknown] {
        let mut driver = keyed(1, 2);
        fetch(&mut driver, EPOCH, 4..12);
        let batch = driver.start();
        driver.after(1_000);
        assert!(driver.has(&Action::Cancel { batch: batch.id }));
        driver.finish(batch.id, outcome);
        for first in 4..8 {
            let batch = driver.start();
            assert_eq!((batch.offsets(), batch.attempt), (vec![first, first + 4], 1));
            driver.finish(batch.id, Outcome::Done);
        }
    }
}

#[test]
fn postponed_records_stay_with_their_keys() {
    let mut driver = keyed(1, 2);
    fetch(&mut driver, EPOCH, 4..12);
    let batch = driver.start();
    driver.finish_as(batch.id, Outcome::Done, BatchReport { postponed: 6, ..BatchReport::default() });
    assert_eq!(driver.start().offsets(), (6..12).collect::<Vec<_>>());
}

#[test]
fn a_new_epoch_waits_for_every_key_of_an_old_batch() {
    let mut driver = keyed(1, 2);
    fetch(&mut driver, EPOCH, 4..7);
    let batch = driver.start();
    driver.scheduler.config.max_running = 8;
    driver.feed(Event::Lost { tps: vec![TP] });
    driver.assign(TP, Epoch(2), Some(4), 4);
    fetch(&mut driver, Epoch(2), 4..8);
    assert_eq!(started(&mut driver), [[7]]);
    driver.finish(batch.id, Outcome::Cancelled);
    assert_eq!(started(&mut driver), [[4], [5], [6]]);
}

/// Runs 60 records with different keys on six partitions, and returns how many transactions they took.
fn burst(driver: &mut TestDriver, number: i64, call_micros: u64) -> usize {
    let events = (0..60).map(|index| {
        let offset = number * 10 + i64::from(index / 6);
        let key = Some(OrderKey(offset.unsigned_abs()));
        Event::Record {
            tp: tp(index % 6),
            epoch: EPOCH,
            offset: Offset(offset),
            key,
            bytes: 10,
            handle: offset,
        }
    });
    driver.scheduler.step_all(driver.now, events, &mut driver.actions);
    let (mut running, mut transactions) = (driver.started(), 0);
    while let Some(batch) = running.pop() {
        driver.handlers = Millis(batch.records().count() as u64 * call_micros / 1_000);
        driver.finish(batch.id, Outcome::Done);
        running.extend(driver.started());
        transactions += 1;
    }
    transactions
}

#[test]
fn keys_share_transactions_again_within_ten_bursts_of_a_slow_spell() {
    for slow in [5_000, 20_000] {
        let mut driver = TestDriver {
            batch_size: 500,
            shares: true,
            order: Order::Key,
            ..TestDriver::new(Config::default())
        };
        (0..6).for_each(|partition| driver.assign(tp(partition), EPOCH, Some(0), 0));
        let call_micros = |number| if number < 10 { slow } else { 50 };
        let transactions: Vec<_> =
            (0..30).map(|number| burst(&mut driver, number, call_micros(number))).collect();
        assert!(transactions[9] >= 8, "slow calls use every connection: {transactions:?}");
        assert!(transactions[19..].iter().all(|count| *count <= 6), "{transactions:?}");
    }
}
