use std::borrow::Cow;

use sqlx::{Pool, Sqlite, SqliteConnection};
use uuid::Uuid;

use super::sweep::Rowid;
use super::{
    footprint, heartbeats, inbox_stats, migrations, outbox, progress, server, server_info, sweep, versions,
};
use crate::failure::Failure;
use crate::store::consumers::ConsumerId;
use crate::store::dialect::MaintenanceStore;
use crate::store::footprint::Footprint;
use crate::store::heartbeats::MessageCounts;
use crate::store::inbox_stats::KeyCount;
use crate::store::migrations::Migration;
use crate::store::outbox::{Read, RefusedEvent, Round, WaitingEvent};
use crate::store::progress::{RestartUpdate, Save};
use crate::store::server::{CHECK_THE_ADDRESS, ServerCheck};
use crate::store::server_info::ServerInfo;
use crate::store::sweep::{Scope, Swept};
use crate::store::versions::InSequence;

impl MaintenanceStore for Sqlite {
    type Place = Rowid;

    async fn sweep(
        connection: &mut SqliteConnection,
        scope: &Scope,
        from: &Rowid,
    ) -> sqlx::Result<Swept<Rowid>> {
        sweep::sweep(connection, scope, *from).await
    }

    async fn count_expired(
        connection: &mut SqliteConnection,
        scope: &Scope,
        from: &Rowid,
    ) -> sqlx::Result<Swept<Rowid>> {
        sweep::count(connection, scope, *from).await
    }

    async fn key_counts(
        connection: &mut SqliteConnection,
        _pages: u32,
    ) -> sqlx::Result<(bool, Vec<KeyCount>)> {
        inbox_stats::key_counts(connection).await
    }

    async fn has_events(
        connection: &mut SqliteConnection,
        destination: &str,
        round: &Round,
        floors: &[i64],
    ) -> sqlx::Result<bool> {
        outbox::has_events(connection, destination, round, floors).await
    }

    async fn waiting_events(
        connection: &mut SqliteConnection,
        destination: &str,
        round: &Round,
        read: &Read,
        bytes: usize,
    ) -> sqlx::Result<Vec<WaitingEvent>> {
        outbox::waiting_events(connection, destination, round, read, bytes).await
    }

    async fn delete_events(
        connection: &mut SqliteConnection,
        destination: &str,
        events: &[(i16, i64)],
    ) -> sqlx::Result<()> {
        outbox::delete_events(connection, destination, events).await
    }

    async fn defer_events(
        connection: &mut SqliteConnection,
        destination: &str,
        events: &[RefusedEvent],
    ) -> sqlx::Result<()> {
        outbox::defer_events(connection, destination, events).await
    }

    async fn save_progress(connection: &mut SqliteConnection, saves: &[Save]) -> sqlx::Result<Vec<bool>> {
        progress::save_progress(connection, saves).await
    }

    async fn save_restarts(connection: &mut SqliteConnection, rows: &[RestartUpdate]) -> sqlx::Result<()> {
        progress::save_restarts(connection, rows).await
    }

    async fn hold_versions(
        connection: &mut SqliteConnection,
        consumer: ConsumerId,
        entities: &[&[u8]],
        start: Option<i64>,
    ) -> sqlx::Result<Vec<Option<i64>>> {
        versions::hold_versions(connection, consumer, entities, start).await
    }

    async fn raise_versions(
        connection: &mut SqliteConnection,
        consumer: ConsumerId,
        reached: &[(&[u8], i64)],
    ) -> sqlx::Result<()> {
        versions::raise_versions(connection, consumer, reached).await
    }

    async fn letters_in_sequence(
        connection: &mut SqliteConnection,
        consumer: ConsumerId,
        reached: &[(Vec<u8>, i64)],
    ) -> sqlx::Result<Vec<InSequence>> {
        versions::letters_in_sequence(connection, consumer, reached).await
    }

    async fn write_heartbeats(
        connection: &mut SqliteConnection,
        worker: Uuid,
        rows: &[(ConsumerId, MessageCounts, String)],
    ) -> sqlx::Result<()> {
        for (consumer, totals, status) in rows {
            heartbeats::write_heartbeat(connection, *consumer, worker, *totals, status).await?;
        }
        Ok(())
    }

    async fn add_activity(
        connection: &mut SqliteConnection,
        consumer: ConsumerId,
        counts: MessageCounts,
    ) -> sqlx::Result<()> {
        heartbeats::add_activity(connection, consumer, counts).await
    }

    async fn extend_footprint(
        connection: &mut SqliteConnection,
        footprint: &mut Footprint,
    ) -> sqlx::Result<()> {
        footprint::extend_footprint(connection, footprint).await
    }

    const MIGRATIONS: &'static [Migration] = migrations::ALL;

    const BEGIN: &'static str = "BEGIN IMMEDIATE";

    async fn prepare_migrations(connection: &mut SqliteConnection) -> sqlx::Result<()> {
        migrations::prepare(connection).await
    }

    async fn run_migration(
        connection: &mut SqliteConnection,
        migration: &'static Migration,
    ) -> sqlx::Result<()> {
        migrations::run(connection, migration).await
    }

    async fn missing_privilege(_: &mut SqliteConnection) -> sqlx::Result<String> {
        Ok("to write to the database file".to_owned())
    }

    async fn examine(pool: &Pool<Sqlite>) -> Result<ServerCheck, Failure> {
        server::examine(pool).await
    }

    async fn server_info(pool: &Pool<Sqlite>) -> Result<ServerInfo, Failure> {
        server_info::server_info(pool).await
    }

    fn schema_error() -> Option<String> {
        None
    }

    fn migration_text(migration: &'static Migration) -> Cow<'static, str> {
        Cow::Borrowed(migration.sql)
    }

    /// The write lock already excludes every other transaction.
    async fn try_lock_migrations(_: &mut SqliteConnection) -> sqlx::Result<bool> {
        Ok(true)
    }

    fn grants(_: &str) -> String {
        String::new()
    }

    fn advice(_: &sqlx::Error) -> &'static str {
        CHECK_THE_ADDRESS
    }
}
