//! `newer` and `sequence`: which events of one entity are applied, and in what order.

use std::collections::BTreeSet;

use proptest::prelude::*;

use super::super::{
    BatchEntry, ClaimStatus, ClaimedRow, Disposition, Intent, NextOffset, Offset, OnEqual, OnGap, Place,
    Step, StepResult, TransactionMachine, Version, VersionForm, Versions, WrittenVersion,
};

const SEQUENCE: Versions = Versions::Sequence { first: 1, gaps: OnGap::Buffer };

const fn newer(equal: OnEqual) -> Versions {
    Versions::Newer { equal }
}

/// Runs new events of one entity in one transaction, and returns their outcomes.
fn run(versions: Versions, numbers: &[i64], last: Option<i64>) -> Vec<Disposition> {
    run_stamped(versions, numbers, last, false)
}

/// Runs one event, whose key may be `known`.
fn run_one(versions: Versions, number: i64, last: Option<i64>, known: bool) -> Disposition {
    run_stamped(versions, &[number], last, known)[0]
}

fn run_stamped(versions: Versions, numbers: &[i64], last: Option<i64>, known: bool) -> Vec<Disposition> {
    let entry = |(index, number): (usize, &i64)| BatchEntry {
        intent: Intent::Apply,
        place: Some(Place {
            part: 0,
            offset: Offset(i64::try_from(index).unwrap()),
            acknowledged: NextOffset(0),
        }),
        key: Some(index),
        order: None,
        fingerprint: None,
        version: Some(Version {
            entity: 0,
            written: WrittenVersion { form: VersionForm::Number, number: *number },
        }),
    };
    let mut machine =
        TransactionMachine::new(numbers.iter().enumerate().map(entry).collect()).versioned(versions);
    let found = ClaimStatus {
        inserted: !known,
        parked: false,
        ahead: false,
        expired: false,
        blocked: false,
        fingerprint: None,
        version: last,
        other_version: None,
        answer: None,
    };
    let row = Some(ClaimedRow { next: NextOffset(0), passed: NextOffset(0), lost_ahead: false });
    loop {
        match machine.step() {
            Step::Claim => {
                machine
                    .advance(StepResult::Claimed { statuses: vec![found; numbers.len()], rows: vec![row] });
            }
            Step::End(result) => {
                assert_eq!(result, Ok(()));
                return machine.dispositions().collect();
            }
            _ => machine.advance(StepResult::Done),
        }
    }
}

#[test]
fn c30_only_newer_versions_are_applied() {
    use Disposition::{Applied, Parked, Stale};
    assert_eq!(run(newer(OnEqual::Skip), &[5, 6, 6, 4, 7], None), [Applied, Applied, Stale, Stale, Applied]);
    assert_eq!(run(newer(OnEqual::Apply), &[5, 5, 4], Some(5)), [Applied, Applied, Stale]);
    assert_eq!(run(newer(OnEqual::Park), &[5, 6, 6], Some(5)), [Parked, Applied, Parked]);
}

#[test]
fn a_sequence_starts_at_its_first_version_and_skips_none() {
    use Disposition::{Applied, Parked, Stale};
    assert_eq!(run(SEQUENCE, &[2, 1, 2, 3, 3, 5], None), [Parked, Applied, Applied, Applied, Stale, Parked]);
    assert_eq!(run(SEQUENCE, &[0], None), [Parked], "nothing below the first can have been applied");
    assert_eq!(run(SEQUENCE, &[0], Some(1)), [Stale]);
    let from_0 = Versions::Sequence { first: 0, gaps: OnGap::Park };
    assert_eq!(run(from_0, &[0, 1], None), [Applied, Applied]);
}

