//! Runs the scans and shares of a `LeaseTransaction`, in a transaction that has called `prepare_search`.

use std::collections::HashMap;

use super::statements::{
    FIRST_ROWS, FIRST_ROWS_ON_SQLITE, NEWEST, NEWEST_KEY, NEWEST_ON_SQLITE, OLDEST, OLDEST_ON_SQLITE,
    SCAN_RETRIES, SCAN_UNTRIED,
};
use super::tenant_statements::{SCAN_TENANT_RETRIES, SCAN_TENANT_UNTRIED};
use super::tenants;
use crate::compact::CollectTree as _;
use crate::db::{ConsumerId, Dialect, FromRow, Row, Statement, expand, sql};
use crate::transaction::TransactionStore;
use crate::waiting::may_run::MAY_RUN;
use handstamp_flow::waiting::{Candidate, DuePosition, KeyShare, Page, Scan, ShareKey, ShareRows, Tenant};

/// A key of a page, or its summary.
struct ScanRow {
    key: Option<ShareKey>,
    position: DuePosition,
    total: i64,
    now_micros: i64,
    tenant: Option<Tenant>,
}

fn tenant<DB: Dialect>(row: &Row<DB>, column: usize) -> sqlx::Result<Option<Tenant>> {
    Ok(row.at::<Option<Vec<u8>>>(column)?.as_deref().map(Tenant::new))
}

impl FromRow for ScanRow {
    fn from_row<DB: Dialect>(row: &Row<DB>) -> sqlx::Result<Self> {
        let unordered = row.at::<Option<i32>>(1)?.map(ShareKey::Unordered);
        Ok(Self {
            key: row.at::<Option<Vec<u8>>>(0)?.map(ShareKey::Ordered).or(unordered),
            position: DuePosition { micros: row.at(2)?, id: row.at(3)? },
            total: row.at(4)?,
            now_micros: row.at(5)?,
            tenant: tenant(row, 6)?,
        })
    }
}

pub(super) async fn scan<DB: TransactionStore>(
    connection: &mut DB::Connection,
    consumer: ConsumerId,
    Scan { is_retry, after, limit }: Scan,
    floor: i64,
    by_tenant: bool,
) -> sqlx::Result<Page> {
    let template = match (by_tenant, is_retry) {
        (false, false) => &SCAN_UNTRIED,
        (false, true) => &SCAN_RETRIES,
        (true, false) => &SCAN_TENANT_UNTRIED,
        (true, true) => &SCAN_TENANT_RETRIES,
    };
    let statement =
        sql(template.text()).bind(consumer.0).bind(after.micros).bind(after.id).bind(number(limit));
    let rows: Vec<ScanRow> = statement.bind(floor).fetch_all(connection).await?;
    let mut page = Page::default();
    for ScanRow { key, position, total, now_micros, tenant } in rows {
        match (key, tenant) {
            (Some(key @ ShareKey::Ordered(_)), Some(tenant)) => {
                page.tenant_keys.push((position, tenant, key));
            }
            (_, Some(tenant)) => {
                page.tenant_keys.push((DuePosition { id: 0, ..position }, tenant, ShareKey::NONE));
            }
            (Some(key), None) => page.keys.push((position, key)),
            (None, None) => {
                page = Page { rows: usize::try_from(total).unwrap_or(0), last: position, now_micros, ..page }
            }
        }
    }
    Ok(page)
}

/// Returns what each share finds.
pub(super) async fn shares<DB: TransactionStore>(
    connection: &mut DB::Connection,
    consumer: ConsumerId,
    shares: &[KeyShare],
    floor: i64,
    by_tenant: bool,
) -> sqlx::Result<Vec<ShareRows>> {
    let mut found: Vec<_> = shares.iter().map(|_| ShareRows::default()).collect();
    ordered::<DB>(connection, consumer, shares, floor, &mut found).await?;
    for is_reversed in [false, true] {
        let walks = shares.iter().zip(&mut found).filter_map(|(share, found)| {
            found.tenant.take_if(|_| !by_tenant);
            let is_wanted = share.key == ShareKey::NONE && share.is_reversed == is_reversed;
            Some((share.tenant.as_ref().filter(|_| is_wanted)?, share, found))
        });
        tenants::walk::<DB>(connection, consumer, walks.collect(), floor).await?;
    }
    let shape = |share: &KeyShare| (share.is_retry, share.is_reversed, share.limit);
    for wanted @ (is_retry, ..) in shares.iter().map(shape).collect_set() {
        let alike = shares.iter().zip(&mut found).filter_map(|(share, found)| match share.key {
            ShareKey::Unordered(key) if share.tenant.is_none() && shape(share) == wanted => {
                Some((key, share, found))
            }
            _ => None,
        });
        let mut alike: Vec<_> = alike.collect();
        if is_retry && !alike.is_empty() {
            let resting: Vec<i32> = sql(expand!("-- :consumer\n{keys_in_backoff}", MAY_RUN))
                .bind(consumer.0)
                .fetch_all(connection)
                .await?;
            alike.retain_mut(|(key, _, found)| {
                found.is_busy = resting.contains(key);
                !found.is_busy
            });
        }
        unordered::<DB>(connection, consumer, alike).await?;
    }
    Ok(found)
}

