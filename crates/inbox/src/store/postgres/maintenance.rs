use std::borrow::Cow;

use sqlx::{PgConnection, Pool, Postgres};
use uuid::Uuid;

use super::sweep::Place;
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
use crate::store::schema;
use crate::store::server::ServerCheck;
use crate::store::server_info::ServerInfo;
use crate::store::sweep::{Scope, Swept};
use crate::store::versions::InSequence;

impl MaintenanceStore for Postgres {
    type Place = Place;

    async fn sweep(
        connection: &mut PgConnection,
        scope: &Scope,
        place: &Place,
    ) -> sqlx::Result<Swept<Place>> {
        sweep::sweep(connection, scope, place).await
    }

    async fn count_expired(
        connection: &mut PgConnection,
        scope: &Scope,
        place: &Place,
    ) -> sqlx::Result<Swept<Place>> {
        sweep::count(connection, scope, place).await
    }

    async fn key_counts(connection: &mut PgConnection, pages: u32) -> sqlx::Result<(bool, Vec<KeyCount>)> {
        inbox_stats::key_counts(connection, pages).await
    }

    async fn has_events(
        connection: &mut PgConnection,
        destination: &str,
        round: &Round,
        floors: &[i64],
    ) -> sqlx::Result<bool> {
        outbox::has_events(connection, destination, round, floors).await
    }

    async fn waiting_events(
        connection: &mut PgConnection,
        destination: &str,
        round: &Round,
        read: &Read,
        bytes: usize,
    ) -> sqlx::Result<Vec<WaitingEvent>> {
        outbox::waiting_events(connection, destination, round, read, bytes).await
    }

    async fn delete_events(
        connection: &mut PgConnection,
        destination: &str,
        events: &[(i16, i64)],
    ) -> sqlx::Result<()> {
        outbox::delete_events(connection, destination, events).await
    }

    async fn defer_events(
        connection: &mut PgConnection,
        destination: &str,
        events: &[RefusedEvent],
    ) -> sqlx::Result<()> {
        outbox::defer_events(connection, destination, events).await
    }

    async fn save_progress(connection: &mut PgConnection, saves: &[Save]) -> sqlx::Result<Vec<bool>> {
        progress::save_progress(connection, saves).await
    }

    async fn save_restarts(connection: &mut PgConnection, rows: &[RestartUpdate]) -> sqlx::Result<()> {
        progress::save_restarts(connection, rows).await
    }

    async fn hold_versions(
        connection: &mut PgConnection,
        consumer: ConsumerId,
        entities: &[&[u8]],
        start: Option<i64>,
    ) -> sqlx::Result<Vec<Option<i64>>> {
        versions::hold_versions(connection, consumer, entities, start).await
    }

    async fn raise_versions(
        connection: &mut PgConnection,
        consumer: ConsumerId,
        reached: &[(&[u8], i64)],
    ) -> sqlx::Result<()> {
        versions::raise_versions(connection, consumer, reached).await
    }

    async fn letters_in_sequence(
        connection: &mut PgConnection,
        consumer: ConsumerId,
        reached: &[(Vec<u8>, i64)],
    ) -> sqlx::Result<Vec<InSequence>> {
        versions::letters_in_sequence(connection, consumer, reached).await
    }

    async fn write_heartbeats(
        connection: &mut PgConnection,
        worker: Uuid,
        rows: &[(ConsumerId, MessageCounts, String)],
    ) -> sqlx::Result<()> {
        heartbeats::write_heartbeats(connection, worker, rows).await
    }

    async fn add_activity(
        connection: &mut PgConnection,
        consumer: ConsumerId,
        counts: MessageCounts,
    ) -> sqlx::Result<()> {
        heartbeats::add_activity(connection, consumer, counts).await
    }

    async fn extend_footprint(connection: &mut PgConnection, footprint: &mut Footprint) -> sqlx::Result<()> {
        footprint::extend_footprint(connection, footprint).await
    }

    const MIGRATIONS: &'static [Migration] = migrations::ALL;

    const BEGIN: &'static str = "BEGIN";

    fn schema_error() -> Option<String> {
        schema::unusable()
    }

    fn migration_text(migration: &'static Migration) -> Cow<'static, str> {
        migrations::text(migration)
    }

    async fn try_lock_migrations(connection: &mut PgConnection) -> sqlx::Result<bool> {
        migrations::try_lock_migrations(connection).await
    }

    async fn run_migration(connection: &mut PgConnection, migration: &'static Migration) -> sqlx::Result<()> {
        migrations::run(connection, migration).await
    }

    async fn missing_privilege(connection: &mut PgConnection) -> sqlx::Result<String> {
        migrations::missing_privilege(connection).await
    }

    fn grants(role: &str) -> String {
        migrations::grants(role)
    }

    async fn examine(pool: &Pool<Postgres>) -> Result<ServerCheck, Failure> {
        server::examine(pool).await
    }

    fn advice(refused: &sqlx::Error) -> &'static str {
        server::advice(refused)
    }

    async fn server_info(pool: &Pool<Postgres>) -> Result<ServerInfo, Failure> {
        server_info::server_info(pool).await
    }

    async fn prepare_migrations(_: &mut PgConnection) -> sqlx::Result<()> {
        Ok(())
    }
}
