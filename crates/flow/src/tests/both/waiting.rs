//! Failing and waiting messages leave room for untried ones.

use super::harness::{Call, SOURCES, Source, WORKLOAD, Workload};
use crate::Order;

fn paths() -> impl Iterator<Item = (Source, Order)> {
    SOURCES
        .into_iter()
        .flat_map(|source| [Order::None, Order::Key, Order::Partition].map(|order| (source, order)))
}

/// Checks that every good message applies within `delay` of being published.
fn assert_good_messages_apply(workload: Workload, delay: u64) {
    for (source, order) in paths() {
        let history = Workload { order, ..workload }.run(source);
        for message in (0..workload.messages).filter(|message| (workload.call)(0, *message) == Call::Works) {
            let waited = history.applied.get(&message).map(|at| at - (workload.sent)(message));
            assert!(
                waited.is_some_and(|waited| waited <= delay),
                "{source:?}, {order:?}: {message} waited {waited:?}"
            );
        }
    }
}

#[test]
fn delayed_retries_do_not_stop_the_others() {
    let call = |_, message| if message % 5 == 0 { Call::RetriesLater } else { Call::Works };
    assert_good_messages_apply(Workload { call, ..WORKLOAD }, 1_000);
}

#[test]
fn messages_behind_waiting_ones_do_not_stop_the_others() {
    let call = |_, message| if message < 40 { Call::IsBehind } else { Call::Works };
    assert_good_messages_apply(Workload { call, duration: 5_000, ..WORKLOAD }, 4_000);
}

#[test]
fn an_open_breaker_reaches_a_good_message_behind_a_hundred_bad_ones() {
    let call = |_, message| if message < 100 { Call::Fails } else { Call::Works };
    assert_good_messages_apply(Workload { messages: 101, call, ..WORKLOAD }, 2_500);
}

#[test]
fn an_open_breaker_reaches_a_good_message_behind_a_full_buffer_of_bad_ones() {
    let call = |_, message| if message < 1_010 { Call::Fails } else { Call::Works };
    assert_good_messages_apply(Workload { messages: 1_011, call, ..WORKLOAD }, 25_000);
}

#[test]
fn a_blocked_unit_that_fills_the_buffer_makes_room() {
    let workload = Workload {
        messages: 2_501,
        unit: |message| u64::from(message % 500 == 0) * 16,
        call: |_, message| if message % 500 == 0 { Call::Works } else { Call::RetriesLater },
        ..WORKLOAD
    };
    for (source, order) in paths().filter(|(_, order)| *order != Order::None) {
        assert_eq!(Workload { order, ..workload }.run(source).applied.len(), 6, "{source:?}, {order:?}");
    }
}

#[test]
fn a_queue_with_one_unit_is_not_moved_to_the_database() {
    let workload = Workload {
        order: Order::Partition,
        messages: 2_000,
        unit: |_| 0,
        call: |_, _| Call::RetriesLater,
        ..WORKLOAD
    };
    for source in [Source::Pulled, Source::Pushed] {
        assert_eq!(workload.run(source).stored.len(), 0, "{source:?}");
    }
}

#[test]
fn a_total_outage_is_neither_hammered_nor_poured_into_the_database() {
    let outage = Workload { messages: 9_000, call: |_, _| Call::Fails, duration: 60_000, ..WORKLOAD };
    for workload in [outage, Workload { order: Order::Key, unit: |message| message % 10, ..outage }] {
        for source in SOURCES {
            let history = workload.run(source);
            let counts = (history.attempts.len(), history.stored.len(), history.parked);
            assert!(counts.0 < 2_200 && counts.1 <= 3_000 && counts.2 <= 1, "{source:?}: {counts:?}");
        }
    }
}

#[test]
fn keys_keep_their_order_through_an_outage() {
    let workload = Workload {
        order: Order::Key,
        unit: |message| message % 50,
        sent: |message| message * 50,
        call: |now, _| if now % 10_000 < 4_000 { Call::Fails } else { Call::Works },
        ..WORKLOAD
    };
    for source in SOURCES {
        let applied = workload.run(source).applied;
        assert_eq!(applied.len(), 400, "{source:?}");
        assert!((50..400).all(|message| applied[&(message - 50)] <= applied[&message]), "{source:?}");
    }
}