pub(super) async fn newest_key<DB: TransactionStore>(
    connection: &mut DB::Connection,
    consumer: ConsumerId,
    floor: i64,
    by_tenant: bool,
) -> sqlx::Result<Option<ShareKey>> {
    let row: Option<NewestRow> =
        sql(NEWEST_KEY.text()).bind(consumer.0).bind(floor).fetch_optional(connection).await?;
    Ok(row.and_then(|(order_key, hash, tenant)| {
        let tenant = tenant.filter(|_| by_tenant).map(|name| ShareKey::Tenant(Tenant::new(&name)));
        tenant.or(order_key.map(ShareKey::Ordered)).or(hash.map(ShareKey::Unordered))
    }))
}

/// An order key, a key hash and a tenant.
type NewestRow = (Option<Vec<u8>>, Option<i32>, Option<Vec<u8>>);

struct FirstRow {
    order_key: Vec<u8>,
    candidate: Candidate,
    is_retry: bool,
    /// `None` unless it is due, and `false` if another worker is leasing its key.
    is_available: Option<bool>,
    is_taken: bool,
    tenant: Option<Tenant>,
}

impl FromRow for FirstRow {
    fn from_row<DB: Dialect>(row: &Row<DB>) -> sqlx::Result<Self> {
        Ok(Self {
            order_key: row.at(0)?,
            candidate: Candidate { position: DuePosition { micros: 0, id: row.at(1)? }, bytes: row.at(2)? },
            is_retry: row.at(3)?,
            is_taken: row.at(4)?,
            is_available: row.at(5)?,
            tenant: tenant(row, 6)?,
        })
    }
}

async fn ordered<DB: TransactionStore>(
    connection: &mut DB::Connection,
    consumer: ConsumerId,
    shares: &[KeyShare],
    floor: i64,
    found: &mut [ShareRows],
) -> sqlx::Result<()> {
    let keys = shares.iter().enumerate().filter_map(|(index, share)| match &share.key {
        ShareKey::Ordered(key) => Some((index, key)),
        ShareKey::Unordered(_) | ShareKey::Tenant(_) => None,
    });
    let keys: Vec<_> = keys.collect();
    if keys.is_empty() {
        return Ok(());
    }
    let rows: Vec<FirstRow> = sql(FIRST_ROWS.text())
        .sqlite(FIRST_ROWS_ON_SQLITE.text())
        .bind(consumer.0)
        .bind_list(keys.iter().map(|(_, key)| hex::encode(key)).collect::<Vec<_>>())
        .bind(floor)
        .fetch_all(connection)
        .await?;
    let rows: HashMap<_, _> = rows.iter().map(|row| (&row.order_key, row)).collect();
    for (index, row) in keys.into_iter().filter_map(|(index, key)| Some((index, rows.get(key)?))) {
        let is_own = row.is_retry == shares[index].is_retry;
        found[index].tenant.clone_from(&row.tenant);
        found[index].is_busy = row.is_taken || (is_own && row.is_available.is_some());
        found[index].candidates.extend((is_own && row.is_available == Some(true)).then_some(row.candidate));
    }
    Ok(())
}

struct ShareRow(i32, Candidate);

impl FromRow for ShareRow {
    fn from_row<DB: Dialect>(row: &Row<DB>) -> sqlx::Result<Self> {
        let position = DuePosition { micros: row.at(1)?, id: row.at(2)? };
        Ok(Self(row.at(0)?, Candidate { position, bytes: row.at(3)? }))
    }
}

/// Runs shares that differ only in their keys and positions.
async fn unordered<DB: TransactionStore>(
    connection: &mut DB::Connection,
    consumer: ConsumerId,
    shares: Vec<(i32, &KeyShare, &mut ShareRows)>,
) -> sqlx::Result<()> {
    let Some(&(_, &KeyShare { is_retry, is_reversed, limit, .. }, _)) = shares.first() else { return Ok(()) };
    let statement: Statement<DB> = if is_reversed {
        sql(NEWEST.text()).sqlite(NEWEST_ON_SQLITE.text())
    } else {
        sql(OLDEST.text()).sqlite(OLDEST_ON_SQLITE.text())
    };
    let mut rows: Vec<ShareRow> = statement
        .bind(consumer.0)
        .bind_list(shares.iter().map(|(key, ..)| *key).collect::<Vec<_>>())
        .bind_list(shares.iter().map(|(_, share, _)| share.after.micros).collect::<Vec<_>>())
        .bind_list(shares.iter().map(|(_, share, _)| share.after.id).collect::<Vec<_>>())
        .bind(is_retry)
        .bind(number(limit))
        .fetch_all(connection)
        .await?;
    rows.sort_unstable_by_key(|ShareRow(_, candidate)| candidate.position);
    let mut found: HashMap<_, _> = shares.into_iter().map(|(key, _, found)| (key, found)).collect();
    for ShareRow(key, candidate) in rows {
        found.entry(key).and_modify(|found| found.candidates.push(candidate));
    }
    Ok(())
}

pub(super) fn number(count: usize) -> i64 {
    i64::try_from(count).unwrap_or(i64::MAX)
}
