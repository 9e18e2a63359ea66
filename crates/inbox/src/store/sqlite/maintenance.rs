use std::borrow::Cow;

use sqlx::{Pool, Sqlite, SqliteConnection};
use uuid::Uuid;

use crate::consumers::progress::{self, RestartUpdate, Save};
use crate::db::ConsumerId;
use crate::failure::Failure;
use crate::migrate::history::Migration;
use crate::outbox::{self, RefusedEvent, WaitingEvent};
use crate::retention::sweep::sqlite::Rowid;
use crate::retention::sweep::{self, Scope, Swept};
use crate::server::server_info::ServerInfo;
use crate::server::sqlite::info;
use crate::server::{self, CHECK_THE_ADDRESS, ServerCheck};
use crate::status::heartbeats::MessageCounts;
use crate::status::inbox_stats::KeyCount;
use crate::store::maintenance::MaintenanceStore;
use crate::transaction::footprint::Footprint;
use crate::transaction::sqlite::footprint;
use crate::waiting::versions::{self, InSequence};
use crate::{migrate, status};
use handstamp_flow::relay::{Read, Round};

impl MaintenanceStore for Sqlite {
    type Place = Rowid;

    async fn sweep(
        connection: &mut SqliteConnection,
        scope: &Scope,
        from: &Rowid,
    ) -> sqlx::Result<Swept<Rowid>> {
        sweep::sqlite::sweep(connection, scope, *from).await
    }

    async fn count_expired(
        connection: &mut SqliteConnection,
        scope: &Scope,
        from: &Rowid,
    ) -> sqlx::Result<Swept<Rowid>> {
        sweep::sqlite::count(connection, scope, *from).await
    }

    async fn key_counts(
        connection: &mut SqliteConnection,
        _pages: u32,
    ) -> sqlx::Result<(bool, Vec<KeyCount>)> {
        status::sqlite::key_counts(connection).await
    }

    async fn has_events(
        connection: &mut SqliteConnection,
        destination: &str,
        round: &Round,
        floors: &[i64],
    ) -> sqlx::Result<bool> {
        outbox::sqlite::has_events(connection, destination, round, floors).await
    }

    async fn waiting_events(
        connection: &mut SqliteConnection,
        destination: &str,
        round: &Round,
        read: &Read,
        bytes: usize,
    ) -> sqlx::Result<Vec<WaitingEvent>> {
        outbox::sqlite::waiting_events(connection, destination, round, read, bytes).await
    }

    async fn delete_events(
        connection: &mut SqliteConnection,
        destination: &str,
        events: &[(i16, i64)],
    ) -> sqlx::Result<()> {
        outbox::sqlite::delete_events(connection, destination, events).await
    }

    async fn defer_events(
        connection: &mut SqliteConnection,
        destination: &str,
        events: &[RefusedEvent],
    ) -> sqlx::Result<()> {
        outbox::sqlite::defer_events(connection, destination, events).await
    }

    async fn save_progress(connection: &mut SqliteConnection, saves: &[Save]) -> sqlx::Result<Vec<bool>> {
        progress::sqlite::save_progress(connection, saves).await
    }

    async fn save_restarts(connection: &mut SqliteConnection, rows: &[RestartUpdate]) -> sqlx::Result<()> {
        progress::sqlite::save_restarts(connection, rows).await
    }

    async fn hold_versions(
        connection: &mut SqliteConnection,
        consumer: ConsumerId,
        entities: &[&[u8]],
        start: Option<i64>,
    ) -> sqlx::Result<Vec<Option<i64>>> {
        versions::sqlite::hold_versions(connection, consumer, entities, start).await
    }

    async fn raise_versions(
        connection: &mut SqliteConnection,
        consumer: ConsumerId,
        reached: &[(&[u8], i64)],
    ) -> sqlx::Result<()> {
        versions::sqlite::raise_versions(connection, consumer, reached).await
    }

    async fn letters_in_sequence(
        connection: &mut SqliteConnection,
        consumer: ConsumerId,
        reached: &[(Vec<u8>, i64)],
    ) -> sqlx::Result<Vec<InSequence>> {
        versions::sqlite::letters_in_sequence(connection, consumer, reached).await
    }

    async fn write_heartbeats(
        connection: &mut SqliteConnection,
        worker: Uuid,
        rows: &[(ConsumerId, MessageCounts, String)],
    ) -> sqlx::Result<()> {
        for (consumer, totals, status) in rows {
            status::sqlite::write_heartbeat(connection, *consumer, worker, *totals, status).await?;
        }
        Ok(())
    }

    async fn add_activity(
        connection: &mut SqliteConnection,
        consumer: ConsumerId,
        counts: MessageCounts,
    ) -> sqlx::Result<()> {
        status::sqlite::add_activity(connection, consumer, counts).await
    }

    async fn extend_footprint(
        connection: &mut SqliteConnection,
        footprint: &mut Footprint,
    ) -> sqlx::Result<()> {
        footprint::extend_footprint(connection, footprint).await
    }

    const MIGRATIONS: &'static [Migration] = migrate::sqlite::ALL;

    const BEGIN: &'static str = "BEGIN IMMEDIATE";

    async fn prepare_migrations(connection: &mut SqliteConnection) -> sqlx::Result<()> {
        migrate::sqlite::prepare(connection).await
    }

    async fn run_migration(
        connection: &mut SqliteConnection,
        migration: &'static Migration,
    ) -> sqlx::Result<()> {
        migrate::sqlite::run(connection, migration).await
    }

    async fn missing_privilege(_: &mut SqliteConnection) -> sqlx::Result<String> {
        Ok("to write to the database file".to_owned())
    }

    async fn examine(pool: &Pool<Sqlite>) -> Result<ServerCheck, Failure> {
        server::sqlite::examine(pool).await
    }

    async fn server_info(pool: &Pool<Sqlite>) -> Result<ServerInfo, Failure> {
        info::server_info(pool).await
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
