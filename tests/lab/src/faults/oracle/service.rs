//! Checks that each job, webhook and request took effect once.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use sqlx::PgConnection;
use tokio::time::{Instant, sleep};

use super::Verdict;
use crate::faults::worker::Service;

/// Covers the lease of a killed worker, and then a scheduled retry.
pub(super) const IDLE_TIMEOUT: Duration = Duration::from_secs(90);
pub(super) const POLL_INTERVAL: Duration = Duration::from_millis(500);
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

/// The final status and body of each copy of a request.
pub struct ClientReplies {
    pub number: i64,
    pub replies: [(u16, String); 3],
}

/// Checks the requests with the numbers 1 to `sent`. Also returns how many got a reply other than the committed one.
pub async fn audit_requests(
    sent: usize,
    clients: &[ClientReplies],
    connection: &mut PgConnection,
) -> sqlx::Result<(u64, Verdict)> {
    let rows: Vec<(i64, String)> =
        sqlx::query_as("SELECT number, transaction::text FROM requests").fetch_all(connection).await?;
    let applied: Vec<_> = rows.iter().map(|(number, _)| *number).collect();
    let (mut unequal, mut verdict) = (0, evaluate("request", &(1..).take(sent).collect(), &applied));
    let committed: BTreeMap<_, _> = rows.into_iter().collect();
    for ClientReplies { number, replies } in clients {
        let expected = committed.get(number);
        if replies.iter().any(|(status, body)| *status != 201 || Some(body) != expected) {
            unequal += 1;
            verdict.example(|| format!("request {number} committed {expected:?}, but got {replies:?}"));
        }
    }
    Ok((unequal, verdict))
}

pub(super) fn evaluate(kind: &str, expected: &BTreeSet<i64>, applied: &[i64]) -> Verdict {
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
