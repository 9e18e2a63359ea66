use proptest::prelude::*;

use super::*;

fn with_backlog(records: std::ops::Range<i64>) -> TestDriver {
    let mut driver = TestDriver { batch_size: 100, ..TestDriver::new(Config::default()) };
    driver.assign(TP, EPOCH, Some(0), 0);
    driver.complete_commit(true);
    for offset in records {
        driver.record(offset);
    }
    driver
}

/// Like `with_backlog`, but the first record is done and the next batch is running.
fn with_running_batch(records: i64) -> (TestDriver, LogBatch<i64>) {
    let mut driver = with_backlog(0..records);
    let first = driver.start();
    driver.finish(first.id, Outcome::Done);
    let batch = driver.start();
    (driver, batch)
}

#[test]
fn a_backlog_is_batched_in_order() {
    let (mut driver, batch) = with_running_batch(10);
    assert_eq!(batch.offsets(), (1..10).collect::<Vec<_>>());
    assert_eq!((batch.watermark, batch.attempt, batch.task), (NextOffset(10), 1, TransactionTask::Apply));
    driver.finish(batch.id, Outcome::Done);
    driver.after(100);
    assert_eq!(driver.complete_commit(true), 10);
}

#[test]
fn a_single_record_starts_at_once() {
    let mut driver = with_backlog(0..1);
    assert_eq!(driver.start().offsets(), [0]);
}

#[test]
fn a_batch_watermark_excludes_later_records() {
    let (mut driver, batch) = with_running_batch(3);
    driver.record(3);
    driver.finish(batch.id, Outcome::Done);
    let next = driver.start();
    assert_eq!((next.offsets(), next.watermark), (vec![3], NextOffset(4)));
}

#[test]
fn a_batch_obeys_the_byte_limit_but_takes_at_least_one_record() {
    let config = Config { batch_bytes: 25, ..Config::default() };
    let mut driver = TestDriver { batch_size: 100, ..TestDriver::new(config) };
    driver.assign(TP, EPOCH, Some(0), 0);
    for offset in 0..6 {
        driver.feed(Event::Record {
            tp: TP,
            epoch: EPOCH,
            offset: Offset(offset),
            key: None,
            bytes: if offset == 3 { 50 } else { 10 },
            handle: offset,
        });
    }
    for expected in [&[0][..], &[1, 2], &[3], &[4, 5]] {
        let batch = driver.start();
        assert_eq!(batch.offsets(), expected);
        driver.finish(batch.id, Outcome::Done);
    }
}

#[test]
fn a_failed_batch_costs_only_the_failing_record_an_attempt() {
    for outcome in [Outcome::Failed, Outcome::Rejected] {
        let (mut driver, batch) = with_running_batch(4);
        driver.finish(batch.id, outcome);
        let alone = driver.start();
        assert_eq!((alone.offsets(), alone.attempt, alone.task), (vec![1], 1, TransactionTask::Apply));
        driver.finish(alone.id, Outcome::Done);
        let failing = driver.start();
        assert_eq!((failing.offsets(), failing.attempt), (vec![2], 1));
        driver.finish(failing.id, outcome);
        if outcome == Outcome::Failed {
            driver.sleep();
            let again = driver.start();
            assert_eq!((again.offsets(), again.attempt, again.task), (vec![2], 2, TransactionTask::Apply));
            driver.finish(again.id, outcome);
        }
        let parked = driver.start();
        assert_eq!((parked.offsets(), parked.task), (vec![2], TransactionTask::Park));
        driver.finish(parked.id, Outcome::Done);
        assert_eq!(driver.start().offsets(), [3]);
    }
}

#[test]
fn a_known_culprit_runs_alone_between_two_batches() {
    let (mut driver, batch) = with_running_batch(10);
    driver.finish_as(batch.id, Outcome::Rejected, BatchReport { culprit: Some(5), ..BatchReport::default() });
    for expected in [&[1, 2, 3, 4, 5][..], &[6], &[7, 8, 9]] {
        let batch = driver.start();
        assert_eq!((&*batch.offsets(), batch.attempt), (expected, 1));
        driver.finish(batch.id, Outcome::Done);
    }
}

