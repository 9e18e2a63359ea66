use super::Disposition::{AlreadyParked, Applied, Duplicate, LateDuplicate, Parked, Skipped};
use super::*;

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
const BLOCKED: ClaimStatus = ClaimStatus { blocked: true, ..NEW };

/// Returns a message with a unique key that shares the ordering key of the message at index `order`.
fn entry(index: usize, intent: Intent, order: usize) -> BatchEntry {
    let offset = Offset(i64::try_from(index).expect("a small number"));
    let place = Place { part: 0, offset, acknowledged: NextOffset(0) };
    BatchEntry {
        intent,
        place: Some(place),
        key: Some(index),
        order: Some(order),
        fingerprint: None,
        version: None,
    }
}

/// Runs the machine, and returns the steps after BEGIN, the result and the messages' outcomes.
fn run_to_end(
    mut machine: TransactionMachine,
    found: &[ClaimStatus],
) -> (Vec<Step>, Result<(), AbortReason>, Vec<Disposition>) {
    let row = Some(ClaimedRow { next: NextOffset(0), passed: NextOffset(0), lost_ahead: false });
    let mut steps = Vec::new();
    loop {
        machine.advance(match machine.step() {
            Step::End(end) => return (steps, end, machine.dispositions().collect()),
            Step::Begin(_) | Step::Commit => StepResult::Done,
            Step::Claim => StepResult::Claimed { statuses: found.to_vec(), rows: vec![row] },
            Step::RollBack(abort_reason) => StepResult::Failed(abort_reason),
            step => {
                steps.push(step);
                StepResult::Done
            }
        });
    }
}

#[test]
fn a_blocked_message_is_parked_without_its_key() {
    let machine = TransactionMachine::new(vec![entry(0, Intent::Apply, 0)]);
    let (steps, end, dispositions) = run_to_end(machine, &[BLOCKED]);
    assert_eq!(steps, [Step::ReleaseClaims, Step::Park(0), Step::Guard]);
    assert_eq!((end, dispositions), (Ok(()), vec![Parked]));
}

#[test]
fn a_parked_message_blocks_only_its_ordering_key() {
    let entries = vec![
        entry(0, Intent::Park, 0),
        entry(1, Intent::Apply, 1),
        entry(2, Intent::Apply, 0),
        BatchEntry { order: None, ..entry(3, Intent::Apply, 0) },
    ];
    let dispositions = vec![Parked, Applied, Parked, Applied];
    let (steps, end, found) = run_to_end(TransactionMachine::new(entries.clone()), &[NEW; 4]);
    assert_eq!(
        steps,
        [Step::ReleaseClaims, Step::Park(0), Step::Call(1), Step::Park(2), Step::Call(3), Step::Guard]
    );
    assert_eq!((end, &found), (Ok(()), &dispositions));
    let (steps, _, found) = run_to_end(TransactionMachine::together(entries), &[NEW; 4]);
    assert_eq!(steps, [Step::ReleaseClaims, Step::CallTogether, Step::Park(0), Step::Park(2), Step::Guard]);
    assert_eq!(found, dispositions);
}

#[test]
fn processed_and_skipped_messages_are_not_blocked() {
    let duplicate = ClaimStatus { inserted: false, ..BLOCKED };
    let parked = ClaimStatus { parked: true, ..BLOCKED };
    let late = ClaimStatus { ahead: true, ..BLOCKED };
    let entries = vec![
        entry(0, Intent::Apply, 0),
        entry(1, Intent::Apply, 0),
        entry(2, Intent::Apply, 0),
        BatchEntry { key: None, ..entry(3, Intent::Skip, 0) },
    ];
    let (_, end, dispositions) =
        run_to_end(TransactionMachine::new(entries), &[duplicate, parked, late, BLOCKED]);
    assert_eq!((end, dispositions), (Ok(()), vec![Duplicate, AlreadyParked, LateDuplicate, Skipped]));
}

#[test]
fn without_parking_a_message_that_needs_it_rolls_back() {
    let collides = ClaimStatus { inserted: false, fingerprint: Some(Fingerprint::new(1, None)), ..NEW };
    for (intent, found) in [(Intent::Park, NEW), (Intent::Apply, BLOCKED), (Intent::Apply, collides)] {
        let other = BatchEntry { fingerprint: Some(Fingerprint::new(2, None)), ..entry(1, intent, 1) };
        let machine = TransactionMachine::new(vec![entry(0, Intent::Apply, 0), other]).without_parking();
        let (steps, end, _) = run_to_end(machine, &[NEW, found]);
        assert_eq!((steps, end), (vec![], Err(AbortReason::Unreadable)), "{intent:?} {found:?}");
    }
}

#[test]
fn without_parking_a_rejected_message_is_not_parked() {
    let mut machine = TransactionMachine::new(vec![entry(0, Intent::Apply, 0)]).without_parking();
    let row = Some(ClaimedRow { next: NextOffset(0), passed: NextOffset(0), lost_ahead: false });
    machine.advance(StepResult::Done);
    machine.advance(StepResult::Claimed { statuses: vec![NEW], rows: vec![row] });
    assert_eq!(machine.step(), Step::Call(0));
    machine.advance(StepResult::Failed(AbortReason::Rejected));
    assert_eq!(machine.step(), Step::RollBack(AbortReason::Rejected));
    machine.advance(StepResult::Failed(AbortReason::Rejected));
    assert_eq!(machine.step(), Step::End(Err(AbortReason::Rejected)));
}
