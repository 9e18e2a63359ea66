//! One handler of a shared group is paused.

use super::*;

fn pause(is_paused: bool) -> Event<i64> {
    Event::Paused { topic: 0, handler: 1, is_paused }
}

/// Returns a partition whose second lane has detached, and the running job of the first.
fn detached() -> (Shell, JobId) {
    let mut shell =
        Shell { lanes: 2, ..Shell::new(Config { records_high: 2, records_low: 1, ..Config::default() }) };
    shell.feed(pause(true));
    shell.assign(TP, EPOCH, Some(0), 0);
    shell.record(0);
    shell.record(1);
    let job = shell.start().id;
    (shell, job)
}

#[test]
fn resuming_lets_the_other_handlers_job_finish() {
    let (mut shell, job) = detached();
    let interrupts = |action: &Action<i64>| matches!(action, Action::Cancel { .. } | Action::Reassign { .. });
    shell.feed(pause(false));
    assert!(!shell.actions.iter().any(interrupts), "{:?}", shell.actions);
    shell.finish(job, Outcome::Done);
    assert!(shell.started().is_empty());
    assert!(shell.actions.iter().any(|action| matches!(action, Action::Reassign { .. })));
}

#[test]
fn the_other_handler_is_still_watched_for_stalls() {
    let (mut shell, job) = detached();
    shell.finish(job, Outcome::Done);
    let job = shell.start().id;
    shell.finish(job, Outcome::Done);
    assert_eq!(stalls::probe(&shell, &[Some(2); 2]), []);
    assert_eq!(stalls::probe(&shell, &[Some(5); 2]), [IdleCause::Stalled]);
}
