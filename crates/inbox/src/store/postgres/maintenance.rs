use std::borrow::Cow;

use sqlx::{PgConnection, Pool, Postgres};
use uuid::Uuid;

use crate::consumers::progress::{self, RestartUpdate, Save};
use crate::db::{ConsumerId, schema};
use crate::failure::Failure;
use crate::migrate::history::Migration;
use crate::outbox::{self, RefusedEvent, WaitingEvent};
use crate::retention::sweep::postgres::Place;
use crate::retention::sweep::{self, Scope, Swept};
use crate::server::postgres::info;
use crate::server::server_info::ServerInfo;
use crate::server::{self, ServerCheck};
use crate::status::heartbeats::MessageCounts;
use crate::status::inbox_stats::KeyCount;
use crate::store::maintenance::MaintenanceStore;
use crate::transaction::footprint::Footprint;
use crate::transaction::postgres::footprint;
use crate::waiting::versions::{self, InSequence};
use crate::{migrate, status};
use handstamp_flow::relay::{Read, Round};

impl MaintenanceStore for Postgres {
    type Place = Place;

    async fn sweep(
        connection: &mut PgConnection,
        scope: &Scope,
        place: &Place,
    ) -> sqlx::Result<Swept<Place>> {
        sweep::postgres::sweep(connection, scope, place).await
    }

    async fn count_expired(
        connection: &mut PgConnection,
        scope: &Scope,
        place: &Place,
    ) -> sqlx::Result<Swept<Place>> {
        sweep::postgres::count(connection, scope, place).await
    }

    async fn key_counts(connection: &mut PgConnection, pages: u32) -> sqlx::Result<(bool, Vec<KeyCount>)> {
        status::postgres::key_counts(connection, pages).await
    }

    async fn has_events(
        connection: &mut PgConnection,
        destination: &str,
        round: &Round,
        floors: &[i64],
    ) -> sqlx::Result<bool> {
        outbox::postgres::has_events(connection, destination, round, floors).await
    }

    async fn waiting_events(
        connection: &mut PgConnection,
        destination: &str,
        round: &Round,
        read: &Read,
        bytes: usize,
    ) -> sqlx::Result<Vec<WaitingEvent>> {
        outbox::postgres::waiting_events(connection, destination, round, read, bytes).await
    }

    async fn delete_events(
        connection: &mut PgConnection,
        destination: &str,
        events: &[(i16, i64)],
    ) -> sqlx::Result<()> {
        outbox::postgres::delete_events(connection, destination, events).await
    }

    async fn defer_events(
        connection: &mut PgConnection,
        destination: &str,
        events: &[RefusedEvent],
    ) -> sqlx::Result<()> {
        outbox::postgres::defer_events(connection, destination, events).await
    }

    async fn save_progress(connection: &mut PgConnection, saves: &[Save]) -> sqlx::Result<Vec<bool>> {
        progress::postgres::save_progress(connection, saves).await
    }

    async fn save_restarts(connection: &mut PgConnection, rows: &[RestartUpdate]) -> sqlx::Result<()> {
        progress::postgres::save_restarts(connection, rows).await
    }

    async fn hold_versions(
        connection: &mut PgConnection,
        consumer: ConsumerId,
        entities: &[&[u8]],
        start: Option<i64>,
    ) -> sqlx::Result<Vec<Option<i64>>> {
        versions::postgres::hold_versions(connection, consumer, entities, start).await
    }

    async fn raise_versions(
        connection: &mut PgConnection,
        consumer: ConsumerId,
        reached: &[(&[u8], i64)],
    ) -> sqlx::Result<()> {
        versions::postgres::raise_versions(connection, consumer, reached).await
    }

    async fn letters_in_sequence(
        connection: &mut PgConnection,
        consumer: ConsumerId,
        reached: &[(Vec<u8>, i64)],
    ) -> sqlx::Result<Vec<InSequence>> {
        versions::postgres::letters_in_sequence(connection, consumer, reached).await
    }

    async fn write_heartbeats(
        connection: &mut PgConnection,
        worker: Uuid,
        rows: &[(ConsumerId, MessageCounts, String)],
    ) -> sqlx::Result<()> {
        status::postgres::write_heartbeats(connection, worker, rows).await
    }

    async fn add_activity(
        connection: &mut PgConnection,
        consumer: ConsumerId,
        counts: MessageCounts,
    ) -> sqlx::Result<()> {
        status::postgres::add_activity(connection, consumer, counts).await
    }

    async fn extend_footprint(connection: &mut PgConnection, footprint: &mut Footprint) -> sqlx::Result<()> {
        footprint::extend_footprint(connection, footprint).await
    }

    const MIGRATIONS: &'static [Migration] = migrate::postgres::ALL;

    const BEGIN: &'static str = "BEGIN";

    fn schema_error() -> Option<String> {
        schema::unusable()
    }

    fn migration_text(migration: &'static Migration) -> Cow<'static, str> {
        migrate::postgres::text(migration)
    }

    async fn try_lock_migrations(connection: &mut PgConnection) -> sqlx::Result<bool> {
        migrate::postgres::try_lock_migrations(connection).await
    }

    async fn run_migration(connection: &mut PgConnection, migration: &'static Migration) -> sqlx::Result<()> {
        migrate::postgres::run(connection, migration).await
    }

    async fn missing_privilege(connection: &mut PgConnection) -> sqlx::Result<String> {
        migrate::postgres::missing_privilege(connection).await
    }

    fn grants(role: &str) -> String {
        migrate::postgres::grants(role)
    }

    async fn examine(pool: &Pool<Postgres>) -> Result<ServerCheck, Failure> {
        server::postgres::examine(pool).await
    }

    fn advice(refused: &sqlx::Error) -> &'static str {
        server::postgres::advice(refused)
    }

    async fn server_info(pool: &Pool<Postgres>) -> Result<ServerInfo, Failure> {
        info::server_info(pool).await
    }

    async fn prepare_migrations(_: &mut PgConnection) -> sqlx::Result<()> {
        Ok(())
    }
}
