//! What the limits on failing jobs spare a failing service and the healthy jobs.

mod harness;

use self::harness::Workload;
use super::queues::leasing;
use crate::Millis;
use crate::Outcome::{Done, Failed};
use crate::waiting::{DispatchOptions, Dispatcher, LeaseEnd, LeaseStep, Page};

const OUTAGE: Workload = Workload {
    jobs: 5_000,
    workers: 8,
    circuit_breaker: true,
    key: |_| None,
    submitted: |_| 0,
    call: |_, _| (10, Failed),
    duration: 60_000,
};

fn assert_few_calls(workload: Workload) {
    let calls = workload.run().calls;
    let retries = calls.iter().filter(|attempt| **attempt > 1).count();
    assert!(calls.len() < 1_000 && (1..=20).contains(&retries), "{} calls, {retries} retries", calls.len());
}

#[test]
fn a_failing_service_gets_few_calls() {
    assert_few_calls(OUTAGE);
}

#[test]
fn a_failing_key_gets_few_calls() {
    assert_few_calls(Workload { key: |_| Some(1), ..OUTAGE });
}

#[test]
fn healthy_jobs_pass_retries_that_time_out() {
    let workload = Workload {
        jobs: 2_390,
        circuit_breaker: false,
        submitted: |job| job.checked_sub(2_000).map_or(0, |healthy| 20_000 + u64::from(healthy) * 100),
        call: |now, job| match (job, now) {
            (2_000.., _) => (10, Done),
            (_, ..10_000) => (10, Failed),
            _ => (2_000, Failed),
        },
        ..OUTAGE
    };
    let history = workload.run();
    assert_eq!(history.latencies.values().filter(|latency| **latency <= 250).count(), 390);
    assert!(history.leases < history.calls.len() as u64 * 11 / 10, "{} leases", history.leases);
}

#[test]
fn a_lease_that_does_not_commit_is_followed_by_a_full_scan() {
    let mut dispatcher = Dispatcher::new(leasing(), DispatchOptions::default());
    dispatcher.set_backoff(Millis(60_000));
    dispatcher.request(1);
    let starts = [LeaseEnd::Committed, LeaseEnd::Failed, LeaseEnd::Committed].map(|end| {
        let mut lease = dispatcher.begin(Millis(0));
        let LeaseStep::Scan(scan) = lease.start() else { panic!("no scan") };
        drop(lease.scanned(scan, Page { now_micros: 10_000_000, ..Page::default() }, Millis(0)));
        dispatcher.end(Millis(0), lease, end);
        scan.after.micros
    });
    assert_eq!(starts, [0, 8_000_000, 0]);
}

#[test]
fn five_hundred_workers_stay_busy() {
    let workload = Workload { workers: 500, call: |_, _| (100, Done), duration: 1_100, ..OUTAGE };
    assert_eq!(workload.run().latencies.len(), 5_000);
}
