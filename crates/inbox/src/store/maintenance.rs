use std::borrow::Cow;
use std::fmt::Debug;

use sqlx::{Database, Pool};
use uuid::Uuid;

use crate::consumers::progress::{RestartUpdate, Save};
use crate::db::ConsumerId;
use crate::failure::Failure;
use crate::migrate::history::Migration;
use crate::outbox::{RefusedEvent, WaitingEvent};
use crate::retention::sweep::{Scope, Swept};
use crate::server::ServerCheck;
use crate::server::server_info::ServerInfo;
use crate::status::heartbeats::MessageCounts;
use crate::status::inbox_stats::KeyCount;
use crate::transaction::footprint::Footprint;
use crate::waiting::versions::InSequence;
use handstamp_flow::relay::{Read, Round};

/// The operations outside the claim that each database implements in its own way: scans that are tuned to its planner,
/// writes of many rows, migrations and server checks.
pub trait MaintenanceStore: Database {
    /// A position in the table's physical row order. The default precedes the first row.
    type Place: Clone + Default + Send + Sync + Debug;

    /// Scans a bounded range of the table after `from` and deletes the keys in scope, up to the limit.
    ///
    /// Visits rows in physical order, so a sweep reads the table once and two sweeps cannot deadlock. Waits for rows
    /// that another sweep is deleting.
    fn sweep(
        connection: &mut Self::Connection,
        scope: &Scope,
        from: &Self::Place,
    ) -> impl Future<Output = sqlx::Result<Swept<Self::Place>>> + Send;

    /// Scans like [`sweep`](Self::sweep) without deleting. Reports the number of keys in scope as `deleted`, ignoring
    /// the limit.
    fn count_expired(
        connection: &mut Self::Connection,
        scope: &Scope,
        from: &Self::Place,
    ) -> impl Future<Output = sqlx::Result<Swept<Self::Place>>> + Send;

    /// Counts each consumer's keys. The flag is `true` for exact counts, and `false` for estimates from about `pages`
    /// pages.
    fn key_counts(
        connection: &mut Self::Connection,
        pages: u32,
    ) -> impl Future<Output = sqlx::Result<(bool, Vec<KeyCount>)>> + Send;

    /// Returns whether a round selects any event. It may count blocked events.
    fn has_events(
        connection: &mut Self::Connection,
        destination: &str,
        round: &Round,
        floors: &[i64],
    ) -> impl Future<Output = sqlx::Result<bool>> + Send;

    /// Runs one of a round's reads. Each shard's events end at about `bytes` of payload.
    fn waiting_events(
        connection: &mut Self::Connection,
        destination: &str,
        round: &Round,
        read: &Read,
        bytes: usize,
    ) -> impl Future<Output = sqlx::Result<Vec<WaitingEvent>>> + Send;

    /// Deletes events by shard and row id.
    fn delete_events(
        connection: &mut Self::Connection,
        destination: &str,
        events: &[(i16, i64)],
    ) -> impl Future<Output = sqlx::Result<()>> + Send;

    /// Records why events were refused and schedules their retries.
    fn defer_events(
        connection: &mut Self::Connection,
        destination: &str,
        events: &[RefusedEvent],
    ) -> impl Future<Output = sqlx::Result<()>> + Send;

    /// Writes watermarks. Returns for each whether its row matched.
    fn save_progress(
        connection: &mut Self::Connection,
        saves: &[Save],
    ) -> impl Future<Output = sqlx::Result<Vec<bool>>> + Send;

    /// Writes the rows' restart history.
    fn save_restarts(
        connection: &mut Self::Connection,
        rows: &[RestartUpdate],
    ) -> impl Future<Output = sqlx::Result<()>> + Send;

    /// Locks entities until the transaction ends and returns their versions in argument order. New entities begin at
    /// `start`.
    fn hold_versions(
        connection: &mut Self::Connection,
        consumer: ConsumerId,
        entities: &[&[u8]],
        start: Option<i64>,
    ) -> impl Future<Output = sqlx::Result<Vec<Option<i64>>>> + Send;

    /// Writes the versions of locked entities.
    fn raise_versions(
        connection: &mut Self::Connection,
        consumer: ConsumerId,
        reached: &[(&[u8], i64)],
    ) -> impl Future<Output = sqlx::Result<()>> + Send;

    /// Returns the open and dropped dead letters for these entities' next versions, ordered by version.
    fn letters_in_sequence(
        connection: &mut Self::Connection,
        consumer: ConsumerId,
        reached: &[(Vec<u8>, i64)],
    ) -> impl Future<Output = sqlx::Result<Vec<InSequence>>> + Send;

    /// Atomically replaces a heartbeat and adds the growth of its totals to the current activity bucket.
    fn write_heartbeats(
        connection: &mut Self::Connection,
        worker: Uuid,
        rows: &[(ConsumerId, MessageCounts, String)],
    ) -> impl Future<Output = sqlx::Result<()>> + Send;

    /// Adds to the current activity bucket.
    fn add_activity(
        connection: &mut Self::Connection,
        consumer: ConsumerId,
        counts: MessageCounts,
    ) -> impl Future<Output = sqlx::Result<()>> + Send;

    /// Adds the open transaction's writes.
    fn extend_footprint(
        connection: &mut Self::Connection,
        footprint: &mut Footprint,
    ) -> impl Future<Output = sqlx::Result<()>> + Send;

    /// All migrations, in order.
    const MIGRATIONS: &'static [Migration];

    /// The statement that opens a migration's transaction in a script.
    const BEGIN: &'static str;

    /// Returns an error message if the configured location of the tables is invalid.
    fn schema_error() -> Option<String>;

    /// Returns the statements of a migration's transaction, for the configured schema.
    fn migration_text(migration: &'static Migration) -> Cow<'static, str>;

    /// Applies database settings that must be set before migrating and outside a transaction.
    fn prepare_migrations(connection: &mut Self::Connection)
    -> impl Future<Output = sqlx::Result<()>> + Send;

    /// Acquires the migration lock until the transaction ends. Returns `false` if another process holds it.
    fn try_lock_migrations(
        connection: &mut Self::Connection,
    ) -> impl Future<Output = sqlx::Result<bool>> + Send;

    /// Runs a migration's [text](Self::migration_text).
    fn run_migration(
        connection: &mut Self::Connection,
        migration: &'static Migration,
    ) -> impl Future<Output = sqlx::Result<()>> + Send;

    /// Describes the current role and the privilege that it lacks to migrate.
    fn missing_privilege(
        connection: &mut Self::Connection,
    ) -> impl Future<Output = sqlx::Result<String>> + Send;

    /// Returns the `GRANT` statements for a role that does not own the tables.
    #[must_use]
    fn grants(role: &str) -> String;

    /// See [`server::examine`](crate::server::examine).
    fn examine(pool: &Pool<Self>) -> impl Future<Output = Result<ServerCheck, Failure>> + Send;

    /// Returns advice for a failed connection attempt.
    #[must_use]
    fn advice(refused: &sqlx::Error) -> &'static str;

    /// Collects information about the database.
    fn server_info(pool: &Pool<Self>) -> impl Future<Output = Result<ServerInfo, Failure>> + Send;
}