/// Runs a batch handler over a backlog with poison records. Returns the batch count, the failed batch count and the
/// parked offsets.
fn halve(records: i64, poison: &[i64]) -> (u32, u32, Vec<i64>) {
    let mut driver = TestDriver { batch_size: 100, ..TestDriver::new(Config::default()) };
    driver.assign(TP, EPOCH, Some(0), 0);
    driver.complete_commit(true);
    driver.record(0);
    for offset in 1..=records {
        driver.record(offset);
    }
    let (mut batches, mut failed, mut parked, mut next) = (0, 0, Vec::new(), 0);
    while next <= records {
        let batch = driver.start();
        batches += 1;
        let offsets = batch.offsets();
        assert_eq!(offsets[0], next, "in order");
        if batch.task == TransactionTask::Apply && offsets.iter().any(|offset| poison.contains(offset)) {
            failed += u32::from(offsets.len() > 1);
            driver.finish(batch.id, Outcome::Failed);
            if offsets.len() == 1 {
                driver.sleep();
            }
            continue;
        }
        if batch.task == TransactionTask::Park {
            parked.extend(&offsets);
        }
        next += i64::try_from(offsets.len()).expect("few");
        driver.finish(batch.id, Outcome::Done);
    }
    (batches, failed, parked)
}

#[test]
fn a_batch_with_an_unknown_culprit_is_bisected() {
    for poison in 1..=64 {
        let (batches, failed, parked) = halve(64, &[poison]);
        assert_eq!(parked, [poison]);
        assert!(failed <= 6, "{failed} batches failed for {poison}");
        assert!(batches <= 30, "{batches} batches for {poison}");
    }
}

#[test]
fn bisection_finds_several_poison_records() {
    let (_, failed, parked) = halve(64, &[3, 4, 40, 64]);
    assert_eq!(parked, [3, 4, 40, 64]);
    assert!(failed <= 4 * 6, "{failed} batches failed");
}

#[test]
fn database_failures_shrink_batches_and_park_nothing() {
    let (mut driver, batch) = with_running_batch(9);
    assert_eq!(batch.offsets().len(), 8);
    driver.finish(batch.id, Outcome::Environment);
    driver.sleep();
    let again = driver.start();
    assert_eq!((again.offsets(), again.attempt), (vec![1, 2, 3, 4], 1));
    for _ in 0..50 {
        driver.sleep();
    }
    driver.finish(again.id, Outcome::Environment);
    driver.sleep();
    let batch = driver.start();
    assert_eq!((batch.task, batch.attempt), (TransactionTask::Apply, 1));
}

#[test]
fn a_batch_with_an_unknown_commit_is_rerun_whole() {
    let (mut driver, batch) = with_running_batch(5);
    driver.finish(batch.id, Outcome::Unknown);
    driver.sleep();
    let again = driver.start();
    assert_eq!((again.offsets(), again.attempt, again.task), (batch.offsets(), 1, TransactionTask::Apply));
}

#[test]
fn a_batch_whose_handler_ended_the_transaction_is_not_rerun() {
    let (mut driver, batch) = with_running_batch(5);
    driver.finish(batch.id, Outcome::TransactionEnded);
    assert!(driver.started().is_empty());
    let reason = StopReason::TransactionEnded { tp: TP, offset: Offset(1) };
    assert!(driver.has(&Action::Stop { reason }));
}

#[test]
fn a_stop_names_the_failing_record_of_a_batch() {
    let (mut driver, batch) = with_running_batch(5);
    driver.finish_as(
        batch.id,
        Outcome::Misconfigured,
        BatchReport { culprit: Some(2), ..BatchReport::default() },
    );
    let reason = StopReason::Misconfigured { tp: TP, offset: Offset(3) };
    assert!(driver.has(&Action::Stop { reason }));
}

/// Runs a transaction machine to its end. The handler call fails for the message at index `fails`.
fn steps(
    entries: Vec<BatchEntry>,
    found: &[ClaimStatus],
    fails: Option<usize>,
) -> (Vec<Step>, TransactionMachine) {
    let mut machine = TransactionMachine::new(entries);
    let mut taken = Vec::new();
    while !matches!(machine.step(), Step::End(_)) {
        taken.push(machine.step());
        let row = Some(ClaimedRow { next: NextOffset(0), passed: NextOffset(0), lost_ahead: false });
        machine.advance(match machine.step() {
            Step::Claim => StepResult::Claimed { statuses: found.to_vec(), rows: vec![row] },
            Step::Call(index) if Some(index) == fails => StepResult::Failed(AbortReason::Handler),
            Step::RollBack(abort_reason) => StepResult::Failed(abort_reason),
            _ => StepResult::Done,
        });
    }
    (taken, machine)
}

const NEW: ClaimStatus = ClaimStatus {
    inserted: true,
    parked: false,
    ahead: false,
    expired: false,
    blocked: false,
    fingerprint: None,
    version: None,
    other_version: None,
    answer: None,
};
const KNOWN: ClaimStatus = ClaimStatus {
    inserted: false,
    parked: false,
    ahead: false,
    expired: false,
    blocked: false,
    fingerprint: None,
    version: None,
    other_version: None,
    answer: None,
};

