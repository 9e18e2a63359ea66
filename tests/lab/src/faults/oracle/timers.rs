//! Compares the timers that fired with the application's ledger.

use std::collections::BTreeSet;

use sqlx::PgConnection;
use tokio::time::{Instant, sleep};

use super::Verdict;
use super::service::{IDLE_TIMEOUT, POLL_INTERVAL, evaluate};

/// Includes a timer that survived its cancellation, so that the audit sees it fire.
const PENDING: &str = "
    SELECT (SELECT count(*) FROM handstamp.timers WHERE schedule IS NULL) + count(*) FROM handstamp.dead_letters
    WHERE closed_at IS NULL AND consumer = (SELECT id FROM handstamp.consumers WHERE name = 'timers')";
const LEDGER: &str = "
    SELECT number, state, EXISTS (SELECT FROM timer_calls c WHERE c.number = l.number AND c.at < l.due)
    FROM timer_ledger l";

/// A timer's number, its state, and whether it fired early.
type LedgerRow = (i64, String, bool);

#[derive(Default)]
pub struct TimerAudit {
    pub set: usize,
    pub cancelled: usize,
    pub replaced: usize,
    /// Timers, and jobs of timers, that the workers never finished.
    pub pending: i64,
    pub fired_early: u64,
    pub fired_cancelled: u64,
    pub verdict: Verdict,
}

/// Waits for the timers while they make progress, and checks them.
pub async fn audit_timers(connection: &mut PgConnection) -> sqlx::Result<TimerAudit> {
    let (mut pending, mut progressed) = (i64::MAX, Instant::now());
    while pending > 0 && progressed.elapsed() < IDLE_TIMEOUT {
        sleep(POLL_INTERVAL).await;
        let left: i64 = sqlx::query_scalar(PENDING).fetch_one(&mut *connection).await?;
        if left < pending {
            (pending, progressed) = (left, Instant::now());
        }
    }
    let ledger: Vec<LedgerRow> = sqlx::query_as(LEDGER).fetch_all(&mut *connection).await?;
    let fired: Vec<i64> = sqlx::query_scalar("SELECT number FROM timer_calls").fetch_all(connection).await?;
    Ok(TimerAudit { pending, ..compare(&ledger, &fired) })
}

fn compare(ledger: &[LedgerRow], fired: &[i64]) -> TimerAudit {
    let (mut audit, mut expected) =
        (TimerAudit { set: ledger.len(), ..TimerAudit::default() }, BTreeSet::new());
    for (number, state, is_early) in ledger {
        let has_fired = fired.contains(number);
        audit.cancelled += usize::from(state == "cancelled");
        audit.replaced += usize::from(state == "replaced");
        if has_fired || state == "set" {
            expected.insert(*number);
        }
        if has_fired && matches!(state.as_str(), "cancelled" | "replaced") {
            audit.fired_cancelled += 1;
            audit.verdict.example(|| format!("fired although {state}: timer {number}"));
        }
        if *is_early {
            audit.fired_early += 1;
            audit.verdict.example(|| format!("fired early: timer {number}"));
        }
    }
    audit.verdict += evaluate("timer", &expected, fired);
    audit
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_violation_has_its_own_count() {
        for (state, calls, is_early, expected) in [
            ("set", 1, false, [0, 0, 0, 0]),
            ("set", 0, false, [1, 0, 0, 0]),
            ("set", 1, true, [0, 0, 1, 0]),
            ("raced", 0, false, [0, 0, 0, 0]),
            ("raced", 2, false, [0, 1, 0, 0]),
            ("cancelled", 0, false, [0, 0, 0, 0]),
            ("cancelled", 1, false, [0, 0, 0, 1]),
            ("replaced", 1, false, [0, 0, 0, 1]),
        ] {
            let audit = compare(&[(7, state.to_owned(), is_early)], &vec![7; calls]);
            let found =
                [audit.verdict.lost, audit.verdict.applied_twice, audit.fired_early, audit.fired_cancelled];
            assert_eq!(found, expected, "{state}, {calls} calls");
        }
    }
}
