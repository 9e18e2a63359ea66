use crate::queue::{
    Arrival, HoldLimits, QueueAction, QueueBatch, QueueConfig, QueueEvent, QueueScheduler, Settlement, Ticket,
};
use crate::{BatchReport, Millis, OnFailure, Order, OrderKey, Outcome, RetryPolicy};

fn scheduler(limits: HoldLimits) -> QueueScheduler {
    ordered(Order::Partition, limits)
}

fn ordered(order: Order, limits: HoldLimits) -> QueueScheduler {
    QueueScheduler::new(config(order), limits)
}

pub(super) fn config(order: Order) -> QueueConfig {
    QueueConfig {
        max_running: 3,
        batch_size: 20,
        max_messages: 1_000,
        max_bytes: 1 << 20,
        prefetch: Millis(250),
        refill_at: usize::MAX,
        order,
        retry: RetryPolicy { attempts: 3, on_failure: OnFailure::Park, parks_stuck: false },
        park_limit: None,
        circuit_breaker: true,
        retries_parked: true,
        is_leased: false,
        chains: false,
        drain: Millis(1_000),
        seed: 0,
        unix_time: Millis(0),
    }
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
        actions.filter_map(|action| if let QueueAction::Start(batch) = action { Some(batch) } else { None })
    };
    let mut running: Vec<_> = step(received(0)).collect();
    while let Some(QueueBatch { id: batch, .. }) = running.pop() {
        running.extend(step(QueueEvent::Finished {
            batch,
            outcome: Outcome::Done,
            report: BatchReport::default(),
        }));
    }
    step(received(100)).map(|batch| batch.tickets).collect()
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
    let mut scheduler =
        scheduler(HoldLimits { max_hold: Some(Millis(60_000)), deliveries, ..HoldLimits::default() });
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
fn a_worker_without_a_database_returns_what_costs_no_delivery() {
    let mut scheduler = scheduler(HoldLimits::default());
    let batch = started(scheduler.step(Millis(0), received(0..2, Arrival::default())))[0].id;
    let mut step = |now, event| scheduler.step(Millis(now), event);
    step(0, QueueEvent::Finished { batch, outcome: Outcome::Environment, report: BatchReport::default() });
    assert!(!step(1_000, QueueEvent::Probed(false)).contains(&QueueAction::CancelReceive));
    assert!(step(11_000, QueueEvent::Probed(false)).contains(&QueueAction::CancelReceive));
}

#[test]
fn a_batch_on_another_server_closes_the_source_before_any_message_runs() {
    let mut scheduler = scheduler(HoldLimits::default());
    let batch = started(scheduler.step(Millis(0), received(0..2, Arrival::default())))[0].id;
    let report = BatchReport::default();
    let mut actions =
        scheduler.step(Millis(0), QueueEvent::Finished { batch, outcome: Outcome::WentBack, report });
    actions.extend(scheduler.step(Millis(5_000), QueueEvent::Received(Vec::new())));
    assert!(actions.contains(&QueueAction::Close(vec![Ticket(0), Ticket(1)])), "{actions:?}");
    assert_eq!(started(actions), []);
}

fn started(actions: Vec<QueueAction>) -> Vec<QueueBatch> {
    let batch = |action| if let QueueAction::Start(batch) = action { Some(batch) } else { None };
    actions.into_iter().filter_map(batch).collect()
}

/// Messages of one unit.
fn received(tickets: std::ops::Range<u64>, arrival: Arrival) -> QueueEvent {
    QueueEvent::Received(
        tickets.map(|n| (Ticket(n), Arrival { unit: Some(OrderKey(0)), ..arrival })).collect(),
    )
}

fn failed(batch: &QueueBatch, retry_after: u64) -> QueueEvent {
    let report = BatchReport { retry_after: Some(Millis(retry_after)), ..BatchReport::default() };
    QueueEvent::Finished { batch: batch.id, outcome: Outcome::Failed, report }
}

