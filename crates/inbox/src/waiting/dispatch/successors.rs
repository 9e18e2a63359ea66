//! Reads ahead behind leased messages, so that a key's backlog runs in batches.

use std::collections::HashMap;

use super::statements::{NEXT_OF_KEY, NEXT_OF_KEY_ON_SQLITE, NEXT_VERSIONS, NEXT_VERSIONS_ON_SQLITE};
use crate::db::{Statement, sql};
use crate::failure::Reason;
use crate::transaction::TransactionStore;
use crate::waiting::WaitingRow;
use crate::waiting::may_run::may_follow;
use handstamp_flow::waiting::{LeaseTransaction, MAX_LEASE_BYTES, WaitingState};

/// What orders a row with its successors.
#[derive(PartialEq, Eq, Hash)]
enum Chain {
    OrderKey(Vec<u8>),
    Entity(Vec<u8>),
}

impl Chain {
    fn of(row: &WaitingRow) -> Option<Self> {
        let entity = || row.sequence.clone().filter(|_| row.has_reason(Reason::Early));
        row.order_key.clone().map(Self::OrderKey).or_else(|| Some(Self::Entity(entity()?.0)))
    }
}

/// Returns each head with the successors that can run right after it.
pub(super) async fn read<DB: TransactionStore>(
    connection: &mut DB::Connection,
    steps: &mut LeaseTransaction,
    heads: Vec<WaitingRow>,
    follows_versions: bool,
    floor: i64,
) -> sqlx::Result<Vec<Vec<WaitingRow>>> {
    let mut chains = HashMap::new();
    for (index, head) in heads.iter().enumerate() {
        let chain = Chain::of(head).filter(|_| head.order_key.is_some() || follows_versions);
        let chain = chain.filter(|(Chain::OrderKey(key) | Chain::Entity(key))| {
            steps.may_read_ahead(key, head.as_leased())
        });
        chains.extend(chain.map(|chain| (chain, index)));
    }
    let each = steps.successors(chains.len());
    let mut runs: Vec<_> = heads.into_iter().map(|head| vec![head]).collect();
    for by_key in [true, false] {
        let heads = chains.values().map(|index| &runs[*index][0]);
        let ids: Vec<_> =
            heads.filter(|head| head.order_key.is_some() == by_key).map(|head| head.id).collect();
        if ids.is_empty() || each == 0 {
            continue;
        }
        let statement = statement::<DB>(by_key).bind_list(ids).bind(i64::try_from(each).unwrap_or(i64::MAX));
        let mut found: Vec<WaitingRow> =
            statement.bind(MAX_LEASE_BYTES).bind(floor).fetch_all(connection).await?;
        found.sort_by_key(|next| (version(next).filter(|_| !by_key), next.id));
        for next in found {
            let Some((chain, index)) = Chain::of(&next).and_then(|chain| chains.remove_entry(&chain)) else {
                continue;
            };
            let can_run = if by_key {
                may_follow(&next)
            } else {
                next.state == WaitingState::Early
                    && runs[index].last().and_then(version) == version(&next).map(|next| next - 1)
            };
            // A chain ends at its first row that cannot run, or that needs another tenant's turn.
            let is_own = steps.tenant_limits().is_none()
                || next.as_leased().tenant == runs[index][0].as_leased().tenant;
            if can_run && is_own {
                runs[index].push(next);
                chains.insert(chain, index);
            }
        }
    }
    Ok(runs)
}

fn version(row: &WaitingRow) -> Option<i64> {
    row.sequence.as_ref().map(|(_, version)| *version)
}

fn statement<DB: TransactionStore>(by_key: bool) -> Statement<DB> {
    if by_key {
        sql(NEXT_OF_KEY.text()).sqlite(NEXT_OF_KEY_ON_SQLITE.text())
    } else {
        sql(NEXT_VERSIONS.text()).sqlite(NEXT_VERSIONS_ON_SQLITE.text())
    }
}
