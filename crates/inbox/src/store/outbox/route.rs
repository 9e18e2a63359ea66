//! A destination's route: the settings that all of its relays must share, because each sends every service's events.

use std::collections::BTreeSet;
use std::sync::{PoisonError, RwLock};

use serde_json::json;
use sqlx::Pool;

use crate::failure::Failure;
use crate::store::sql::{Timed as _, sql};
use crate::store::transaction::{HOUSEKEEPING, Transaction};
use crate::store::{Store, audit};
use handstamp_flow::relay::{RouteDecision, StoredRoute};

const STEP: &str = "checking the outbox's route";

/// How long a disagreement outlasts the relay that last recorded it.
const CONTEST_SECONDS: i32 = 30;

/// The consumers whose handlers have published in this process. It is global because `apply` has no worker.
static PUBLISHERS: RwLock<BTreeSet<&str>> = RwLock::new(BTreeSet::new());

pub fn has_published(consumer: &str) -> bool {
    PUBLISHERS.read().unwrap_or_else(PoisonError::into_inner).contains(consumer)
}

pub(crate) fn record_publisher(consumer: &'static str) {
    if !has_published(consumer) {
        PUBLISHERS.write().unwrap_or_else(PoisonError::into_inner).insert(consumer);
    }
}

/// A relay's side of the comparison.
#[derive(Clone, Copy, Debug)]
pub struct OwnRoute<'a> {
    pub route: &'a str,
    /// Whether its worker has written events.
    pub has_published: bool,
}

/// Returns the other route that keeps a relay from sending, if there is one.
pub async fn agree<DB: Store>(
    pool: &Pool<DB>,
    destination: &str,
    own: OwnRoute<'_>,
) -> Result<Option<String>, Failure> {
    let mut transaction = Transaction::begin(pool, HOUSEKEEPING).await?;
    let other = agree_on::<DB>(transaction.connection(), destination, own).await?;
    transaction.commit().await.map(|()| other)
}

pub(super) async fn agree_on<DB: Store>(
    connection: &mut DB::Connection,
    destination: &str,
    own: OwnRoute<'_>,
) -> Result<Option<String>, Failure> {
    match read::<DB>(connection, destination, own.route).await?.decide(own.route, own.has_published) {
        RouteDecision::Send => Ok(None),
        RouteDecision::Wait(other) => Ok(Some(other)),
        RouteDecision::Claim => {
            let route: String = sql("
                UPDATE handstamp.relay_leases SET route = CASE WHEN is_claimed THEN route ELSE $2 END, is_claimed = true
                WHERE destination = $1 RETURNING route").bind(destination).bind(own.route).fetch_one(connection).timed::<DB>(STEP).await?;
            Ok((route != own.route).then_some(route))
        }
        RouteDecision::Contest(other) => {
            sql("UPDATE handstamp.relay_leases SET other_route = $2, other_until = {now + $3} WHERE destination = $1")
.bind(destination).bind(own.route).bind(CONTEST_SECONDS).execute(connection).timed::<DB>(STEP).await?;
            Ok(Some(other))
        }
    }
}

/// Reads the route, after storing `default` if there is none.
async fn read<DB: Store>(
    connection: &mut DB::Connection,
    destination: &str,
    default: &str,
) -> Result<StoredRoute, Failure> {
    let stored = sql("
        SELECT route, is_claimed, CASE WHEN other_until > {now} THEN other_route END
        FROM handstamp.relay_leases WHERE destination = $1 AND route IS NOT NULL");
    let (route, is_claimed, other) =
        match stored.bind(destination).fetch_optional(connection).timed::<DB>(STEP).await? {
            Some(row) => row,
            None => {
                sql("
                INSERT INTO handstamp.relay_leases AS l (destination, route) VALUES ($1, $2)
                ON CONFLICT (destination) DO UPDATE SET route = coalesce(l.route, $2)
                RETURNING route, is_claimed, other_route")
                .bind(destination)
                .bind(default)
                .fetch_one(connection)
                .timed::<DB>(STEP)
                .await?
            }
        };
    Ok(StoredRoute { route, is_claimed, other })
}

/// Replaces the route, and returns the previous one.
pub async fn change<DB: Store>(pool: &Pool<DB>, destination: &str, route: &str) -> Result<String, Failure> {
    let mut transaction = Transaction::begin(pool, HOUSEKEEPING).await?;
    let connection = transaction.connection();
    let previous = read::<DB>(connection, destination, route).await?.route;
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
