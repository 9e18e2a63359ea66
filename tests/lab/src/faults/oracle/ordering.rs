//! Finds calls that overlapped, and old values that replaced newer ones. Only committed writes count, so a worker may
//! call a handler and roll back at any time.

use std::collections::BTreeMap;

use sqlx::PgConnection;

use crate::faults::ledger::LedgerState;

/// Partition, account, offset and event.
type Write = (i32, i64, i64, i64);

/// Each key's writes in commit order, followed by the value that it ends on. A deposit locks its account before its
/// effect gets an id.
const WRITES: &str = "
SELECT partition, account, position, event
FROM (SELECT partition, account, position, event, id FROM effects
      UNION ALL SELECT partition, account, position, event, NULL FROM last_writes) AS writes
ORDER BY id NULLS LAST";

/// Returns how many updates the load-change-save counters lost.
pub async fn lost_updates(connection: &mut PgConnection) -> sqlx::Result<u64> {
    let lost = "SELECT (SELECT count(*) FROM effects) - coalesce(sum(events), 0)::int8 FROM counters";
    sqlx::query_scalar(lost).fetch_one(connection).await.map(i64::unsigned_abs)
}

/// Describes each message key that went back to an older value, even if a later event has corrected it.
pub async fn stale_keys(state: &LedgerState, connection: &mut PgConnection) -> sqlx::Result<Vec<String>> {
    Ok(stale_among(&sqlx::query_as(WRITES).fetch_all(connection).await?, state))
}

fn stale_among(writes: &[Write], state: &LedgerState) -> Vec<String> {
    let (mut newest, mut overwritten) = (BTreeMap::new(), BTreeMap::new());
    let mut first_offsets: BTreeMap<usize, BTreeMap<i32, i64>> = BTreeMap::new();
    for (partition, log) in (0..).zip(&state.logs) {
        for (offset, number) in (0..).zip(log) {
            first_offsets.entry(*number).or_default().entry(partition).or_insert(offset);
        }
    }
    for &(partition, account, offset, event) in writes {
        // After log truncation, the offset belongs to another event and says nothing about order.
        let is_event = |number: &usize| usize::try_from(event) == Ok(*number);
        let Some(number) = state.number_at(partition, offset).filter(is_event) else { continue };
        // A resend of a parked event is applied in that event's place, which may be in another partition.
        let copies = &first_offsets[&number];
        let offset = copies[&partition];
        let newer = newest.entry((partition, account)).or_insert(-1);
        if offset < *newer {
            let text =
                format!("stale: {partition}@{offset} overwrote {partition}@{newer} in account {account}");
            overwritten.insert((partition, account), text);
        } else if copies.len() == 1 {
            *newer = offset;
        }
    }
    overwritten.into_values().collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::faults::ledger::Event;

    fn state() -> LedgerState {
        LedgerState {
            events: vec![Event::valid(1); 4],
            logs: vec![vec![0, 1, 2, 3]],
            ..LedgerState::default()
        }
    }

    fn stale(order: [i64; 4], state: &LedgerState) -> usize {
        stale_among(&order.map(|event| (0, 1, event, event)), state).len()
    }

    #[test]
    fn swapped_retries_are_stale_although_the_key_ends_on_its_newest_value() {
        assert_eq!(stale([0, 1, 2, 3], &state()), 0);
        assert_eq!(stale([1, 0, 2, 3], &state()), 1);
    }

    #[test]
    fn a_resend_has_the_place_of_its_event() {
        let state = LedgerState { logs: vec![vec![0, 1, 0]], ..state() };
        let (resend, successor) = ((0, 1, 2, 0), (0, 1, 1, 1));
        assert!(stale_among(&[resend, successor], &state).is_empty());
        assert_eq!(stale_among(&[successor, resend], &state).len(), 1);
    }

    #[test]
    fn other_keys_and_truncated_records_set_no_order() {
        assert!(stale_among(&[(0, 2, 1, 1), (0, 1, 3, 9), (0, 1, 0, 0)], &state()).is_empty());
    }
}
