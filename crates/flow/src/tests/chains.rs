//! A batch announces the message that follows it, so that its commit can claim that one.

use std::collections::VecDeque;

use super::queues::config;
use super::*;
use crate::queue::{
    Arrival, HoldLimits, QueueAction, QueueBatch, QueueConfig, QueueEvent, QueueScheduler, Ticket,
};

struct Queue {
    scheduler: QueueScheduler,
    now: Millis,
    running: VecDeque<QueueBatch>,
}

impl Queue {
    fn new(slots: usize, arrivals: impl IntoIterator<Item = Arrival>) -> Self {
        let config = QueueConfig { max_running: slots, batch_size: 1, chains: true, ..config(Order::Key) };
        let scheduler = QueueScheduler::new(config, HoldLimits::default());
        let mut queue = Self { scheduler, now: Millis(0), running: VecDeque::new() };
        queue.step(QueueEvent::Received((0..).map(Ticket).zip(arrivals).collect()));
        queue
    }

    fn step(&mut self, event: QueueEvent) {
        for action in self.scheduler.step(self.now, event) {
            if let QueueAction::Start(batch) = action {
                self.running.push_back(batch);
            }
        }
    }

    /// Ends the running batch with this index, and returns it.
    fn finish(&mut self, index: usize, outcome: Outcome) -> QueueBatch {
        let batch = self.running.remove(index).expect("it is running");
        self.step(QueueEvent::Finished { batch: batch.id, outcome, report: BatchReport::default() });
        batch
    }

    fn newest(&self) -> Option<Ticket> {
        self.running.back().map(|batch| batch.tickets[0])
    }
}

fn in_unit(unit: u64) -> Arrival {
    Arrival { unit: Some(OrderKey(unit)), ..Arrival::default() }
}

#[test]
fn one_slot_announces_each_message_and_keeps_the_order_of_arrival() {
    for units in [1, 3, 20] {
        let mut queue = Queue::new(1, (0..20).map(|message| in_unit(message % units)));
        for message in 0..20 {
            let batch = queue.finish(0, Outcome::Done);
            assert_eq!(batch.tickets, [Ticket(message)]);
            assert_eq!(batch.next, (message < 19).then_some(Ticket(message + 1)));
        }
    }
}

#[test]
fn a_slot_starts_the_message_that_its_batch_announced_whichever_ends_first() {
    let mut queue = Queue::new(4, [Arrival::default(); 100]);
    for round in 0..80 {
        let next = queue.finish(round * 7 % 4, Outcome::Done).next;
        assert!(next.is_some());
        assert_eq!(queue.newest(), next);
    }
}

#[test]
fn a_slow_batch_delays_the_message_that_it_announced_only_briefly() {
    let mut queue = Queue::new(2, [Arrival::default(); 100]);
    let announced = queue.running[0].next;
    queue.finish(1, Outcome::Done);
    assert_ne!(queue.newest(), announced);
    queue.now = MAX_CHAIN;
    queue.finish(1, Outcome::Done);
    assert_eq!(queue.newest(), announced);
}

#[test]
fn no_slot_stays_idle_for_an_announcement() {
    let mut queue = Queue::new(2, [Arrival::default(); 8]);
    assert!(queue.running[0].next.is_some());
    for _ in 0..6 {
        queue.finish(1, Outcome::Done);
        assert_eq!(queue.running.len(), 2);
    }
}

#[test]
fn a_message_that_needs_care_is_not_announced() {
    let plain = Arrival::default();
    for other in [
        Arrival { redelivered: true, ..plain },
        Arrival { malformed: true, ..plain },
        Arrival { was_tried: true, ..plain },
        Arrival { failures: 1, ..plain },
    ] {
        assert_eq!(Queue::new(1, [plain, other]).running[0].next, None, "{other:?}");
    }
}

#[test]
fn a_failure_keeps_the_announced_message_of_its_unit_waiting() {
    let mut queue = Queue::new(1, [in_unit(0); 2]);
    assert_eq!(queue.finish(0, Outcome::Failed).next, Some(Ticket(1)));
    assert_ne!(queue.newest(), Some(Ticket(1)));
}

/// Assigns partitions that have 400 records each, with 16 keys.
fn backlogs(slots: usize, partitions: i32) -> TestDriver {
    let mut driver = TestDriver {
        order: Order::Key,
        ..TestDriver::new(Config { max_running: slots, ..Config::default() })
    };
    for partition in 0..partitions {
        driver.assign(tp(partition), EPOCH, Some(0), 0);
        for offset in 0..400 {
            driver.keyed_record_of(tp(partition), EPOCH, offset, Some(offset.unsigned_abs() % 16));
        }
    }
    driver
}

#[test]
fn partitions_with_many_keys_share_the_slots_and_then_keep_them() {
    let mut driver = backlogs(6, 2);
    let mut running = driver.started();
    for round in 0..300 {
        let ended = running.remove(round * 5 % 4);
        driver.finish(ended.id, Outcome::Done);
        let started = driver.start();
        if round > 30 {
            assert_eq!((started.tp, Some(started.offsets()[0])), (ended.tp, ended.next));
            assert_eq!(running.iter().filter(|batch| batch.tp == started.tp).count(), 2);
        }
        running.push(started);
    }
}

#[test]
fn a_partition_without_a_slot_gets_one_despite_an_announcement() {
    let mut driver = backlogs(2, 1);
    let mut running = VecDeque::from(driver.started());
    let mut next = |driver: &mut TestDriver| {
        driver.finish(running.pop_front().expect("two run").id, Outcome::Done);
        running.push_back(driver.start());
        (running[1].tp, running[1].next)
    };
    assert!([(); 2].map(|()| next(&mut driver)).iter().all(|(_, next)| next.is_some()));
    driver.assign(tp(1), EPOCH, Some(0), 0);
    driver.record_of(tp(1), EPOCH, 0);
    assert!([(); 2].map(|()| next(&mut driver).0).contains(&tp(1)));
}
