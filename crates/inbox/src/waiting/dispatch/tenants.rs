//! Runs the steps of a `LeaseTransaction` that read a tenant's load, and walk through its rows.

use super::search::number;
use super::tenant_statements::{
    LOCK_TENANTS, TENANT_LOADS, TENANT_LOADS_ON_SQLITE, WALK, WALK_BACK, WALK_BACK_ON_SQLITE, WALK_ON_SQLITE,
};
use crate::db::{ConsumerId, Dialect, FromRow, Row, Statement, Syntax, sql};
use crate::transaction::TransactionStore;
use crate::waiting::rate_limits;
use crate::waiting::tenants::turn;
use handstamp_flow::waiting::{
    Candidate, DuePosition, KeyShare, ShareRows, Tenant, TenantLimits, TenantLoad,
};

/// Locks tenants until the transaction ends, and returns the load of each that no other worker has locked.
pub(super) async fn loads<DB: TransactionStore>(
    connection: &mut DB::Connection,
    consumer: ConsumerId,
    tenants: &[Tenant],
    limits: TenantLimits,
) -> sqlx::Result<Vec<Option<TenantLoad>>> {
    let names: Vec<_> = tenants.iter().map(|tenant| hex::encode(tenant.name())).collect();
    // The next statements need a snapshot that is newer than the locks.
    let are_locked: Vec<bool> = match DB::SYNTAX {
        Syntax::Postgres => {
            sql(LOCK_TENANTS.text()).bind(consumer.0).bind_list(&names).fetch_all(connection).await?
        }
        Syntax::Sqlite => vec![true; tenants.len()],
    };
    let mut loads = vec![TenantLoad::default(); tenants.len()];
    if let Some(limit) = limits.running {
        let counts: Vec<i64> = sql(TENANT_LOADS.text())
            .sqlite(TENANT_LOADS_ON_SQLITE.text())
            .bind(consumer.0)
            .bind_list(&names)
            .bind_list(tenants.iter().map(|tenant| turn(tenant.name())).collect::<Vec<_>>())
            .bind(i64::from(limit))
            .bind(false)
            .bind(true)
            .fetch_all(connection)
            .await?;
        for (load, count) in loads.iter_mut().zip(counts) {
            load.running = usize::try_from(count).unwrap_or(usize::MAX);
        }
    }
    if limits.rate_limit.is_some() {
        for (load, permits) in
            loads.iter_mut().zip(rate_limits::of_tenants::<DB>(connection, consumer, tenants).await?)
        {
            load.permits = permits;
        }
    }
    Ok(loads.into_iter().zip(are_locked).map(|(load, is_locked)| is_locked.then_some(load)).collect())
}

/// A row that a walk has found, or without `bytes`, the last that it has read.
struct WalkRow {
    /// The index of its share, from 1.
    place: i64,
    position: DuePosition,
    bytes: Option<i64>,
}

impl FromRow for WalkRow {
    fn from_row<DB: Dialect>(row: &Row<DB>) -> sqlx::Result<Self> {
        Ok(Self {
            place: row.at(0)?,
            position: DuePosition { micros: row.at(1)?, id: row.at(2)? },
            bytes: row.at(3)?,
        })
    }
}

/// Runs the walks of tenants in one direction.
pub(super) async fn walk<DB: TransactionStore>(
    connection: &mut DB::Connection,
    consumer: ConsumerId,
    mut walks: Vec<(&Tenant, &KeyShare, &mut ShareRows)>,
    floor: i64,
) -> sqlx::Result<()> {
    // SQLite has no lateral joins, and no round trips to save.
    let together = match DB::SYNTAX {
        Syntax::Postgres => usize::MAX,
        Syntax::Sqlite => 1,
    };
    for walks in walks.chunks_mut(together) {
        let statement: Statement<DB> = if walks[0].1.is_reversed {
            sql(WALK_BACK.text()).sqlite(WALK_BACK_ON_SQLITE.text())
        } else {
            sql(WALK.text()).sqlite(WALK_ON_SQLITE.text())
        };
        let column =
            |value: fn(&KeyShare) -> i64| walks.iter().map(|(_, share, _)| value(share)).collect::<Vec<_>>();
        let mut rows: Vec<WalkRow> = statement
            .bind(consumer.0)
            .bind_list(walks.iter().map(|(tenant, ..)| hex::encode(tenant.name())).collect::<Vec<_>>())
            .bind_list(walks.iter().map(|(tenant, ..)| turn(tenant.name())).collect::<Vec<_>>())
            .bind_list(column(|share| share.is_retry.into()))
            .bind_list(column(|share| share.after.micros))
            .bind_list(column(|share| share.after.id))
            .bind_list(column(|share| number(share.limit)))
            .bind(floor)
            .fetch_all(connection)
            .await?;
        rows.sort_unstable_by_key(|row| row.position);
        for WalkRow { place, position, bytes } in rows {
            let (.., found) = &mut walks[usize::try_from(place - 1).unwrap_or_default()];
            match bytes {
                Some(bytes) => found.candidates.push(Candidate { position, bytes }),
                None => found.stopped_at = Some(position),
            }
        }
    }
    Ok(())
}