#[test]
fn a_message_is_stored_with_its_attempts_if_its_retry_would_outlast_its_hold() {
    let mut scheduler = scheduler(HoldLimits { max_hold: Some(Millis(60_000)), ..HoldLimits::default() });
    let first = started(scheduler.step(Millis(0), received(0..1, Arrival::default())));
    let next = started(scheduler.step(Millis(30_000), failed(&first[0], 5_000)));
    assert_eq!((next[0].store, next[0].attempt), (Some(Millis(5_000)), 1));
}

#[test]
fn a_message_is_stored_behind_its_predecessors_once_half_its_deliveries_are_spent() {
    for (deliveries, is_stored) in [(Some(10), false), (Some(11), true), (None, true)] {
        let mut scheduler = scheduler(HoldLimits { deliveries: Some(21), ..HoldLimits::default() });
        let first = started(scheduler.step(Millis(0), received(0..1, Arrival::default())));
        scheduler.step(Millis(0), failed(&first[0], 5_000));
        let arrival = Arrival { redelivered: true, deliveries, ..Arrival::default() };
        let next = started(scheduler.step(Millis(0), received(1..2, arrival)));
        assert_eq!(next.iter().any(|batch| batch.store.is_some() && batch.tickets == [Ticket(0)]), is_stored);
    }
}

#[test]
fn a_blocked_key_makes_room_for_the_others() {
    for (order, is_stored) in [(Order::Key, true), (Order::Partition, false)] {
        let mut scheduler = ordered(order, HoldLimits::default());
        let first = started(scheduler.step(Millis(0), received(0..16, Arrival::default())));
        let next = started(scheduler.step(Millis(0), failed(&first[0], 5_000)));
        assert_eq!(next.iter().any(|batch| batch.store.is_some()), is_stored);
    }
}

#[test]
fn the_prefetch_shrinks_for_large_messages_and_without_order_for_a_slow_handler() {
    let prefetch = |order, bytes| {
        let mut scheduler = ordered(order, HoldLimits { prefetch: Some(1_000), ..HoldLimits::default() });
        let actions = scheduler.step(Millis(0), received(0..20, Arrival { bytes, ..Arrival::default() }));
        actions
            .into_iter()
            .find_map(|action| if let QueueAction::Prefetch(n) = action { Some(n) } else { None })
    };
    assert_eq!(prefetch(Order::Partition, 100), None);
    assert_eq!(prefetch(Order::Partition, 1 << 16), Some(8));
    assert_eq!(prefetch(Order::None, 100), Some(16));
}

#[test]
fn a_rescue_lasts_until_its_store_succeeds() {
    let mut scheduler = scheduler(HoldLimits { deliveries: Some(5), ..HoldLimits::default() });
    let arrival = Arrival { redelivered: true, deliveries: Some(4), ..Arrival::default() };
    let batch = started(scheduler.step(Millis(0), received(0..1, arrival)))[0].id;
    let finished = |batch, outcome| QueueEvent::Finished { batch, outcome, report: BatchReport::default() };
    assert_eq!(started(scheduler.step(Millis(0), finished(batch, Outcome::Environment))), []);
    assert!(scheduler.is_rescuing());
    let mut retry = started(scheduler.step(Millis(5_000), QueueEvent::Tick));
    retry.extend(started(scheduler.step(Millis(5_000), QueueEvent::Probed(true))));
    scheduler.step(Millis(5_000), finished(retry[0].id, Outcome::Done));
    assert!(!scheduler.is_rescuing());
}

#[test]
fn a_suspect_waits_for_its_last_try_and_is_cleared_by_an_ordinary_failure() {
    let mut scheduler = scheduler(HoldLimits::default());
    let mut step = |now, event| started(scheduler.step(Millis(now), event));
    let batch = step(0, received(0..1, Arrival { redelivered: true, ..Arrival::default() }))[0].id;
    assert_eq!(step(0, QueueEvent::Suspected { batch, crashes: vec![2] }), []);
    let last = step(3_000, QueueEvent::Tick).remove(0);
    assert!(last.isolated);
    let report = BatchReport { in_handler: true, ..BatchReport::default() };
    step(3_000, QueueEvent::Finished { batch: last.id, outcome: Outcome::Failed, report });
    let retry = step(60_000, QueueEvent::Tick).remove(0);
    assert_eq!((retry.isolated, retry.crashes), (false, Some(0)));
}

