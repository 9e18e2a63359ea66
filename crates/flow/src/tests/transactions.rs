use proptest::prelude::*;

use super::*;

const DONE: StepResult = StepResult::Done;
const REJECTED: StepResult = StepResult::Failed(AbortReason::Rejected);

/// Returns a machine for one message with a key.
fn machine(intent: Intent) -> TransactionMachine {
    TransactionMachine::new(vec![entry(7, intent, Some(0))])
}

fn entry(offset: i64, intent: Intent, key: Option<usize>) -> BatchEntry {
    let place = Place { part: 0, offset: Offset(offset), acknowledged: NextOffset(0) };
    BatchEntry { intent, place: Some(place), key, order: None, fingerprint: None, version: None }
}

/// Returns a claim result in which all offsets below `passed` are already processed.
fn claimed(found: &[ClaimStatus], passed: i64) -> StepResult {
    let row = Some(ClaimedRow { next: NextOffset(0), passed: NextOffset(passed), lost_ahead: false });
    StepResult::Claimed { statuses: found.to_vec(), rows: vec![row] }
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
const PARKED: ClaimStatus = ClaimStatus {
    inserted: false,
    parked: true,
    ahead: false,
    expired: false,
    blocked: false,
    fingerprint: None,
    version: None,
    other_version: None,
    answer: None,
};

/// Returns the step that follows these results.
fn after(mut machine: TransactionMachine, results: &[StepResult]) -> Step {
    for result in results {
        machine.advance(result.clone());
    }
    machine.step()
}

/// Returns the step that follows a new message's claim and then these results.
fn after_call(results: &[StepResult]) -> Step {
    after(machine(Intent::Apply), &[&[DONE, claimed(&[NEW], 0)], results].concat())
}

fn end(mut machine: TransactionMachine, results: &[StepResult]) -> Vec<Disposition> {
    for result in results {
        machine.advance(result.clone());
    }
    assert_eq!(machine.step(), Step::End(Ok(())));
    machine.dispositions().collect()
}

#[test]
fn handler_is_called_between_claim_and_guard() {
    assert_eq!(after_call(&[]), Step::Call(0));
    assert_eq!(after_call(&[DONE]), Step::Guard);
    assert_eq!(after_call(&[DONE, DONE]), Step::Commit);
    let results = [DONE, claimed(&[NEW], 0), DONE, DONE, DONE];
    assert_eq!(end(machine(Intent::Apply), &results), [Disposition::Applied]);
}

#[test]
fn duplicate_is_committed_without_the_handler() {
    for (found, disposition) in [(KNOWN, Disposition::Duplicate), (PARKED, Disposition::AlreadyParked)] {
        let results = [DONE, claimed(&[found], 0), DONE, DONE];
        assert_eq!(after(machine(Intent::Apply), &results[..2]), Step::Guard);
        assert_eq!(end(machine(Intent::Apply), &results), [disposition]);
    }
}

#[test]
fn redelivery_is_distinguished_from_republish() {
    let cause = |found, passed| {
        let mut machine = machine(Intent::Apply);
        machine.advance(DONE);
        machine.advance(claimed(&[found], passed));
        machine.cause(0)
    };
    assert_eq!(cause(KNOWN, 8), Some(Cause::Redelivery));
    assert_eq!(
        cause(ClaimStatus { ahead: true, ..KNOWN }, 0),
        Some(Cause::Redelivery),
        "processed out of order"
    );
    assert_eq!(cause(KNOWN, 7), Some(Cause::Republish), "its own record was not processed");
    assert_eq!(cause(NEW, 0), None);
    assert_eq!(cause(NEW, 8), None, "a late duplicate is another matter");
}

#[test]
fn skipped_tombstones_need_no_transaction() {
    let skipped = TransactionMachine::new(vec![entry(7, Intent::Skip, None); 2]);
    assert_eq!(end(skipped, &[]), [Disposition::Skipped; 2]);
}

#[test]
fn message_without_a_key_is_parked_after_the_claim() {
    let keyless = TransactionMachine::new(vec![entry(7, Intent::Park, None)]);
    assert_eq!(after(keyless.clone(), &[]), Step::Begin(TransactionTask::Park));
    assert_eq!(after(keyless.clone(), &[DONE]), Step::Claim);
    assert_eq!(after(keyless, &[DONE, claimed(&[KNOWN], 0)]), Step::Park(0));
}

#[test]
fn parked_message_releases_its_claim() {
    let parked = machine(Intent::Park);
    assert_eq!(after(parked.clone(), &[DONE, claimed(&[NEW], 0)]), Step::ReleaseClaims);
    assert_eq!(after(parked, &[DONE, claimed(&[NEW], 0), DONE]), Step::Park(0));
}

#[test]
fn late_duplicate_releases_its_claim() {
    let late = machine(Intent::Apply);
    assert_eq!(after(late.clone(), &[DONE, claimed(&[NEW], 8)]), Step::ReleaseClaims);
    assert_eq!(after(late, &[DONE, claimed(&[NEW], 8), DONE]), Step::Guard);
}

#[test]
fn rejected_message_is_parked_in_a_second_transaction() {
    assert_eq!(after_call(&[REJECTED]), Step::RollBack(AbortReason::Rejected));
    assert_eq!(after_call(&[REJECTED, REJECTED]), Step::Begin(TransactionTask::Park));
    let parked = [DONE, claimed(&[NEW], 0), DONE, DONE, DONE, DONE];
    let results = [&[DONE, claimed(&[NEW], 0), REJECTED, REJECTED][..], &parked].concat();
    assert_eq!(end(machine(Intent::Apply), &results), [Disposition::Parked]);
}

#[test]
fn lost_connection_replaces_the_handler_error() {
    let failed = [StepResult::Failed(AbortReason::Handler), StepResult::Failed(AbortReason::Environment)];
    assert_eq!(after_call(&failed), Step::End(Err(AbortReason::Environment)));
}

#[test]
fn unknown_commit_is_never_parked() {
    let unknown = [DONE, DONE, StepResult::Failed(AbortReason::Unknown)];
    assert_eq!(after_call(&unknown), Step::End(Err(AbortReason::Unknown)));
}

#[test]
fn transaction_ended_by_the_handler_is_parked_once_and_stops() {
    let ended = [DONE, StepResult::Failed(AbortReason::TransactionEnded)];
    assert_eq!(after_call(&ended), Step::ParkInDoubt);
    assert_eq!(after_call(&ended[1..]), Step::ParkInDoubt, "also if it failed afterwards");
    for parked in [DONE, StepResult::Failed(AbortReason::Environment)] {
        let ended = [&ended[..], &[parked]].concat();
        assert_eq!(after_call(&ended), Step::End(Err(AbortReason::TransactionEnded)));
    }
}

#[test]
fn reset_or_restore_is_noticed_before_the_handler_is_called() {
    let place = Place { part: 0, offset: Offset(7), acknowledged: NextOffset(5) };
    let claim =
        |row| Claim { keyed: true, status: NEW, row, collides: false, blocked: false }.evaluate(Some(place));
    let row = |next| Some(ClaimedRow { next: NextOffset(next), passed: NextOffset(5), lost_ahead: false });
    assert_eq!(claim(None), Err(AbortReason::Superseded));
    assert_eq!(claim(row(4)), Err(AbortReason::WentBack));
    assert_eq!(claim(row(5)), Ok(ClaimDecision::Fresh));
    // The row's `next` is as expected, but its out-of-order offsets are lost.
    let lost_ahead = row(5).map(|row| ClaimedRow { lost_ahead: true, ..row });
    assert_eq!(claim(lost_ahead), Err(AbortReason::WentBack));
}

#[test]
fn pruned_key_at_a_processed_offset_is_a_late_duplicate() {
    let row = Some(ClaimedRow { next: NextOffset(2), passed: NextOffset(8), lost_ahead: false });
    let claim = Claim { keyed: true, status: NEW, row, collides: false, blocked: false };
    let evaluate =
        |offset| claim.evaluate(Some(Place { part: 0, offset: Offset(offset), acknowledged: NextOffset(2) }));
    assert_eq!(evaluate(7), Ok(ClaimDecision::LateDuplicate));
    assert_eq!(evaluate(8), Ok(ClaimDecision::Fresh));
    let ahead = Claim {
        keyed: true,
        status: ClaimStatus { ahead: true, ..NEW },
        row,
        collides: false,
        blocked: false,
    };
    let place = Place { part: 0, offset: Offset(9), acknowledged: NextOffset(2) };
    assert_eq!(ahead.evaluate(Some(place)), Ok(ClaimDecision::LateDuplicate), "or processed out of order");
}

fn results() -> impl Strategy<Value = Vec<StepResult>> {
    let abort_reason = prop::sample::select(vec![
        AbortReason::Environment,
        AbortReason::Unknown,
        AbortReason::Handler,
        AbortReason::Rejected,
        AbortReason::Unreadable,
        AbortReason::Cancelled,
        AbortReason::TransactionEnded,
    ]);
    let found = prop::sample::select(vec![NEW, NEW, NEW, KNOWN, PARKED]);
    let result = prop_oneof![
        12 => Just(StepResult::Done),
        4 => prop::collection::vec(found, 1..4).prop_map(|found| claimed(&found, 0)),
        2 => abort_reason.prop_map(StepResult::Failed),
    ];
    prop::collection::vec(result, 1..30)
}

fn intents() -> impl Strategy<Value = Vec<Intent>> {
    prop::collection::vec(prop::sample::select(vec![Intent::Apply, Intent::Park, Intent::Skip]), 1..4)
}

proptest! {
    /// This must hold even for results that do not match the step.
    #[test]
    fn nothing_is_committed_that_was_not_claimed_and_guarded(results in results(), intents in intents()) {
        let entries = (0..).zip(&intents).map(|(offset, &intent)| entry(offset, intent, Some(0)));
        let mut machine = TransactionMachine::new(entries.collect());
        let mut claimed = false;
        let mut guarded = false;
        for result in results {
            let step = machine.step();
            match step {
                Step::Begin(_) => (claimed, guarded) = (false, false),
                Step::Claim => claimed = matches!(result, StepResult::Claimed { .. }),
                Step::Guard => guarded = result == StepResult::Done,
                Step::Commit => prop_assert!(claimed && guarded),
                _ => {}
            }
            machine.advance(result.clone());
            if let (Step::Commit, StepResult::Done) = (step, result) {
                prop_assert_eq!(machine.step(), Step::End(Ok(())));
            }
        }
    }
}

#[test]
fn stored_messages_are_new_and_block_nothing() {
    let of_one_order = |offset| BatchEntry { order: Some(0), ..entry(offset, Intent::Store, None) };
    let mut machine =
        TransactionMachine::new(vec![of_one_order(7), of_one_order(8), entry(9, Intent::Store, Some(2))]);
    assert_eq!(machine.step(), Step::Begin(TransactionTask::Park));
    machine.advance(DONE);
    machine.advance(claimed(&[NEW, NEW, KNOWN], 0));
    assert_eq!(machine.step(), Step::Park(0));
    machine.advance(DONE);
    assert_eq!(machine.step(), Step::Park(1));
    let left = after(machine.clone(), &[DONE]);
    assert_eq!((left, machine.ceiling(0)), (Step::Guard, Some(Offset(7))));
    let dispositions: Vec<_> = machine.dispositions().collect();
    assert_eq!(dispositions, [Disposition::Stored, Disposition::Stored, Disposition::Duplicate]);
}
