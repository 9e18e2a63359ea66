use crate::queue::{
    Arrival, HoldLimits, QueueAction, QueueConfig, QueueEvent, QueueJob, QueueScheduler, Ticket,
};
use crate::{JobReport, Millis, OnFailure, OrderKey, Outcome, RetryPolicy};

fn scheduler(limits: HoldLimits) -> QueueScheduler {
    let config = QueueConfig {
        max_running: 3,
        batch: 20,
        max_messages: 1_000,
        max_bytes: 1 << 20,
        prefetch: Millis(250),
        refill_at: usize::MAX,
        retry: RetryPolicy { attempts: 3, on_failure: OnFailure::Park, parks_stuck: false },
        park_limit: None,
        pauses_at_limit: false,
        circuit_breaker: true,
        defer_after: None,
        drain: Millis(1_000),
        seed: 0,
        unix_time: Millis(0),
    };
    QueueScheduler::new(config, limits)
}

/// Returns the batches that an idle scheduler with three connections starts for 100 messages, once its batches have
/// reached their full size of 20.
fn concurrent_batches(unit: fn(u64) -> Option<OrderKey>) -> Vec<Vec<Ticket>> {
    let mut scheduler = scheduler(HoldLimits::default());
    let received = |first: u64| {
        let arrival = |n| (Ticket(n), Arrival { unit: unit(n), ..Arrival::default() });
        QueueEvent::Received((first..first + 100).map(arrival).collect())
    };
    let mut step = |event| {
        let actions = scheduler.step(Millis(0), event).into_iter();
        actions.filter_map(|action| if let QueueAction::Start(job) = action { Some(job) } else { None })
    };
    let mut running: Vec<_> = step(received(0)).collect();
    while let Some(QueueJob { id: job, .. }) = running.pop() {
        running.extend(step(QueueEvent::Finished {
            job,
            outcome: Outcome::Done,
            report: JobReport::default(),
        }));
    }
    step(received(100)).map(|job| job.tickets).collect()
}

fn sizes(batches: &[Vec<Ticket>]) -> Vec<usize> {
    batches.iter().map(Vec::len).collect()
}

#[test]
fn batches_share_the_units_so_that_every_connection_is_busy() {
    let batches = concurrent_batches(|n| Some(OrderKey(n % 6)));
    assert_eq!(sizes(&batches), [20, 20, 20]);
    for unit in 0..6 {
        let has_unit = |batch: &&Vec<Ticket>| batch.iter().any(|ticket| ticket.0 % 6 == unit);
        assert_eq!(batches.iter().filter(has_unit).count(), 1, "unit {unit} in {batches:?}");
    }
}

#[test]
fn a_single_unit_runs_one_full_batch_at_a_time() {
    assert_eq!(sizes(&concurrent_batches(|_| Some(OrderKey(0)))), [20]);
}

#[test]
fn unordered_messages_fill_every_batch() {
    assert_eq!(sizes(&concurrent_batches(|_| None)), [20, 20, 20]);
}

/// Returns whether an idle scheduler closes its source after a failed probe.
fn closes_in_an_outage(deliveries: Option<u32>) -> bool {
    let mut scheduler = scheduler(HoldLimits { hold: None, max_hold: Some(Millis(60_000)), deliveries });
    let events = [QueueEvent::Tick, QueueEvent::Probed(false), QueueEvent::Received(Vec::new())];
    let mut actions =
        (0..).zip(events).flat_map(|(step, event)| scheduler.step(Millis(step * 31_000), event));
    actions.any(|action| matches!(action, QueueAction::Close(_)))
}

#[test]
fn an_idle_worker_disconnects_in_an_outage_if_the_broker_counts_deliveries() {
    assert!(closes_in_an_outage(Some(5)));
    assert!(!closes_in_an_outage(None));
}

#[test]
fn a_redelivered_message_is_parked_if_another_attempt_would_outlast_its_hold() {
    let mut scheduler = scheduler(HoldLimits { max_hold: Some(Millis(60_000)), ..HoldLimits::default() });
    let mut step = |now, event| {
        let job = |action| if let QueueAction::Start(job) = action { Some(job) } else { None };
        scheduler.step(Millis(now), event).into_iter().find_map(job)
    };
    let arrival = Arrival { redelivered: true, ..Arrival::default() };
    let job = step(0, QueueEvent::Received(vec![(Ticket(0), arrival)])).expect("the message runs").id;
    let next =
        step(40_000, QueueEvent::Finished { job, outcome: Outcome::Failed, report: JobReport::default() });
    assert!(next.is_some_and(|job| job.park.is_some()));
}