/// Commits `running` and every batch that follows, and returns their tickets.
fn commit_all(scheduler: &mut QueueScheduler, mut running: Vec<QueueBatch>) -> Vec<Ticket> {
    let mut committed = Vec::new();
    while let Some(batch) = running.pop() {
        let done =
            QueueEvent::Finished { batch: batch.id, outcome: Outcome::Done, report: BatchReport::default() };
        running.extend(started(scheduler.step(Millis(0), done)));
        committed.extend(batch.tickets);
    }
    committed
}

#[test]
fn an_unordered_message_that_expired_while_waiting_is_not_started() {
    let mut scheduler = scheduler(HoldLimits { hold: Some(Millis(30_000)), ..HoldLimits::default() });
    let arrivals = (0..100).map(|n| (Ticket(n), Arrival::default())).collect();
    let running = started(scheduler.step(Millis(0), QueueEvent::Received(arrivals)));
    let actions = scheduler.step(Millis(0), QueueEvent::Extended(vec![(Ticket(99), Settlement::Expired)]));
    assert!(actions.contains(&QueueAction::Forget(Ticket(99))));
    let mut committed = commit_all(&mut scheduler, running);
    committed.sort();
    assert_eq!(committed, (0..99).map(Ticket).collect::<Vec<_>>());
}

#[test]
fn a_batch_that_fails_after_the_source_closed_does_not_form_again() {
    let mut scheduler = scheduler(HoldLimits::default());
    let running = started(scheduler.step(Millis(0), received(0..100, Arrival::default())));
    let acked = commit_all(&mut scheduler, running).into_iter().map(|ticket| (ticket, Settlement::Done));
    scheduler.step(Millis(0), QueueEvent::Acked(acked.collect()));
    let batch = started(scheduler.step(Millis(0), received(100..120, Arrival::default()))).remove(0);
    assert_eq!(batch.tickets.len(), 20);
    let mut step = |now, event| scheduler.step(Millis(now), event);
    step(0, QueueEvent::ReceiveFailed);
    assert!(step(2_000, QueueEvent::Tick).iter().any(|action| matches!(action, QueueAction::Close(_))));
    step(2_000, QueueEvent::Closed);
    step(3_000, failed(&batch, 0));
    step(60_000, QueueEvent::Probed(true));
    step(60_000, QueueEvent::Opened(Some(HoldLimits::default())));
    let again = received(120..140, Arrival { redelivered: true, ..Arrival::default() });
    assert_eq!(started(step(60_000, again))[0].tickets, [Ticket(120)]);
}

#[test]
fn parking_keeps_the_crash_count_for_later_deliveries() {
    let mut scheduler = scheduler(HoldLimits::default());
    let mut start = |event| {
        let mut actions = scheduler.step(Millis(0), event).into_iter();
        actions
            .find_map(|action| if let QueueAction::Start(batch) = action { Some(batch) } else { None })
            .unwrap()
    };
    let call =
        start(QueueEvent::Received(vec![(Ticket(1), Arrival { redelivered: true, ..Arrival::default() })]));
    let park = start(QueueEvent::Suspected { batch: call.id, crashes: vec![3] });
    assert_eq!(park.crashes_after(Outcome::Done, BatchReport::default()), 3);
}

pub(super) fn leasing() -> QueueConfig {
    QueueConfig { is_leased: true, ..config(Order::None) }
}

fn deferring() -> QueueScheduler {
    QueueScheduler::new(leasing(), HoldLimits::default())
}

