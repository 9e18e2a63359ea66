//! A destination's route: the settings that all of its relays must share, because each sends every service's events.

use std::time::Duration;

use serde_json::json;
use sqlx::Pool;

use super::OutboxStore;
use crate::db::{Dialect, FromRow, Row, Timed as _, audit, prepare_search, seconds, sql};
use crate::failure::Failure;
use crate::transaction::{HOUSEKEEPING, Transaction, TransactionStore, begin_reading};
use handstamp_core::sink::KAFKA;
use handstamp_flow::relay::{ClusterNames, RouteDecision, StoredRoute, cluster_of};

const STEP: &str = "checking the outbox's route";

/// How long a disagreement outlasts the relay that last recorded it.
const CONTEST_SECONDS: i32 = 30;

/// How many events or timers one transaction gives to another cluster.
const ADOPT_BATCH: u64 = 50_000;

/// A relay's side of the comparison.
#[derive(Clone, Copy, Debug)]
pub struct OwnRoute<'a> {
    pub route: &'a str,
    /// Its bootstrap servers.
    pub address: &'a str,
    /// Whether its worker has written events.
    pub has_published: bool,
}

/// The result of the comparison.
#[derive(Clone, Debug)]
pub enum Agreement {
    /// The relay may send the events of this cluster.
    Send(ClusterNames),
    /// This other route keeps it from sending.
    Conflict(String),
}

/// Compares a relay's route with the stored one.
pub async fn agree<DB: TransactionStore>(
    pool: &Pool<DB>,
    destination: &str,
    own: OwnRoute<'_>,
) -> Result<Agreement, Failure> {
    let mut transaction = Transaction::begin(pool, HOUSEKEEPING).await?;
    let agreement = agree_on::<DB>(transaction.connection(), destination, own).await?;
    transaction.commit().await.map(|()| agreement)
}

pub(super) async fn agree_on<DB: TransactionStore>(
    connection: &mut DB::Connection,
    destination: &str,
    own: OwnRoute<'_>,
) -> Result<Agreement, Failure> {
    let (stored, mut addresses) = read::<DB>(connection, destination, own.route).await?;
    if !ClusterNames::new(own.route, &addresses).contains(own.address) {
        let append = sql(
            "UPDATE handstamp.relay_leases SET addresses = addresses || $2 WHERE destination = $1 RETURNING addresses",
        );
        let line = ClusterNames::line(own.route, own.address);
        addresses = append.bind(destination).bind(line).fetch_one(connection).timed::<DB>(STEP).await?;
    }
    let other = match stored.decide(own.route, own.has_published) {
        RouteDecision::Send => None,
        RouteDecision::Wait(other) => Some(other),
        RouteDecision::Claim => {
            let claim = sql(CLAIM).bind(destination).bind(own.route);
            let route: String = claim.fetch_one(connection).timed::<DB>(STEP).await?;
            (route != own.route).then_some(route)
        }
        RouteDecision::Contest(other) => {
            sql(CONTEST)
                .bind(destination)
                .bind(own.route)
                .bind(CONTEST_SECONDS)
                .execute(connection)
                .timed::<DB>(STEP)
                .await?;
            Some(other)
        }
    };
    Ok(other.map_or_else(|| Agreement::Send(ClusterNames::new(own.route, &addresses)), Agreement::Conflict))
}

/// Events that no relay has sent for a while.
#[derive(Debug)]
pub struct Overdue {
    /// The clusters that the oldest of them name.
    pub clusters: Vec<String>,
    pub route: Option<StoredRoute>,
}

