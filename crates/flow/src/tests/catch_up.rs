//! The steps that [`CatchUp`] asks for. The simulation checks the order that results from them.

use crate::Millis;
use crate::waiting::CatchUpStep::{End, Overtake, Read, RehearseRetry, Restart, Retry, Run};
use crate::waiting::RetryResult::{Failed, Finished, Rehearsed};
use crate::waiting::{
    CatchUp, CatchUpBatch, CatchUpStep, MessageResult, Rank, RecallBudget, RetryCost, RetryPage, RetryResult,
    RunMode,
};

const NOW: Millis = Millis(0);
const LIVE: CatchUpBatch = CatchUpBatch {
    rank: Rank::LIVE,
    messages: 1,
    attempt: 1,
    max_batch: 500,
    is_external: false,
    is_suspect: false,
};
const EXTERNAL: CatchUpBatch = CatchUpBatch { is_external: true, max_batch: 1, ..LIVE };

fn page(ids: &[i64]) -> RetryPage {
    RetryPage { ids: ids.to_vec(), has_more: false }
}

fn waiting(id: i64) -> Rank {
    Rank { id, level: 0 }
}

fn overtaken(id: i64) -> Rank {
    Rank { id, level: Rank::LIVE.overtaken_level() }
}

/// Checks each step, and answers it.
struct Script(CatchUp);

impl Script {
    fn new(batch: CatchUpBatch, ids: &[i64]) -> Self {
        Self(CatchUp::new(NOW, batch, page(ids)))
    }

    #[track_caller]
    fn expect(&mut self, step: &CatchUpStep) -> &mut Self {
        assert_eq!(&self.0.step(), step);
        self
    }

    #[track_caller]
    fn retry(&mut self, ids: &[i64], result: RetryResult) -> &mut Self {
        self.expect(&Retry(ids.to_vec())).0.retried(NOW, result);
        self
    }

    #[track_caller]
    fn rehearse_retry(&mut self, id: i64) -> &mut Self {
        self.expect(&RehearseRetry(id)).0.retried(NOW, Rehearsed);
        self
    }

    #[track_caller]
    fn run(&mut self, mode: RunMode, result: MessageResult) -> &mut Self {
        self.expect(&Run(mode)).0.ran(result);
        self
    }

    #[track_caller]
    fn overtake(&mut self, ids: &[i64]) -> &mut Self {
        self.expect(&Overtake(ids.to_vec())).0.overtook(NOW);
        self
    }
}

/// Runs a message behind ten retries, and returns what applied. The first `outage` steps fail.
fn applied(outage: usize, bad: &[i64]) -> Vec<i64> {
    let (mut left, mut applied): (Vec<_>, _) = ((1..=10).collect(), Vec::new());
    let mut catch_up = CatchUp::new(NOW, LIVE, page(&left));
    for step in 0..100 {
        let fails = |ids: &[i64]| step < outage || ids.iter().any(|id| bad.contains(id));
        match catch_up.step() {
            Retry(ids) if fails(&ids) => catch_up.retried(NOW, Failed(waiting(ids[0]))),
            Retry(ids) => {
                catch_up.retried(NOW, Finished(ids.len()));
                left.retain(|id| !ids.contains(id));
                applied.extend(ids);
            }
            RehearseRetry(id) if fails(&[id]) => catch_up.retried(NOW, Failed(waiting(id))),
            RehearseRetry(_) => catch_up.retried(NOW, Rehearsed),
            Run(RunMode::Rehearse) if fails(&[]) => catch_up = CatchUp::new(NOW, LIVE, page(&left)),
            Run(RunMode::Rehearse) => catch_up.ran(MessageResult::Rehearsed),
            Overtake(_) => catch_up.overtook(NOW),
            Run(_) => return applied,
            other => panic!("{other:?} before the message ran"),
        }
    }
    panic!("the message never ran");
}

#[test]
fn only_bad_messages_are_overtaken_whenever_an_outage_ends() {
    for outage in 0..8 {
        for bad in [&[][..], &[1], &[3, 4], &[10]] {
            let good: Vec<_> = (1..=10).filter(|id| !bad.contains(id)).collect();
            assert_eq!(applied(outage, bad), good, "outage of {outage}");
        }
    }
}

#[test]
fn a_later_retry_applies_only_if_the_witness_still_fails() {
    for (witness, next) in [(Failed(overtaken(1)), Retry(vec![2])), (Finished(1), Restart)] {
        Script::new(LIVE, &[1, 2])
            .retry(&[1], Failed(waiting(1)))
            .run(RunMode::Rehearse, MessageResult::Rehearsed)
            .retry(&[1], Failed(waiting(1)))
            .overtake(&[1])
            .rehearse_retry(2)
            .retry(&[1], witness)
            .expect(&next);
    }
}

