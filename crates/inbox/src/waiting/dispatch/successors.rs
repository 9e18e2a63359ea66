//! Reads ahead behind leased messages, so that a key's backlog runs in batches.

use std::collections::HashMap;

use super::LeaseRequest;
use crate::db::{Statement, sql};
use crate::failure::Reason;
use crate::transaction::TransactionStore;
use crate::waiting::DeadLetter;
use handstamp_flow::waiting::{WaitingSearch, WaitingState};

/// The most payload that one statement reads ahead: a quarter of what a scheduler buffers.
pub(super) const MAX_BYTES: i64 = 8 << 20;

/// Whether the row `h` has the lowest id of its key. A job with a lower one may have committed since its lease, and
/// must run before those that were submitted after it.
macro_rules! is_lowest {
    () => {
        concat!(
            "(h.source IS DISTINCT FROM 'apply' OR h.order_key IS NULL OR h.id = ",
            lowest!("h.consumer", "h.order_key", "$4"),
            ")"
        )
    };
}

/// Selects up to `$2` rows behind each of the rows `$1`, and up to `$3` bytes in all.
macro_rules! behind {
    ($follows:literal, $order:literal) => {
        sql(concat!(
            letters!(),
            "WHERE d.id = ANY (ARRAY(SELECT id FROM (
                 SELECT next.id, sum(size) OVER (ORDER BY next.",
            $order,
            ") AS total FROM handstamp.dead_letters h, LATERAL (
                     SELECT id, version, coalesce(length(payload), 0) AS size FROM handstamp.dead_letters
                     WHERE consumer = h.consumer AND ",
            $follows,
            " LIMIT $2) AS next
                 WHERE h.id = ANY ($1) AND ",
            is_lowest!(),
            ") AS ahead WHERE total <= $3))"
        ))
        .sqlite(concat!(
            letters!(),
            "WHERE d.id IN (SELECT id FROM (
                 SELECT next.id, total(length(next.payload)) OVER (ORDER BY next.",
            $order,
            ") AS total
                 FROM handstamp.dead_letters h CROSS JOIN handstamp.dead_letters next ON next.id IN (
                     SELECT id FROM handstamp.dead_letters WHERE consumer = h.consumer AND ",
            $follows,
            " LIMIT $2)
                 WHERE h.id {in $1} AND ",
            is_lowest!(),
            ") WHERE total <= $3)"
        ))
    };
}

/// What orders a row with its successors.
#[derive(PartialEq, Eq, Hash)]
enum Chain {
    OrderKey(Vec<u8>),
    Entity(Vec<u8>),
}

impl Chain {
    fn of(letter: &DeadLetter) -> Option<Self> {
        let entity = || letter.sequence.clone().filter(|_| letter.has_reason(Reason::Early));
        letter.order_key.clone().map(Self::OrderKey).or_else(|| Some(Self::Entity(entity()?.0)))
    }
}

/// Returns each head with the successors that can run right after it.
pub(super) async fn read<DB: TransactionStore>(
    connection: &mut DB::Connection,
    search: &mut WaitingSearch,
    heads: Vec<DeadLetter>,
    request: LeaseRequest<'_>,
    floor: i64,
) -> sqlx::Result<Vec<Vec<DeadLetter>>> {
    let mut chains = HashMap::new();
    // A message that has failed will probably fail again.
    for (index, head) in heads.iter().enumerate().filter(|(_, head)| !head.was_tried()) {
        let chain = Chain::of(head).filter(|_| head.order_key.is_some() || request.follows_versions);
        let chain = chain.filter(|(Chain::OrderKey(key) | Chain::Entity(key))| {
            search.may_read_ahead(key, head.crashes > 0)
        });
        chains.extend(chain.map(|chain| (chain, index)));
    }
    let each = request.successors.0.min(request.successors.1 / chains.len().max(1));
    let mut runs: Vec<_> = heads.into_iter().map(|head| vec![head]).collect();
    for by_key in [true, false] {
        let heads = chains.values().map(|index| &runs[*index][0]);
        let ids: Vec<_> =
            heads.filter(|head| head.order_key.is_some() == by_key).map(|head| head.id).collect();
        if ids.is_empty() || each == 0 {
            continue;
        }
        let statement = statement::<DB>(by_key).bind_list(ids).bind(i64::try_from(each).unwrap_or(i64::MAX));
        let mut found: Vec<DeadLetter> = statement.bind(MAX_BYTES).bind(floor).fetch_all(connection).await?;
        found.sort_by_key(|next| (version(next).filter(|_| !by_key), next.id));
        for next in found {
            let Some((chain, index)) = Chain::of(&next).and_then(|chain| chains.remove_entry(&chain)) else {
                continue;
            };
            let can_run = if by_key {
                next.state == WaitingState::Blocked || next.is_due
            } else {
                next.state == WaitingState::Early
                    && runs[index].last().and_then(version) == version(&next).map(|next| next - 1)
            };
            // A chain ends at its first row that cannot run.
            if can_run {
                runs[index].push(next);
                chains.insert(chain, index);
            }
        }
    }
    Ok(runs)
}

fn version(letter: &DeadLetter) -> Option<i64> {
    letter.sequence.as_ref().map(|(_, version)| *version)
}

fn statement<DB: TransactionStore>(by_key: bool) -> Statement<DB> {
    if by_key {
        behind!(
            "(order_key, id) > (h.order_key, h.id) AND order_key <= h.order_key AND closed_at IS NULL ORDER BY order_key, id",
            "id"
        )
    } else {
        behind!(
            "entity = h.entity AND version > h.version AND (reason = 'early') IS TRUE ORDER BY version",
            "version"
        )
    }
}
