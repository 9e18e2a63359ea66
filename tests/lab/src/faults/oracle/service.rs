//! Checks that each job and each webhook took effect once.

use std::collections::BTreeSet;
use std::time::Duration;

use sqlx::PgConnection;
use tokio::time::{Instant, sleep};

use super::Verdict;
use crate::faults::worker::Service;

/// Covers the lease of a killed worker, and then a scheduled retry.
const IDLE_TIMEOUT: Duration = Duration::from_secs(90);
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// The jobs that committed deposits enqueued, and those that were applied, in one snapshot.
const JOBS: &str =
    "SELECT ARRAY (SELECT event FROM effects WHERE account % $1 = 1), ARRAY (SELECT number FROM jobs)";

/// Waits for the jobs while they make progress. Returns their number and their violations.
pub async fn audit_jobs(connection: &mut PgConnection) -> sqlx::Result<(usize, Verdict)> {
    let (mut fewest, mut progressed) = (u64::MAX, Instant::now());
    loop {
        let (enqueued, applied): (Vec<i64>, Vec<i64>) =
            sqlx::query_as(JOBS).bind(Service::JOB_MODULUS).fetch_one(&mut *connection).await?;
        let verdict = evaluate("job", &enqueued.iter().copied().collect(), &applied);
        if verdict.lost < fewest {
            (fewest, progressed) = (verdict.lost, Instant::now());
        }
        if verdict.lost == 0 || progressed.elapsed() > IDLE_TIMEOUT {
            return Ok((enqueued.len(), verdict));
        }
        sleep(POLL_INTERVAL).await;
    }
}

/// Checks the webhooks with the numbers 1 to `sent`.
pub async fn audit_webhooks(sent: usize, connection: &mut PgConnection) -> sqlx::Result<Verdict> {
    let applied = sqlx::query_scalar("SELECT number FROM webhooks").fetch_all(connection).await?;
    Ok(evaluate("webhook", &(1..).take(sent).collect(), &applied))
}

fn evaluate(kind: &str, expected: &BTreeSet<i64>, applied: &[i64]) -> Verdict {
    let (mut verdict, mut seen) = (Verdict::default(), BTreeSet::new());
    for number in applied {
        if !expected.contains(number) {
            verdict.foreign += 1;
            verdict.example(|| format!("applied, but never submitted: {kind} {number}"));
        } else if !seen.insert(*number) {
            verdict.applied_twice += 1;
            verdict.example(|| format!("applied again: {kind} {number}"));
        }
    }
    for number in expected.difference(&seen) {
        verdict.lost += 1;
        verdict.example(|| format!("lost: {kind} {number}"));
    }
    verdict
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn surplus_effects_do_not_hide_missing_ones() {
        let expected = BTreeSet::from([1, 2, 3]);
        assert_eq!(evaluate("job", &expected, &[3, 1, 2]), Verdict::default());
        let verdict = evaluate("job", &expected, &[1, 1, 9]);
        assert_eq!((verdict.lost, verdict.applied_twice, verdict.foreign), (2, 1, 1));
    }
}
