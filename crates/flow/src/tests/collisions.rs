use super::*;

const fn known(fingerprint: Option<i64>) -> ClaimStatus {
    let fingerprint = match fingerprint {
        Some(bits) => Some(Fingerprint::new(bits, None)),
        None => None,
    };
    ClaimStatus {
        inserted: false,
        parked: false,
        ahead: false,
        expired: false,
        blocked: false,
        fingerprint,
        version: None,
        other_version: None,
        answer: None,
    }
}

const NEW: ClaimStatus = ClaimStatus { inserted: true, ..known(None) };

/// Returns a message with this offset and fingerprint that shares the first message's key.
fn entry(offset: i64, fingerprint: i64) -> BatchEntry {
    let place = Place { part: 0, offset: Offset(offset), acknowledged: NextOffset(0) };
    let fingerprint = Some(Fingerprint::new(fingerprint, None));
    BatchEntry {
        intent: Intent::Apply,
        place: Some(place),
        key: Some(0),
        order: None,
        fingerprint,
        version: None,
    }
}

/// Returns the steps between claim and commit, and the messages' outcomes. Offsets below `passed` are already
/// processed.
fn claimed(
    mut machine: TransactionMachine,
    found: &[ClaimStatus],
    passed: i64,
) -> (Vec<Step>, Vec<Disposition>) {
    let mut steps = Vec::new();
    let row = Some(ClaimedRow { next: NextOffset(0), passed: NextOffset(passed), lost_ahead: false });
    loop {
        machine.advance(match machine.step() {
            Step::End(end) => {
                assert_eq!(end, Ok(()));
                let writes = steps
                    .iter()
                    .any(|step| matches!(step, Step::Call(_) | Step::CallTogether | Step::Park(_)));
                assert_eq!(machine.ceiling(0), writes.then_some(Offset(7)));
                return (steps, machine.dispositions().collect());
            }
            Step::Begin(_) | Step::Commit => StepResult::Done,
            Step::Claim => StepResult::Claimed { statuses: found.to_vec(), rows: vec![row] },
            step => {
                steps.push(step);
                StepResult::Done
            }
        });
    }
}

#[test]
fn a_known_key_with_another_payload_is_parked_and_the_handler_not_called() {
    let collided = claimed(TransactionMachine::new(vec![entry(7, 1)]), &[known(Some(2))], 0);
    assert_eq!(collided, (vec![Step::Park(0), Step::Guard], vec![Disposition::Parked]));
}

#[test]
fn a_known_key_with_the_same_payload_is_a_duplicate() {
    let duplicate = (vec![Step::Guard], vec![Disposition::Duplicate]);
    assert_eq!(claimed(TransactionMachine::new(vec![entry(7, 1)]), &[known(Some(1))], 0), duplicate);
    // The key was stored without a fingerprint.
    assert_eq!(claimed(TransactionMachine::new(vec![entry(7, 1)]), &[known(None)], 0), duplicate);
    // Collision detection is off.
    let unchecked = BatchEntry { fingerprint: None, ..entry(7, 1) };
    assert_eq!(claimed(TransactionMachine::new(vec![unchecked]), &[known(Some(2))], 0), duplicate);
}

#[test]
fn a_skipped_collision_is_not_reported_as_a_duplicate() {
    let machine = TransactionMachine::new(vec![entry(7, 1)]).skipping_collisions();
    assert!(!machine.is_collision(0));
    assert_eq!(claimed(machine, &[known(Some(2))], 0), (vec![Step::Guard], vec![Disposition::Collision]));
}

#[test]
fn a_processed_offset_does_not_collide() {
    let late = claimed(TransactionMachine::new(vec![entry(7, 1)]), &[known(Some(2))], 8);
    assert_eq!(late, (vec![Step::Guard], vec![Disposition::Duplicate]));
}

#[test]
fn of_two_payloads_in_one_batch_the_first_is_applied_and_the_second_parked() {
    let entries = || vec![entry(7, 1), entry(8, 2), entry(9, 1)];
    let dispositions = vec![Disposition::Applied, Disposition::Parked, Disposition::Duplicate];
    let steps = vec![Step::Call(0), Step::Park(1), Step::Guard];
    assert_eq!(claimed(TransactionMachine::new(entries()), &[NEW; 3], 0), (steps, dispositions.clone()));
    let steps = vec![Step::CallTogether, Step::Park(1), Step::Guard];
    assert_eq!(claimed(TransactionMachine::together(entries()), &[NEW; 3], 0), (steps, dispositions.clone()));
    let steps = vec![Step::Call(0), Step::Park(1), Step::Write, Step::Guard];
    assert_eq!(claimed(TransactionMachine::new(entries()).recorded(), &[NEW; 3], 0), (steps, dispositions));
}

#[test]
fn a_collision_lowers_the_guard_ceiling() {
    let collided = claimed(
        TransactionMachine::new(vec![entry(7, 1), entry(8, 1)]),
        &[known(Some(2)), known(Some(1))],
        0,
    );
    assert_eq!(collided.0, [Step::Park(0), Step::Guard]);
}

#[test]
fn filtered_messages_need_no_transaction() {
    let left =
        TransactionMachine::new(vec![BatchEntry { intent: Intent::FilterOut, key: None, ..entry(7, 1) }; 2]);
    assert_eq!(left.step(), Step::End(Ok(())));
    let dispositions: Vec<_> = left.dispositions().collect();
    assert_eq!(dispositions, [Disposition::Filtered; 2]);
    assert_eq!(Outcome::of(&[Disposition::Filtered, Disposition::Skipped]), Outcome::Skipped);
}

#[test]
fn an_expired_event_is_parked_or_skipped_and_releases_its_claim() {
    let expired = ClaimStatus { expired: true, ..NEW };
    let parked = claimed(TransactionMachine::new(vec![entry(7, 1)]), &[expired], 0);
    assert_eq!(parked, (vec![Step::ReleaseClaims, Step::Park(0), Step::Guard], vec![Disposition::Parked]));
    let skipped = claimed(TransactionMachine::new(vec![entry(7, 1)]).skipping_expired(), &[expired], 0);
    assert_eq!(skipped, (vec![Step::ReleaseClaims, Step::Guard], vec![Disposition::Expired]));
}

#[test]
fn duplicates_and_unreadable_messages_do_not_expire() {
    let known = ClaimStatus { expired: true, ..known(None) };
    assert_eq!(claimed(TransactionMachine::new(vec![entry(7, 1)]), &[known], 0).1, [Disposition::Duplicate]);
    let late = ClaimStatus { expired: true, ..NEW };
    assert_eq!(
        claimed(TransactionMachine::new(vec![entry(7, 1)]), &[late], 8).1,
        [Disposition::LateDuplicate]
    );
    let unreadable = TransactionMachine::new(vec![BatchEntry { intent: Intent::Park, ..entry(7, 1) }]);
    assert!(!unreadable.is_expired(0));
    assert_eq!(claimed(unreadable, &[late], 0).1, [Disposition::Parked]);
}