#[test]
fn a_source_that_stores_attempts_takes_back_what_the_breaker_would_hold() {
    let mut scheduler = deferring();
    for message in 0..20 {
        let now = Millis(message * 100);
        let batch = started(scheduler.step(now, received(message..message + 1, Arrival::default())))[0].id;
        let actions = scheduler.step(
            now,
            QueueEvent::Finished { batch, outcome: Outcome::Failed, report: BatchReport::default() },
        );
        assert!(
            actions
                .iter()
                .any(|it| matches!(it, QueueAction::Defer { failures: 1, delay: Millis(1..=5_000), .. }))
        );
        let snapshot = scheduler.snapshot();
        assert_eq!((snapshot.messages, snapshot.is_circuit_open), (0, message >= 4));
    }
}

#[test]
fn what_such_a_source_skips_does_not_grow_batches() {
    for (outcome, limit) in [(Outcome::Skipped, 1), (Outcome::Done, 17)] {
        let mut scheduler = deferring();
        let batch = started(scheduler.step(Millis(0), received(0..1, Arrival::default())))[0].id;
        scheduler.step(Millis(0), QueueEvent::Finished { batch, outcome, report: BatchReport::default() });
        assert_eq!(scheduler.batch_limit(), limit);
    }
}

#[test]
fn a_small_batch_waits_while_statements_queue_for_a_cpu() {
    let mut scheduler = scheduler(HoldLimits::default());
    let one = |message| QueueEvent::Received(vec![(Ticket(message), Arrival::default())]);
    for message in 0..50 {
        let batch = started(scheduler.step(Millis(0), one(message)))[0].id;
        let round_trip = std::time::Duration::from_micros(if message == 0 { 100 } else { 3_000 });
        let report = BatchReport { round_trip, ..BatchReport::default() };
        scheduler.step(Millis(0), QueueEvent::Finished { batch, outcome: Outcome::Done, report });
    }
    assert_eq!([50, 51, 52].map(|message| started(scheduler.step(Millis(0), one(message))).len()), [1, 0, 0]);
    assert_eq!(scheduler.next_wakeup(), Some(Millis(10)));
    assert_eq!(started(scheduler.step(Millis(10), QueueEvent::Tick))[0].tickets, [Ticket(51), Ticket(52)]);
}

#[test]
fn a_group_runs_one_batch_at_a_time_and_passes_a_message_that_waits() {
    let mut scheduler = deferring();

    let batches = started(scheduler.step(Millis(0), group_of_three(false)));
    assert_eq!(batches.len(), 1);
    let report = BatchReport { in_handler: true, ..BatchReport::default() };
    let locked = QueueEvent::Finished { batch: batches[0].id, outcome: Outcome::Environment, report };
    let next: Vec<_> =
        started(scheduler.step(Millis(1), locked)).into_iter().map(|batch| batch.tickets).collect();
    assert_eq!(next, [[Ticket(1)]]);
}

#[test]
fn a_message_whose_call_was_cancelled_in_a_batch_reruns_alone() {
    let mut scheduler = deferring();
    let mut batches = started(
        scheduler.step(Millis(0), received(0..5, Arrival { unit: Some(OrderKey(1)), ..Arrival::default() })),
    );
    for (outcome, culprit, next) in [(Outcome::Done, None, 4), (Outcome::Cancelled, Some(0), 1)] {
        let report = BatchReport { culprit, ..BatchReport::default() };
        batches = started(
            scheduler.step(Millis(0), QueueEvent::Finished { batch: batches[0].id, outcome, report }),
        );
        assert_eq!(batches[0].tickets.len(), next);
    }
}

#[test]
fn a_failed_replay_is_parked_at_once_even_in_an_outage() {
    let (mut scheduler, outcome, report) = (deferring(), Outcome::Failed, BatchReport::default());
    for number in 0..10 {
        run_one(&mut scheduler, number, number, (outcome, report));
    }
    let mut start = |event| started(scheduler.step(Millis(1_000), event)).remove(0);
    let batch = start(received(10..11, Arrival { is_replay: true, ..Arrival::default() })).id;
    assert!(start(QueueEvent::Finished { batch, outcome, report }).park.is_some());
}

