//! How failures shape batches.

use super::harness::{Call, SOURCES, WORKLOAD, Workload};
use crate::Order;

const ONE_UNIT: Workload = Workload { order: Order::Partition, unit: |_| 0, ..WORKLOAD };

#[test]
fn a_message_behind_waiting_ones_runs_alone_and_is_no_failure() {
    let call = |now, message| if message == 210 && now < 20_000 { Call::IsBehind } else { Call::Works };
    for source in SOURCES {
        assert!(!Workload { call, duration: 10_000, ..ONE_UNIT }.run(source).is_retrying, "{source:?}");
        let history = Workload { call, ..ONE_UNIT }.run(source);
        let own: Vec<_> = history.attempts.iter().filter(|attempt| attempt.messages.contains(&210)).collect();
        assert!(own[0].messages.len() > 1 && own[2].at - own[0].at < 20, "{source:?}: {own:?}");
        assert!(
            own[1..].iter().all(|attempt| attempt.number == 1 && attempt.messages.len() == 1),
            "{source:?}"
        );
        assert!(own.len() < 100 && history.applied[&210] < 20_510, "{source:?}");
        let next = history.attempts.iter().find(|attempt| attempt.messages[0] == 211).unwrap();
        assert_eq!(next.messages.len(), 20, "{source:?}");
    }
}

#[test]
fn failures_of_single_messages_shrink_later_batches() {
    let workload = Workload {
        circuit_breaker: false,
        attempts: 1,
        sent: |message| message.min(100) * 100,
        call: |_, message| if message < 100 && message % 2 == 1 { Call::Fails } else { Call::Works },
        ..ONE_UNIT
    };
    for source in SOURCES {
        let history = workload.run(source);
        assert!(history.attempts.iter().any(|attempt| attempt.messages == [101]), "{source:?}");
    }
}

#[test]
fn an_outage_is_not_probed_with_batches() {
    let workload = Workload {
        unit: |message| if (300..310).contains(&message) { message } else { 0 },
        sent: |message| match message {
            ..300 => 0,
            300..310 => 1_000,
            _ => 2_000,
        },
        call: |_, message| if (300..310).contains(&message) { Call::Fails } else { Call::Works },
        ..ONE_UNIT
    };
    for source in SOURCES {
        let history = workload.run(source);
        assert!(history.attempts.iter().any(|attempt| attempt.messages == [311]), "{source:?}");
        assert_eq!(history.applied.len(), 390, "{source:?}");
    }
}