proptest! {
    /// Times arrive in any order and unit. Each applied one is at least as late as all before it, and none that is later
    /// is skipped.
    #[test]
    fn an_older_time_never_wins_in_another_unit(
        events in proptest::collection::vec((0_i64..6_000, 0_usize..4), 1..20),
        batch in 1_usize..10,
    ) {
        let (mut last, mut latest) = (None, 0);
        for events in events.chunks(batch) {
            let written = |(after, unit): &(i64, usize)| {
                let milliseconds = 1_700_000_000_000 + after;
                [milliseconds / 1_000, milliseconds, milliseconds * 1_000, milliseconds * 1_000_000][*unit]
            };
            let numbers: Vec<_> = events.iter().map(written).collect();
            for (event, disposition) in events.iter().zip(run(newer(OnEqual::Skip), &numbers, last)) {
                match disposition {
                    Disposition::Applied => {
                        prop_assert!(event.0 >= latest);
                        (last, latest) = (Some(written(event)), event.0);
                    }
                    Disposition::Stale => prop_assert!(event.0 / 1_000 <= latest / 1_000),
                    _ => {}
                }
            }
        }
    }

    /// Every event arrives at least once, in any order and batch size. Parked events are replayed once they are next in
    /// the sequence.
    #[test]
    fn sequences_are_applied_in_order_from_any_arrival_order(
        events in (1_i64..40).prop_flat_map(|count| {
            let again = proptest::collection::vec(1..=count, 0..20);
            again.prop_map(move |again| (1..=count).chain(again).collect::<Vec<_>>()).prop_shuffle()
        }),
        batch in 1_usize..10,
    ) {
        let (mut applied, mut waiting) = (Vec::new(), BTreeSet::new());
        for numbers in events.chunks(batch) {
            let mut take = |numbers: &[i64], waiting: &mut BTreeSet<i64>| {
                for (number, disposition) in numbers.iter().zip(run(SEQUENCE, numbers, applied.last().copied())) {
                    match disposition {
                        Disposition::Applied => applied.push(*number),
                        Disposition::Parked => { waiting.insert(*number); }
                        other => assert_eq!(other, Disposition::Stale),
                    }
                }
                applied.last().map_or(1, |last| last + 1)
            };
            let mut next = take(numbers, &mut waiting);
            while waiting.remove(&next) {
                next = take(&[next], &mut waiting);
            }
        }
        let last = *events.iter().max().unwrap();
        prop_assert_eq!(applied, (1..=last).collect::<Vec<_>>());
    }

    /// One event never arrives, and redeliveries keep their keys. Nothing after the gap is applied, and duplicates are
    /// detected regardless of version.
    #[test]
    fn a_gap_blocks_later_versions_and_keys_identify_duplicates(
        (lost, events) in (2_i64..40).prop_flat_map(|count| {
            let all = (1..=count).collect::<Vec<_>>();
            let again = proptest::collection::vec(1..=count, 0..20);
            (1..=count, again.prop_map(move |again| [&all[..], &again].concat()).prop_shuffle())
        }),
    ) {
        let (mut applied, mut waiting, mut inserted) = (Vec::new(), BTreeSet::new(), BTreeSet::new());
        for number in events.into_iter().filter(|number| *number != lost) {
            let known = !inserted.insert(number);
            let disposition = run_one(SEQUENCE, number, applied.last().copied(), known && !waiting.contains(&number));
            match disposition {
                Disposition::Applied => applied.push(number),
                Disposition::Parked => { waiting.insert(number); }
                other => prop_assert_eq!((other, known), (Disposition::Duplicate, true)),
            }
            while let Some(next) = waiting.take(&applied.last().map_or(1, |last| last + 1)) {
                prop_assert_eq!(run_one(SEQUENCE, next, applied.last().copied(), false), Disposition::Applied);
                applied.push(next);
            }
        }
        prop_assert_eq!(applied, (1..lost).collect::<Vec<_>>());
    }

    #[test]
    fn the_newest_version_wins(events in proptest::collection::vec(0_i64..20, 1..40), batch in 1_usize..10) {
        let mut last = None;
        for numbers in events.chunks(batch) {
            for (number, disposition) in numbers.iter().zip(run(newer(OnEqual::Skip), numbers, last)) {
                prop_assert_eq!(disposition == Disposition::Applied, Some(*number) > last);
                last = last.max(Some(*number));
            }
        }
        prop_assert_eq!(last, events.iter().max().copied());
    }
}