fn entry(offset: i64, intent: Intent, key: usize) -> BatchEntry {
    let place = Place { part: 0, offset: Offset(offset), acknowledged: NextOffset(0) };
    BatchEntry { intent, place: Some(place), key: Some(key), order: None, fingerprint: None, version: None }
}

fn dispositions(machine: &TransactionMachine) -> Vec<Disposition> {
    machine.dispositions().collect()
}

#[test]
fn messages_are_handled_in_order_between_one_claim_and_one_guard() {
    let entries = vec![entry(4, Intent::Apply, 0), entry(7, Intent::Apply, 1)];
    let (taken, machine) = steps(entries, &[NEW; 2], None);
    assert_eq!(machine.ceiling(0), Some(Offset(4)));
    let guard = Step::Guard;
    let (begin, claim) = (Step::Begin(TransactionTask::Apply), Step::Claim);
    assert_eq!(taken, [begin, claim, Step::Call(0), Step::Call(1), guard, Step::Commit]);
    assert_eq!(dispositions(&machine), [Disposition::Applied; 2]);
}

#[test]
fn of_two_messages_with_one_key_the_first_is_applied() {
    let entries = vec![entry(0, Intent::Apply, 0), entry(1, Intent::Apply, 0)];
    let (taken, machine) = steps(entries, &[NEW; 2], None);
    assert!(taken.contains(&Step::Call(0)) && !taken.contains(&Step::Call(1)));
    assert_eq!(dispositions(&machine), [Disposition::Applied, Disposition::Duplicate]);
}

#[test]
fn a_duplicate_does_not_lower_the_guard_ceiling() {
    let entries = vec![entry(0, Intent::Apply, 0), entry(1, Intent::Apply, 1)];
    let (taken, machine) = steps(entries, &[KNOWN, NEW], None);
    assert_eq!((taken.contains(&Step::Guard), machine.ceiling(0)), (true, Some(Offset(1))));
    assert_eq!(dispositions(&machine), [Disposition::Duplicate, Disposition::Applied]);
}

#[test]
fn an_unreadable_message_is_parked_in_its_batch_and_releases_its_claim() {
    let entries = vec![entry(0, Intent::Park, 0), entry(1, Intent::Apply, 1)];
    let (taken, machine) = steps(entries, &[NEW; 2], None);
    assert!(taken.contains(&Step::ReleaseClaims) && taken.contains(&Step::Park(0)));
    assert_eq!([machine.is_released(0), machine.is_released(1)], [true, false]);
    assert_eq!(dispositions(&machine), [Disposition::Parked, Disposition::Applied]);
}

#[test]
fn a_parked_message_leaves_its_key_to_a_later_one_that_is_applied() {
    let entries = vec![entry(0, Intent::Park, 0), entry(1, Intent::Apply, 0)];
    let (taken, machine) = steps(entries, &[NEW; 2], None);
    assert!(taken.contains(&Step::Park(0)) && !taken.contains(&Step::ReleaseClaims));
    assert_eq!(dispositions(&machine), [Disposition::Parked, Disposition::Applied]);
}

#[test]
fn an_unreadable_copy_of_an_applied_message_is_a_duplicate() {
    let entries = vec![entry(0, Intent::Apply, 0), entry(1, Intent::Park, 0)];
    let (_, machine) = steps(entries, &[NEW; 2], None);
    assert_eq!(dispositions(&machine), [Disposition::Applied, Disposition::Duplicate]);
}

#[test]
fn a_rejection_in_a_batch_rolls_back_without_parking() {
    let entries = vec![entry(0, Intent::Apply, 0), entry(1, Intent::Apply, 1)];
    let mut machine = TransactionMachine::new(entries);
    let row = Some(ClaimedRow { next: NextOffset(0), passed: NextOffset(0), lost_ahead: false });
    let rejected = StepResult::Failed(AbortReason::Rejected);
    for result in [
        StepResult::Done,
        StepResult::Claimed { statuses: vec![NEW; 2], rows: vec![row] },
        rejected.clone(),
        rejected,
    ] {
        machine.advance(result);
    }
    assert_eq!(machine.step(), Step::End(Err(AbortReason::Rejected)));
}

#[test]
fn an_ended_transaction_parks_its_new_messages_as_in_doubt() {
    let entries = vec![entry(0, Intent::Apply, 0), entry(1, Intent::Apply, 1)];
    let mut machine = TransactionMachine::new(entries);
    let row = Some(ClaimedRow { next: NextOffset(0), passed: NextOffset(0), lost_ahead: false });
    let claimed = StepResult::Claimed { statuses: vec![NEW, KNOWN], rows: vec![row] };
    for result in
        [StepResult::Done, claimed, StepResult::Done, StepResult::Failed(AbortReason::TransactionEnded)]
    {
        machine.advance(result);
    }
    assert_eq!(machine.step(), Step::ParkInDoubt);
    assert_eq!([machine.is_handled(0), machine.is_handled(1)], [true, false]);
}