/// Looks for events to Kafka that have waited for this long, and writes nothing.
pub async fn overdue<DB: TransactionStore>(
    pool: &Pool<DB>,
    age: Duration,
) -> Result<Option<Overdue>, Failure> {
    let mut transaction = begin_reading(pool).await.map_err(|error| Failure::environment(STEP, error))?;
    let connection = &mut *transaction;
    prepare_search::<DB>(connection).timed::<DB>(STEP).await?;
    let clusters: Vec<String> = sql("
        SELECT DISTINCT coalesce(first.cluster, '') FROM generate_series(0, 63) AS s (shard),
             LATERAL (SELECT written_at, cluster FROM handstamp.outbox o WHERE o.shard = s.shard ORDER BY o.id LIMIT 1) AS first
        WHERE first.written_at <= {now + $1::int4}")
    .sqlite(
        "SELECT DISTINCT coalesce(cluster, '') FROM (SELECT written_at, cluster FROM handstamp.outbox ORDER BY id LIMIT 64)
         WHERE written_at <= {now + $1}",
    )
    .bind(-seconds(age))
    .fetch_all(connection)
    .timed::<DB>(STEP)
    .await?;
    let mut overdue = None;
    if !clusters.is_empty() {
        let stored: Option<RouteRow> =
            sql(STORED).bind(KAFKA).fetch_optional(connection).timed::<DB>(STEP).await?;
        overdue = Some(Overdue {
            clusters: clusters.into_iter().filter(|name| !name.is_empty()).collect(),
            route: stored.map(|row| row.0),
        });
    }
    transaction.commit().timed::<DB>(STEP).await.map(|()| overdue)
}

const STORED: &str = "
    SELECT route, is_claimed, CASE WHEN other_until > {now} THEN other_route END, addresses
    FROM handstamp.relay_leases WHERE destination = $1 AND route IS NOT NULL";

const CLAIM: &str = "
    UPDATE handstamp.relay_leases SET route = CASE WHEN is_claimed THEN route ELSE $2 END, is_claimed = true
    WHERE destination = $1 RETURNING route";

const CONTEST: &str =
    "UPDATE handstamp.relay_leases SET other_route = $2, other_until = {now + $3} WHERE destination = $1";

struct RouteRow(StoredRoute, String);

impl FromRow for RouteRow {
    fn from_row<DB: Dialect>(row: &Row<DB>) -> sqlx::Result<Self> {
        Ok(Self(StoredRoute { route: row.at(0)?, is_claimed: row.at(1)?, other: row.at(2)? }, row.at(3)?))
    }
}

/// Reads the route and the recorded addresses, after storing `default` if there is none.
async fn read<DB: TransactionStore>(
    connection: &mut DB::Connection,
    destination: &str,
    default: &str,
) -> Result<(StoredRoute, String), Failure> {
    let stored = sql(STORED);
    let RouteRow(route, addresses) =
        match stored.bind(destination).fetch_optional(connection).timed::<DB>(STEP).await? {
            Some(row) => row,
            None => {
                sql("
                    INSERT INTO handstamp.relay_leases AS l (destination, route) VALUES ($1, $2)
                    ON CONFLICT (destination) DO UPDATE SET route = coalesce(l.route, $2)
                    RETURNING route, is_claimed, other_route, addresses")
                .bind(destination)
                .bind(default)
                .fetch_one(connection)
                .timed::<DB>(STEP)
                .await?
            }
        };
    Ok((route, addresses))
}

/// Replaces the route, and returns the previous one.
pub async fn change<DB: TransactionStore>(
    pool: &Pool<DB>,
    destination: &str,
    route: &str,
) -> Result<String, Failure> {
    let mut transaction = Transaction::begin(pool, HOUSEKEEPING).await?;
    let connection = transaction.connection();
    let previous = read::<DB>(connection, destination, route).await?.0.route;
    sql("UPDATE handstamp.relay_leases SET route = $2, is_claimed = true WHERE destination = $1")
        .bind(destination)
        .bind(route)
        .execute(connection)
        .timed::<DB>(STEP)
        .await?;
    audit::record::<DB>(connection, "outbox reroute", None, &json!({ "from": previous, "to": route }))
        .await?;
    transaction.commit().await.map(|()| previous)
}

/// Gives the waiting events of the cluster `from`, or of all others, to a route's cluster, and makes the refused ones due.
/// It commits in batches, because there may be millions. Timers come first, because they become events.
pub async fn adopt<DB: OutboxStore>(pool: &Pool<DB>, route: &str, from: Option<&str>) -> Result<(), Failure> {
    const TIMERS: &str = "
        UPDATE handstamp.timers SET cluster = $1 WHERE id IN (
            SELECT id FROM handstamp.timers
            WHERE cluster <> $1 AND coalesce($2, cluster) IN (cluster, replace(replace(cluster, $4, ''), $5, '')) LIMIT $3)";
    const EVENTS: &str = "
        UPDATE handstamp.outbox SET cluster = $1, retry_at = CASE WHEN retry_at IS NOT NULL THEN {now} END WHERE id IN (
            SELECT id FROM handstamp.outbox
            WHERE cluster <> $1 AND coalesce($2, cluster) IN (cluster, replace(replace(cluster, $4, ''), $5, '')) LIMIT $3)";
    const ONE_PER_SHARD: &str = "SELECT min(id) FROM handstamp.outbox GROUP BY shard";
    for update in [TIMERS, EVENTS] {
        loop {
            let mut transaction = Transaction::begin(pool, HOUSEKEEPING).await?;
            let connection = transaction.connection();
            let batch = async {
                if update == EVENTS && DB::WRITERS > 1 {
                    // A relay deletes its events in another order, which could deadlock.
                    let ids: Vec<i64> = sql(ONE_PER_SHARD).fetch_all(connection).await?;
                    DB::lock_shards(connection, &ids).await?;
                }
                sql(update)
                    .bind(cluster_of(route))
                    .bind(from)
                    .bind(ADOPT_BATCH.cast_signed())
                    // A relay prints an address without its line breaks.
                    .bind("\n")
                    .bind("\r")
                    .execute(connection)
                    .await
            };
            let updated = batch.timed_by(HOUSEKEEPING, "changing the outbox").await?;
            transaction.commit().await?;
            if updated < ADOPT_BATCH {
                break;
            }
        }
    }
    Ok(())
}
