//! Checks that each period of a schedule ran once, and that its calls kept to their rate limit.

use sqlx::PgConnection;
use tokio::time::{Instant, sleep};

use super::service::{IDLE_TIMEOUT, POLL_INTERVAL};

const INTERVAL_MS: i64 = 1_000;
/// The limit of a second, and two starts that a fault delayed after their turns.
const MAX_STARTS: usize = 4 + 2;

/// The periods up to the first that is due after `$1`.
const PERIODS: &str = "
    SELECT due, calls, (SELECT count(*) FROM limited_calls c WHERE c.due = p.due) FROM periods p
    WHERE due <= (SELECT min(due) FROM periods WHERE due > $1) ORDER BY due";

/// A period's due time, and its calls as submitted and as applied.
type PeriodRow = (i64, i64, i64);

/// Waits for the periods that are due by now. Returns their number, and what is wrong.
pub async fn audit_schedules(connection: &mut PgConnection) -> sqlx::Result<(usize, Option<String>)> {
    let now = sqlx::query_scalar("SELECT (extract(epoch FROM clock_timestamp()) * 1000)::int8");
    let (now, started): (i64, _) = (now.fetch_one(&mut *connection).await?, Instant::now());
    loop {
        let periods: Vec<PeriodRow> = sqlx::query_as(PERIODS).bind(now).fetch_all(&mut *connection).await?;
        let starts = sqlx::query_scalar("SELECT started FROM limited_calls ORDER BY started");
        let fault = fault(&periods, &starts.fetch_all(&mut *connection).await?);
        if fault.is_none() || started.elapsed() > IDLE_TIMEOUT {
            return Ok((periods.len(), fault));
        }
        sleep(POLL_INTERVAL).await;
    }
}

fn fault(periods: &[PeriodRow], starts: &[i64]) -> Option<String> {
    if periods.is_empty() {
        return Some("the schedule has stopped".to_owned());
    }
    if let Some(pair) = periods.windows(2).find(|pair| pair[1].0 - pair[0].0 != INTERVAL_MS) {
        return Some(format!("a period was lost or repeated: {pair:?}"));
    }
    if let Some(period) = periods.iter().find(|(_, submitted, applied)| submitted != applied) {
        return Some(format!("a limited call was lost or repeated: {period:?}"));
    }
    let crowded = starts.windows(MAX_STARTS + 1).find(|starts| starts[MAX_STARTS] - starts[0] < 1_000);
    crowded.map(|starts| format!("calls exceeded their rate limit: {starts:?}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_fault_is_found() {
        let first = (1_000, 0, 0);
        assert_eq!(fault(&[first, (2_000, 10, 10)], &[0, 1, 2, 3, 4, 5, 1_000]), None);
        for periods in [&[][..], &[first, first], &[first, (3_000, 0, 0)], &[(1_000, 10, 11)]] {
            assert!(fault(periods, &[]).is_some(), "{periods:?}");
        }
        assert!(fault(&[first], &[0, 1, 2, 3, 4, 5, 999]).is_some());
    }
}
