//! Leases that let one relay at a time send to a destination, without holding a connection or SQLite's write lock.
//!
//! A relay that outlives its lease can only repeat events, because the next one starts at the same oldest event.

use sqlx::Database;
use uuid::Uuid;

/// How long a lease lasts. It exceeds the longest send, and bounds the delay after a relay crashes.
pub const LEASE_SECONDS: i32 = 15;

/// The SQL for relay leases.
pub trait RelayLeaseStore: Database {
    /// Takes a destination's lease. Returns `false` if it is held or paused.
    fn take_relay_lease(
        connection: &mut Self::Connection,
        destination: &str,
        holder: Uuid,
    ) -> impl Future<Output = sqlx::Result<bool>> + Send;

    fn release_relay_lease(
        connection: &mut Self::Connection,
        holder: Uuid,
    ) -> impl Future<Output = sqlx::Result<()>> + Send;

    /// Locks the leases of these events' destinations, and returns whether all are free. Briefly pauses the held ones,
    /// because a busy relay would take its lease again before the caller's next attempt.
    fn pause_relays(
        connection: &mut Self::Connection,
        events: &[i64],
    ) -> impl Future<Output = sqlx::Result<bool>> + Send;
}