fn group_of_three(is_failing: bool) -> QueueEvent {
    let arrival = Arrival { group: Some(OrderKey(1)), is_failing, ..Arrival::default() };
    QueueEvent::Received((0..3).map(|n| (Ticket(n), arrival)).collect())
}

#[test]
fn failing_retries_leave_their_unit_free_most_of_the_time() {
    let mut scheduler = deferring();
    let mut batches = started(scheduler.step(Millis(0), group_of_three(true)));
    for outcome in [Outcome::Rejected, Outcome::Done] {
        batches = started(scheduler.step(
            Millis(10),
            QueueEvent::Finished { batch: batches[0].id, outcome, report: BatchReport::default() },
        ));
    }
    assert_eq!((batches.len(), scheduler.next_wakeup()), (0, Some(Millis(40))));
    assert_eq!(started(scheduler.step(Millis(40), QueueEvent::Tick)).len(), 1);
}

/// Runs one message with this key, and returns the actions that follow from its result.
fn run_one(
    scheduler: &mut QueueScheduler,
    number: u64,
    key: u64,
    end: (Outcome, BatchReport),
) -> Vec<QueueAction> {
    let (now, arrival) = (Millis(number * 100), Arrival { key: Some(OrderKey(key)), ..Arrival::default() });
    let batch = started(scheduler.step(now, received(number..number + 1, arrival)))[0].id;
    scheduler.step(now, QueueEvent::Finished { batch, outcome: end.0, report: end.1 })
}

#[test]
fn one_key_neither_opens_the_breaker_nor_reaches_the_park_limit() {
    let parked = (Outcome::Done, BatchReport { parked: 1, ..BatchReport::default() });
    for (end, action, enough) in [
        ((Outcome::Failed, BatchReport::default()), QueueAction::Circuit { is_open: true }, 5),
        (parked, QueueAction::Slowed(true), 2),
    ] {
        for keys in [1, 2, 4, 5, 300] {
            let config = QueueConfig { is_leased: true, park_limit: Some(100), ..config(Order::None) };
            let mut scheduler = QueueScheduler::new(config, HoldLimits::default());
            let trips =
                (0..300).any(|number| run_one(&mut scheduler, number, number % keys, end).contains(&action));
            assert_eq!(trips, keys >= enough, "{keys} keys: {action:?}");
        }
    }
}

#[test]
fn an_open_breaker_is_reported_only_while_no_call_succeeds() {
    let mut scheduler = deferring();
    for number in 0..10 {
        run_one(&mut scheduler, number, number, (Outcome::Failed, BatchReport::default()));
    }
    assert!(scheduler.snapshot().is_circuit_open);
    run_one(&mut scheduler, 10, 10, (Outcome::Done, BatchReport { applied: 1, ..BatchReport::default() }));
    assert!(!scheduler.snapshot().is_circuit_open);
    // The failed ones were cancelled, and a slow call is running.
    scheduler.step(Millis(100_000), received(11..12, Arrival::default()));
    assert!(!scheduler.snapshot().is_circuit_open);
}

#[test]
fn a_busy_worker_gives_back_what_it_has_not_started() {
    let config = QueueConfig { max_running: 1, ..leasing() };
    let mut scheduler = QueueScheduler::new(config, HoldLimits::default());
    for message in 100..110 {
        let batch =
            started(scheduler.step(Millis(0), received(message..message + 1, Arrival::default())))[0].id;
        scheduler.step(
            Millis(0),
            QueueEvent::Finished { batch, outcome: Outcome::Done, report: BatchReport::default() },
        );
    }
    let unordered = |tickets: std::ops::Range<u64>| {
        QueueEvent::Received(tickets.map(|ticket| (Ticket(ticket), Arrival::default())).collect())
    };
    scheduler.step(Millis(0), unordered(0..1));
    scheduler.step(Millis(0), unordered(1..100));
    assert_eq!(scheduler.next_wakeup(), Some(Millis(1_000)));
    assert_eq!(
        scheduler.step(Millis(1_000), QueueEvent::Tick),
        [QueueAction::GiveBack((1..100).map(Ticket).collect())]
    );
}

