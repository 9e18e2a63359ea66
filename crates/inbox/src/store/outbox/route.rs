//! A destination's route: the settings that all of its relays must share, because each sends every service's events.

use serde_json::json;
use sqlx::Pool;

use crate::failure::Failure;
use crate::store::sql::{Timed as _, sql};
use crate::store::transaction::{HOUSEKEEPING, Transaction};
use crate::store::{Store, audit};

const STEP: &str = "checking the outbox's route";

/// Returns the stored route. The first relay stores its `own`.
pub async fn agree<DB: Store>(pool: &Pool<DB>, destination: &str, own: &str) -> Result<String, Failure> {
    let mut transaction = Transaction::begin(pool, HOUSEKEEPING).await?;
    let route = agree_on::<DB>(transaction.connection(), destination, own).await?;
    transaction.commit().await.map(|()| route)
}

pub(super) async fn agree_on<DB: Store>(
    connection: &mut DB::Connection,
    destination: &str,
    own: &str,
) -> Result<String, Failure> {
    let stored = sql("SELECT route FROM handstamp.relay_leases WHERE destination = $1 AND route IS NOT NULL");
    if let Some(route) = stored.bind(destination).fetch_optional(connection).timed::<DB>(STEP).await? {
        return Ok(route);
    }
    sql("
        INSERT INTO handstamp.relay_leases AS l (destination, route) VALUES ($1, $2)
        ON CONFLICT (destination) DO UPDATE SET route = coalesce(l.route, $2) RETURNING route")
    .bind(destination)
    .bind(own)
    .fetch_one(connection)
    .timed::<DB>(STEP)
    .await
}

/// Replaces the route, and returns the previous one.
pub async fn change<DB: Store>(pool: &Pool<DB>, destination: &str, route: &str) -> Result<String, Failure> {
    let mut transaction = Transaction::begin(pool, HOUSEKEEPING).await?;
    let connection = transaction.connection();
    let previous = agree_on::<DB>(connection, destination, route).await?;
    sql("UPDATE handstamp.relay_leases SET route = $2 WHERE destination = $1")
        .bind(destination)
        .bind(route)
        .execute(connection)
        .timed::<DB>(STEP)
        .await?;
    audit::record::<DB>(connection, "outbox reroute", None, &json!({ "from": previous, "to": route }))
        .await?;
    transaction.commit().await.map(|()| previous)
}