#[test]
fn a_batch_handler_is_called_once_before_dead_letters_are_written() {
    let entries = [Intent::Apply, Intent::Park, Intent::Apply, Intent::Apply].into_iter().enumerate();
    let entries: Vec<_> =
        (0..).zip(entries).map(|(offset, (key, intent))| entry(offset, intent, key)).collect();
    let mut machine = TransactionMachine::together(entries);
    let mut taken = Vec::new();
    while !matches!(machine.step(), Step::End(_)) {
        taken.push(machine.step());
        let row = Some(ClaimedRow { next: NextOffset(0), passed: NextOffset(0), lost_ahead: false });
        machine.advance(match machine.step() {
            Step::Claim => StepResult::Claimed { statuses: vec![NEW, NEW, KNOWN, NEW], rows: vec![row] },
            _ => StepResult::Done,
        });
    }
    let guard = Step::Guard;
    let (begin, claim) = (Step::Begin(TransactionTask::Apply), Step::Claim);
    assert_eq!(
        taken,
        [begin, claim, Step::ReleaseClaims, Step::CallTogether, Step::Park(1), guard, Step::Commit]
    );
    assert_eq!((0..4).filter(|index| machine.is_handled(*index)).collect::<Vec<_>>(), [0, 3]);
}

#[test]
fn recorded_effects_are_written_once_after_all_calls() {
    let intents = [Intent::Apply, Intent::Park, Intent::Apply].into_iter().enumerate();
    let entries = || (0..).zip(intents.clone()).map(|(offset, (key, intent))| entry(offset, intent, key));
    let row = Some(ClaimedRow { next: NextOffset(0), passed: NextOffset(0), lost_ahead: false });
    let run_to_end = |found: ClaimStatus| {
        let (mut machine, mut taken) = (TransactionMachine::new(entries().collect()).recorded(), Vec::new());
        while !matches!(machine.step(), Step::End(_)) {
            taken.push(machine.step());
            machine.advance(match machine.step() {
                Step::Claim => StepResult::Claimed { statuses: vec![found; 3], rows: vec![row] },
                _ => StepResult::Done,
            });
        }
        taken
    };
    let (begin, guard) = (Step::Begin(TransactionTask::Apply), Step::Guard);
    assert_eq!(
        run_to_end(NEW),
        [
            begin,
            Step::Claim,
            Step::ReleaseClaims,
            Step::Call(0),
            Step::Park(1),
            Step::Call(2),
            Step::Write,
            guard,
            Step::Commit
        ]
    );
    assert!(!run_to_end(KNOWN).contains(&Step::Write));
}

#[test]
fn a_failed_write_of_recorded_effects_rolls_back() {
    let ended = |abort_reason| {
        let mut machine = TransactionMachine::new(vec![entry(0, Intent::Apply, 0)]).recorded();
        let row = Some(ClaimedRow { next: NextOffset(0), passed: NextOffset(0), lost_ahead: false });
        let claimed = StepResult::Claimed { statuses: vec![NEW], rows: vec![row] };
        for result in [StepResult::Done, claimed, StepResult::Done, StepResult::Failed(abort_reason)] {
            machine.advance(result);
        }
        machine.step()
    };
    assert_eq!(ended(AbortReason::Handler), Step::RollBack(AbortReason::Handler));
    assert_eq!(ended(AbortReason::TransactionEnded), Step::ParkInDoubt);
}

proptest! {
    #[test]
    fn if_a_message_fails_nothing_is_committed(
        intents in prop::collection::vec(
            prop::sample::select(vec![Intent::Apply, Intent::Park, Intent::Skip]), 2..8),
        fails in any::<prop::sample::Index>(),
    ) {
        let entries = intents.iter().enumerate().zip(0..);
        let entries: Vec<_> = entries.map(|((key, &intent), offset)| entry(offset, intent, key)).collect();
        let fails = fails.index(entries.len());
        let found = vec![NEW; entries.len()];
        let (taken, machine) = steps(entries, &found, Some(fails));
        let called = taken.contains(&Step::Call(fails));
        prop_assert_eq!(called, taken.contains(&Step::RollBack(AbortReason::Handler)));
        prop_assert_ne!(called, taken.contains(&Step::Commit) || taken.is_empty());
        prop_assert_eq!(machine.step() == Step::End(Ok(())), !called);
    }
}