#[test]
fn a_long_grace_period_keeps_no_unstarted_message() {
    let config = QueueConfig { max_running: 1, ..leasing() };
    let mut scheduler =
        QueueScheduler::new(QueueConfig { drain: Millis(600_000), ..config }, HoldLimits::default());
    for ticket in [0, 1] {
        scheduler.step(Millis(0), QueueEvent::Received(vec![(Ticket(ticket), Arrival::default())]));
    }
    scheduler.step(Millis(1), QueueEvent::Drain);
    assert_eq!(scheduler.step(Millis(1_000), QueueEvent::Tick), [QueueAction::GiveBack(vec![Ticket(1)])]);
}

#[test]
fn a_slow_key_does_not_keep_its_place() {
    let mut scheduler = deferring();
    let chain = Arrival { unit: Some(OrderKey(1)), ..Arrival::default() };
    let batch = started(scheduler.step(Millis(0), received(0..3, chain)))[0].id;
    // Closing the running message leases its successor, so that stays until then.
    assert!(
        !scheduler
            .step(Millis(1_500), QueueEvent::Tick)
            .iter()
            .any(|it| matches!(it, QueueAction::GiveBack(_)))
    );
    let done = QueueEvent::Finished { batch, outcome: Outcome::Done, report: BatchReport::default() };
    assert!(scheduler.step(Millis(2_000), done).contains(&QueueAction::GiveBack(vec![Ticket(1), Ticket(2)])));
}

#[test]
fn postponements_shrink_batches() {
    let mut scheduler = deferring();
    let done = |batch| QueueEvent::Finished { batch, outcome: Outcome::Done, report: BatchReport::default() };
    let mut batch = started(scheduler.step(Millis(0), received(0..1_000, Arrival::default()))).remove(0);
    for _ in 0..3 {
        batch = started(scheduler.step(Millis(0), done(batch.id))).remove(0);
    }
    assert_eq!(batch.tickets.len(), 20);
    let mut claimed = 0;
    for _ in 0..300 {
        claimed += batch.tickets.len();
        let report = BatchReport { is_postponed: true, culprit: Some(0), ..BatchReport::default() };
        let outcome = if batch.tickets.len() == 1 { Outcome::Skipped } else { Outcome::Cancelled };
        batch = started(scheduler.step(Millis(0), QueueEvent::Finished { batch: batch.id, outcome, report }))
            .remove(0);
    }
    assert!(claimed < 600, "{claimed} keys were claimed");
}

#[test]
fn waiting_behind_a_stored_message_is_reported_if_that_has_failed() {
    let mut scheduler = scheduler(HoldLimits::default());
    let mut event = received(0..1, Arrival::default());
    for (now, is_behind_failed, since) in
        [(0, false, None), (1_000, true, Some(1_000)), (2_000, true, Some(1_000)), (3_000, false, None)]
    {
        let batch =
            started(scheduler.step(Millis(now), std::mem::replace(&mut event, QueueEvent::Tick)))[0].id;
        let report = BatchReport { is_behind_stored: true, is_behind_failed, ..BatchReport::default() };
        scheduler.step(Millis(now), QueueEvent::Finished { batch, outcome: Outcome::Cancelled, report });
        assert_eq!(scheduler.snapshot().retrying.map(|(since, _)| since.0), since);
    }
}

#[test]
fn two_failing_keys_beside_a_healthy_one_open_no_breaker() {
    let mut scheduler = deferring();
    for number in 0..60 {
        let outcome = if number % 3 == 0 { Outcome::Done } else { Outcome::Failed };
        let report = BatchReport { applied: usize::from(outcome == Outcome::Done), ..BatchReport::default() };
        let actions = run_one(&mut scheduler, number, number % 3, (outcome, report));
        assert!(!actions.contains(&QueueAction::Circuit { is_open: true }), "{number}");
    }
}
