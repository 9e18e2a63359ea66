//! What the limits on failing jobs spare a failing service and the healthy jobs.

mod harness;

use std::cell::RefCell;

use self::harness::RerunKind::{self, Replay, Resubmission, Retry};
use self::harness::Workload;
use super::queues::leasing;
use crate::Outcome::{Done, Environment, Failed};
use crate::waiting::{
    DispatchOptions, Dispatcher, LeaseEnd, LeaseStep, LeasedRow, Page, ParkCause, ShareKey, TenantLimits,
};
use crate::{Millis, OrderKey, Outcome};

const OUTAGE: Workload = Workload {
    jobs: 5_000,
    workers: 8,
    poll: 200,
    gives_back_late: false,
    circuit_breaker: true,
    returns_as: Retry,
    key: |_| None,
    group: |_| None,
    submitted: &|_| 0,
    call: &|_, _| (10, Failed),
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
        submitted: &|job| job.checked_sub(2_000).map_or(0, |healthy| 20_000 + u64::from(healthy) * 100),
        call: &|now, job| match (job, now) {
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

/// An outage leaves 100 retries per worker, whose calls then succeed. Meanwhile as many new jobs arrive. Checks that each
/// side gets a third of the time that is left.
fn assert_backlogs_share_the_workers<const WORKERS: u32, const CALL: u64>(returns_as: RerunKind) {
    let history = Workload {
        jobs: 200 * WORKERS,
        workers: WORKERS as usize,
        poll: 200,
        gives_back_late: false,
        circuit_breaker: false,
        returns_as,
        key: |_| None,
        group: |_| None,
        submitted: &|job| if job < 100 * WORKERS { 0 } else { 5_000 + 10 * CALL },
        // The lengths differ, so that the workers do not finish together.
        call: &|now, job| {
            if now < 5_000 { (10, Failed) } else { (CALL + u64::from(job % 7) * CALL / 50, Done) }
        },
        duration: 5_000 + 70 * CALL,
    }
    .run();
    let old = history.latencies.range(..100 * WORKERS).filter(|(_, at)| **at > 5_000 + 10 * CALL).count();
    let new = history.latencies.range(100 * WORKERS..).count();
    assert!(
        old.min(new) >= 20 * WORKERS as usize,
        "{WORKERS} workers, {CALL} ms: {old} retries, {new} new jobs"
    );
}

fn assert_slow_calls_share_the_workers(returns_as: RerunKind) {
    assert_backlogs_share_the_workers::<1, 1_200>(returns_as);
    assert_backlogs_share_the_workers::<1, 10_000>(returns_as);
    assert_backlogs_share_the_workers::<2, 5_000>(returns_as);
    assert_backlogs_share_the_workers::<4, 10_000>(returns_as);
    assert_backlogs_share_the_workers::<20, 3_000>(returns_as);
}

#[test]
fn new_jobs_do_not_wait_for_a_backlog_of_retries() {
    assert_slow_calls_share_the_workers(Retry);
}

#[test]
fn scheduled_retries_do_not_wait_for_a_backlog_of_new_jobs() {
    assert_slow_calls_share_the_workers(Replay);
}

#[test]
fn resubmitted_jobs_do_not_wait_for_a_backlog_of_new_jobs() {
    assert_slow_calls_share_the_workers(Resubmission);
}

/// An outage leaves 100 retries in one group. As many new jobs follow, and all calls then take `CALL`.
fn serial_backlogs<const CALL: u64>(returns_as: RerunKind) -> Workload<'static> {
    Workload {
        jobs: 200,
        circuit_breaker: false,
        returns_as,
        group: |_| Some(OrderKey(0)),
        submitted: &|job| if job < 100 { 0 } else { 5_000 + 3 * CALL },
        call: &|now, _| if now < 5_000 { (10, Failed) } else { (CALL, Done) },
        duration: 5_000 + 60 * CALL,
        ..OUTAGE
    }
}

/// The calls end at each stage of a busy worker's cycle of leasing and giving back.
fn all_serial_backlogs() -> impl Iterator<Item = Workload<'static>> {
    [serial_backlogs::<1_500>, serial_backlogs::<4_500>, serial_backlogs::<6_000>, serial_backlogs::<30_000>]
        .into_iter()
        .flat_map(|workload| [Retry, Replay, Resubmission].map(workload))
}

#[test]
fn new_jobs_and_retries_share_a_group() {
    for (case, workload) in all_serial_backlogs().enumerate() {
        let applied = workload.run().latencies;
        let (old, new) = (applied.range(..100).count(), applied.range(100..).count());
        assert!(old.min(new) >= 20, "case {case}: {old} retries, {new} new jobs");
    }
}

#[test]
fn a_job_keeps_its_place_while_it_is_being_given_back() {
    let workload =
        Workload { jobs: 101, workers: 1, gives_back_late: true, ..serial_backlogs::<1_500>(Retry) };
    let latency = workload.run().latencies.get(&100).copied();
    assert!(latency.is_some_and(|latency| latency <= 6 * 1_500), "{latency:?}");
}