/// Passes retry 1, overtakes retry 2, and rehearses retry 3.
fn with_a_second_witness() -> Script {
    let mut script = Script::new(LIVE, &[1, 2, 3]);
    script
        .retry(&[1], Failed(overtaken(1)))
        .run(RunMode::Pass, MessageResult::Behind(page(&[2, 3])))
        .rehearse_retry(2)
        .retry(&[1], Failed(overtaken(1)))
        .retry(&[2], Failed(waiting(2)))
        .run(RunMode::Rehearse, MessageResult::Rehearsed)
        .retry(&[2], Failed(waiting(2)))
        .overtake(&[2])
        .rehearse_retry(3);
    script
}

#[test]
fn a_second_witness_that_still_fails_is_called_once() {
    let mut script = with_a_second_witness();
    script.expect(&RehearseRetry(2)).0.retried(NOW, Failed(overtaken(2)));
    script.expect(&Retry(vec![3]));
}

#[test]
fn a_second_witness_applies_only_if_the_first_still_fails() {
    with_a_second_witness().rehearse_retry(2).retry(&[1], Finished(1)).expect(&Restart);
    for (second, next) in [(Finished(1), Restart), (Failed(overtaken(2)), Retry(vec![3]))] {
        with_a_second_witness()
            .rehearse_retry(2)
            .retry(&[1], Failed(overtaken(1)))
            .retry(&[2], second)
            .expect(&next);
    }
}

#[test]
fn a_first_attempt_passes_a_failed_recall_and_keeps_it_as_the_witness() {
    Script::new(CatchUpBatch { messages: 3, ..LIVE }, &[1, 2, 3])
        .retry(&[1], Failed(overtaken(1)))
        .run(RunMode::Pass, MessageResult::Behind(page(&[3])))
        .rehearse_retry(3)
        .retry(&[1], Failed(overtaken(1)))
        .retry(&[3], Finished(1))
        .run(RunMode::Pass, MessageResult::Other)
        .expect(&End);
}

#[test]
fn a_message_that_has_failed_is_rehearsed_before_it_passes() {
    Script::new(CatchUpBatch { attempt: 2, ..LIVE }, &[1])
        .retry(&[1], Failed(overtaken(1)))
        .run(RunMode::Rehearse, MessageResult::Rehearsed)
        .retry(&[1], Failed(overtaken(1)))
        .expect(&Run(RunMode::Pass));
}

#[test]
fn an_external_call_lets_the_second_retry_overtake_first() {
    Script::new(EXTERNAL, &[1, 2, 3])
        .retry(&[1], Failed(waiting(1)))
        .retry(&[2], Finished(1))
        .overtake(&[1])
        .retry(&[2], Finished(1))
        .retry(&[3], Finished(1))
        .expect(&Run(RunMode::Pass));
}

#[test]
fn an_external_call_that_succeeds_has_overtaken_the_unread_retries_too() {
    let mut script = Script(CatchUp::new(NOW, EXTERNAL, RetryPage { ids: vec![1], has_more: true }));
    script.expect(&Read(1)).0.read(RetryPage { ids: vec![2], has_more: true });
    script.retry(&[1], Failed(waiting(1))).retry(&[2], Failed(waiting(2)));
    script.run(RunMode::Rehearse, MessageResult::Applied).expect(&Read(usize::MAX)).0.read(page(&[3]));
    script.overtake(&[1, 2, 3]).expect(&End);
}

#[test]
fn a_batch_returns_to_its_scheduler_if_it_is_waiting_or_needs_a_rehearsal() {
    let batch = CatchUpBatch { messages: 2, ..LIVE };
    Script::new(CatchUpBatch { rank: waiting(5), ..batch }, &[1]).expect(&End);
    Script::new(batch, &[1]).retry(&[1], Failed(waiting(1))).expect(&End);
}

#[test]
fn a_batch_returns_after_a_second_unless_its_message_is_next() {
    for (ids, next) in [(&[1, 2][..], End), (&[1], Run(RunMode::Apply))] {
        let mut script = Script::new(LIVE, ids);
        script.0.retried(Millis(1_000), Finished(1));
        script.expect(&next);
    }
}

#[test]
fn a_suspect_runs_its_retries_one_at_a_time() {
    for (is_suspect, next) in [(false, vec![2, 3]), (true, vec![2])] {
        Script::new(CatchUpBatch { is_suspect, ..LIVE }, &[1, 2, 3])
            .retry(&[1], Finished(1))
            .expect(&Retry(next));
    }
}

#[test]
fn only_a_recall_uses_the_budget_or_survives_a_cancellation() {
    let (catch_up, mut budget) = (CatchUp::new(NOW, LIVE, page(&[1])), RecallBudget::default());
    let slow = Some(RetryCost { took: Millis(1_000), retry_after: None });
    for (first, cost, recalls) in [
        (waiting(1), slow, true),
        (overtaken(1), slow, false),
        (waiting(1), None, false),
        (overtaken(1), None, true),
    ] {
        catch_up.charge(&mut budget, NOW, first, cost);
        assert_eq!(RunMode::Apply.recalls(budget, NOW), recalls, "after {first:?} and {cost:?}");
    }
    assert_eq!(catch_up.cancelled(waiting(1)), None);
    assert_eq!(catch_up.cancelled(overtaken(1)), Some(Failed(overtaken(1))));
}
