//! Leases that let one relay at a time send to a destination, without holding a connection or SQLite's write lock.
//!
//! A relay that outlives its lease can only repeat events, because the next one starts at the same oldest event.

use uuid::Uuid;

use crate::db::{Fragments, Syntax, Timed as _, expand, sql};
use crate::failure::Failure;
use crate::transaction::{HOUSEKEEPING, TransactionStore};

/// How long a lease lasts. It exceeds the longest send, and bounds the delay after a relay crashes.
const LEASE_SECONDS: i32 = 15;

/// Selects the row of the destination `$1`. A backward scan skips the old versions that an open snapshot keeps.
const LIVE: Fragments = &[(
    "from_live_row",
    "FROM handstamp.relay_leases WHERE destination BETWEEN $1 AND $1 ORDER BY destination DESC LIMIT 1",
)];

/// Takes a destination's lease. Returns `false` if it is held or paused.
pub(crate) async fn take<DB: TransactionStore>(
    connection: &mut DB::Connection,
    destination: &str,
    holder: Uuid,
) -> sqlx::Result<bool> {
    match DB::SYNTAX {
        Syntax::Postgres => {
            // An update that loses a race changes nothing, and the relay tries again.
            let taken = sql(expand!(
                "WITH live AS (SELECT ctid AS address {from_live_row}), taken AS (
                     UPDATE handstamp.relay_leases SET holder = $2, expires_at = {now + $3}
                     WHERE ctid = (TABLE live) AND expires_at <= now() AND paused_until <= now() RETURNING 1
                 ) SELECT EXISTS (TABLE taken) FROM live",
                LIVE
            ));
            if let Some(taken) =
                taken.bind(destination).bind(holder).bind(LEASE_SECONDS).fetch_optional(connection).await?
            {
                return Ok(taken);
            }
        }
        Syntax::Sqlite => {}
    }
    let taken = sql("
        INSERT INTO handstamp.relay_leases AS l (destination, holder, expires_at)
        VALUES ($1, $2, {now + $3})
        ON CONFLICT (destination) DO UPDATE SET holder = excluded.holder, expires_at = excluded.expires_at
        WHERE l.expires_at <= {now} AND l.paused_until <= {now}")
    .bind(destination)
    .bind(holder)
    .bind(LEASE_SECONDS)
    .execute(connection)
    .await?;
    Ok(taken > 0)
}

pub(crate) async fn release<DB: TransactionStore>(
    connection: &mut DB::Connection,
    destination: &str,
    holder: Uuid,
) -> Result<(), Failure> {
    // The first statement misses a row that an operator's command has just updated.
    for text in [
        expand!(
            "UPDATE handstamp.relay_leases SET expires_at = '-infinity' WHERE holder = $2 AND ctid = (SELECT ctid {from_live_row})",
            LIVE
        ),
        "UPDATE handstamp.relay_leases SET expires_at = '-infinity' WHERE holder = $2 AND destination = $1",
    ] {
        let release = sql(text).sqlite(
            "UPDATE handstamp.relay_leases SET expires_at = 0 WHERE holder = $2 AND destination = $1",
        );
        if release
            .bind(destination)
            .bind(holder)
            .execute(connection)
            .timed::<DB>("recording published events")
            .await?
            > 0
        {
            break;
        }
    }
    Ok(())
}

/// Locks the leases of these events' destinations, and returns whether all are free. Briefly pauses the held ones,
/// because a busy relay would take its lease again before the caller's next attempt.
pub(crate) async fn pause<DB: TransactionStore>(
    connection: &mut DB::Connection,
    events: &[i64],
) -> Result<bool, Failure> {
    // On PostgreSQL, Kafka's relays lock shards instead.
    let held: Vec<bool> = sql("
        INSERT INTO handstamp.relay_leases AS l (destination)
        SELECT DISTINCT destination FROM handstamp.sink_outbox WHERE id = ANY ($1) ORDER BY 1
        ON CONFLICT (destination) DO UPDATE
        SET paused_until = CASE WHEN l.expires_at > now() OR l.paused_until > now()
                                THEN now() + 2 * interval '1 second' ELSE l.paused_until END
        RETURNING expires_at > now()")
    .sqlite(
        "INSERT INTO handstamp.relay_leases AS l (destination)
         SELECT DISTINCT destination FROM handstamp.sink_outbox WHERE id {in $1}
         UNION SELECT 'kafka' FROM handstamp.outbox WHERE id {in $1}
         ON CONFLICT (destination) DO UPDATE
         SET paused_until = CASE WHEN l.expires_at > unixepoch() OR l.paused_until > unixepoch()
                                 THEN unixepoch() + 2 ELSE l.paused_until END
         RETURNING expires_at > unixepoch()",
    )
    .bind_list(events)
    .fetch_all(connection)
    .timed_by(HOUSEKEEPING, "changing the outbox")
    .await?;
    Ok(!held.contains(&true))
}