/// Eight messages keep timing out. The others arrive once each of those has been tried.
const SLOW_FAILURES: Workload = Workload {
    circuit_breaker: false,
    attempts: 100,
    sent: |message| if message < 8 { 0 } else { 170_000 + message * 500 },
    call: |_, message| if message < 8 { Call::TimesOut } else { Call::Works },
    duration: 400_000,
    ..WORKLOAD
};

#[test]
fn slow_retries_leave_slots_to_untried_messages() {
    assert_good_messages_apply(SLOW_FAILURES, 0);
}

#[test]
fn with_one_slot_an_untried_message_waits_for_one_retry_at_most() {
    assert_good_messages_apply(Workload { slots: 1, ..SLOW_FAILURES }, 10_100);
}

#[test]
fn a_backlog_does_not_starve_retries() {
    let call = |_, message| if message < 3 { Call::Fails } else { Call::Works };
    for (source, slots) in SOURCES.into_iter().flat_map(|source| [(source, 1), (source, 2)]) {
        let history = Workload { slots, messages: 9_000, call, duration: 200, ..WORKLOAD }.run(source);
        assert!(history.applied.len() < 8_000, "the backlog lasts");
        assert_eq!(
            history.attempts.iter().filter(|attempt| attempt.number == 2).count(),
            3,
            "{source:?}, {slots}"
        );
    }
}

#[test]
fn retries_that_succeed_get_every_slot() {
    let call = |now, _| if now < 10_000 { Call::Fails } else { Call::Works };
    for source in SOURCES {
        let history = Workload { messages: 100, call, ..WORKLOAD }.run(source);
        let at = history.applied[&50];
        assert_eq!(
            history.attempts.iter().filter(|attempt| attempt.at == at && attempt.number > 1).count(),
            4,
            "{source:?}"
        );
    }
}

#[test]
fn postponed_messages_use_no_attempt_and_do_not_stop_the_others() {
    let call = |now, message| if message % 5 == 0 && now < 15_000 { Call::Postpones } else { Call::Works };
    let workload = Workload { call, attempts: 1, duration: 60_000, ..WORKLOAD };
    assert_good_messages_apply(workload, 1_000);
    for (source, order) in paths() {
        let history = Workload { order, ..workload }.run(source);
        assert_eq!(
            (history.applied.len() + history.stored.len(), history.parked),
            (400, 0),
            "{source:?}, {order:?}"
        );
        assert!(history.attempts.iter().all(|attempt| attempt.number == 1), "{source:?}, {order:?}");
    }
}

#[test]
fn a_postponed_message_waits_for_its_delay_and_is_not_reported() {
    for (source, order) in paths() {
        let history = Workload { order, messages: 1, call: |_, _| Call::Postpones, ..WORKLOAD }.run(source);
        assert_eq!((history.attempts.len(), history.is_retrying), (3, false), "{source:?}, {order:?}");
    }
}

#[test]
fn a_postponement_ends_the_report_of_an_earlier_failure() {
    let call = |now, _| if now == 0 { Call::Fails } else { Call::Postpones };
    for (source, order) in paths() {
        assert!(
            !Workload { order, messages: 1, call, ..WORKLOAD }.run(source).is_retrying,
            "{source:?}, {order:?}"
        );
    }
}

#[test]
fn an_outage_is_noticed_even_if_all_unordered_messages_have_one_key() {
    let outage =
        Workload { messages: 9_000, unit: |_| 0, call: |_, _| Call::Fails, duration: 600_000, ..WORKLOAD };
    let history = outage.run(Source::Kafka);
    assert!(history.parked <= 510, "{}", history.parked);
    assert!(history.attempts.iter().filter(|attempt| attempt.at >= 540_000).count() <= 400);
}