#[test]
fn new_jobs_use_the_slots_beside_a_group_of_retries() {
    for (case, workload) in all_serial_backlogs().enumerate() {
        let applied =
            Workload { group: |job| (job < 100).then_some(OrderKey(0)), ..workload }.run().latencies;
        assert_eq!(applied.range(100..).count(), 100, "case {case}");
    }
}

#[test]
fn new_jobs_and_retries_share_a_group_beside_another() {
    // The other group has half of the retries, or half of the new jobs.
    let groups: [fn(u32) -> _; 2] = [
        |job| Some(OrderKey((job < 100 && job % 2 == 1).into())),
        |job| Some(OrderKey((job >= 100 && job % 2 == 1).into())),
    ];
    let workloads =
        all_serial_backlogs().flat_map(|workload| groups.map(|group| Workload { group, ..workload }));
    for (case, workload) in workloads.enumerate() {
        let applied = Workload { key: |job| Some((job % 2 + 1).cast_signed()), ..workload }.run().latencies;
        let [old, new] = [0..100, 100..200].map(|jobs| {
            applied.range(jobs).filter(|(job, _)| (workload.group)(**job) == Some(OrderKey(0))).count()
        });
        assert!(old.min(new) >= 20, "case {case}: {old} retries, {new} new jobs");
    }
}

/// One job of a serial backlog fails with each of `failures`. The calls' length and the first lease's size decide when the
/// worker gives jobs back, so this tries many.
fn assert_retry_passes_its_groups_backlog(failures: &[Outcome]) {
    for took in (300..=2_000).step_by(100) {
        for (early, failing) in (1..=8).flat_map(|early| (0..4).map(move |failing| (early, failing))) {
            let outcomes = RefCell::new(failures.iter().copied());
            let workload = Workload {
                jobs: 200,
                poll: 2_000,
                group: |_| Some(OrderKey(0)),
                submitted: &|job| if job < early { 0 } else { 10 },
                call: &|_, job| {
                    (took, if job == failing { outcomes.borrow_mut().next().unwrap_or(Done) } else { Done })
                },
                duration: 5_000 + 15 * took,
                ..OUTAGE
            };
            assert!(
                workload.run().latencies.contains_key(&failing),
                "{took} ms, {early} early, job {failing}"
            );
        }
    }
}

#[test]
fn a_retry_does_not_wait_for_its_groups_backlog() {
    assert_retry_passes_its_groups_backlog(&[Failed]);
}

/// The worker keeps such a retry, and never gives it back.
#[test]
fn a_retry_after_a_database_error_does_not_wait_for_its_groups_backlog() {
    assert_retry_passes_its_groups_backlog(&[Failed, Environment]);
}

#[test]
fn a_returned_job_without_a_key_gets_the_next_lease() {
    let mut dispatcher = Dispatcher::new(leasing(), DispatchOptions::default());
    // Each of these queues its key, in case it has a successor.
    for key in [b"a", b"b"] {
        dispatcher.finished(LeasedRow { order_key: Some(key), was_tried: true, ..LeasedRow::default() });
    }
    dispatcher.returned(Millis(0), LeasedRow::default());
    dispatcher.request(1);
    assert_eq!(dispatcher.next_lease(Millis(0)).at, Millis(0));
    let mut lease = dispatcher.begin(Millis(0));
    let mut step = lease.start();
    while let LeaseStep::Scan(scan) = step {
        step = lease.scanned(scan, Page::default(), Millis(0));
    }
    let LeaseStep::Find(shares) = step else { panic!("no shares") };
    let untried: Vec<_> = shares.into_iter().filter(|share| !share.is_retry).map(|share| share.key).collect();
    assert_eq!(untried, [ShareKey::NONE]);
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
    let workload = Workload { workers: 500, call: &|_, _| (100, Done), duration: 1_100, ..OUTAGE };
    assert_eq!(workload.run().latencies.len(), 5_000);
}

#[test]
fn only_the_fifth_failing_tenant_counts_towards_the_consumers_park_limit() {
    let options =
        DispatchOptions { workers: 4, tenants: Some(TenantLimits::NONE), ..DispatchOptions::default() };
    let mut dispatcher = Dispatcher::new(leasing(), options);
    let row = |tenant: &'static str| LeasedRow { tenant: Some(tenant.as_bytes()), ..LeasedRow::default() };
    let park = |dispatcher: &mut Dispatcher, tenant| {
        dispatcher.park_report(row(tenant), ParkCause::Other, false).parked
    };
    let counted = ["a", "a", "b", "c", "d", "d", "e", "a"].map(|tenant| park(&mut dispatcher, tenant));
    assert_eq!(counted, [0, 0, 0, 0, 0, 0, 1, 1]);
    dispatcher.applied(Millis(0), row("f"), Millis(1));
    assert_eq!(park(&mut dispatcher, "a"), 0);
}
